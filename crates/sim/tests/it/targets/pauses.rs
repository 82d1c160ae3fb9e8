//! Finds the long prompts that made a response of the same group miss the SLO, although another engine was idle.

use cairn_routing::Micros;

use super::plan::Plan;
use crate::scenario::shapes::prefill_s;
use crate::scenario::{Run, Sample};
use crate::world::Call;

/// All routers know within this time what the others have sent, and what has ended.
const KNOWN_WITHIN: Micros = Micros::from_ms(100);
/// Fewer choices say too little.
const CHOICES_MIN: usize = 5;

/// Whether hardly any of the `prompts` did so, and the figures. `None` if few had the choice.
/// A tenth of them may.
pub fn spares_groups(plan: &Plan, run: &Run, prompts: &Sample<'_>) -> Option<(bool, String)> {
    let verdicts = Vec::from_iter(prompts.calls.iter().filter_map(|prompt| does_harm(plan, run, prompt)));
    let (harmful, all) = (
        verdicts.iter().filter(|is_harmful| **is_harmful).count(),
        verdicts.len(),
    );
    let figures = format!("{harmful} of {all} prompts made a response late next to an idle engine");
    (all >= CHOICES_MIN).then_some((harmful <= all / 10, figures))
}

/// `None` if no engine was idle when the prompt was sent.
fn does_harm(plan: &Plan, run: &Run, prompt: &Call) -> Option<bool> {
    let ((sent, rank), world) = (prompt.sent?, &run.world);
    let engine = |rank: usize| world.ranks_of(rank).start;
    let recent = |call: &&Call| {
        let had_ended = call.ended.is_some_and(|ended| ended.plus(KNOWN_WITHIN) < sent);
        call.id != prompt.id && call.waited_until() <= sent && call.sent.is_some() && !had_ended
    };
    let others = Vec::from_iter(run.calls().filter(recent));
    let on = |first: usize| others.iter().filter(move |call| engine(call.prefill_engine) == first);
    (0..world.engines.len()).find(|rank| on(engine(*rank)).next().is_none())?;
    // A prompt that shares the pause of another adds little to that pause.
    let has_company = on(engine(rank)).any(|call| call.request.client == prompt.request.client);
    let pause_s = prefill_s(&plan.engine.timing, prompt.new_tokens);
    let is_made_late = |call: &Call| {
        let (first, ended, claim) = (call.first_byte?, call.ended?, call.request.claim);
        let allowed_s = claim.tpot_slo?.as_seconds() * f64::from(call.generated.saturating_sub(1));
        let late_s = ended.since(first).as_seconds() - allowed_s;
        let was_paused = first.plus(KNOWN_WITHIN) <= sent && Some(ended) >= prompt.first_token;
        Some(was_paused && claim.class >= prompt.request.claim.class && (0.0..pause_s).contains(&late_s))
    };
    Some(!has_company && on(engine(rank)).any(|call| is_made_late(call) == Some(true)))
}
