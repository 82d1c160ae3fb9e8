//! The rules of targets. Most compare a run with a twin, which lacks the one thing that must do no harm.
//!
//! Twins send the same requests, but any difference changes all later choices. So the bounds leave room for chance.

use std::ops::Range;

use cairn_routing::Micros;

use super::pauses::spares_groups;
use super::plan::{Kind, Plan};
use crate::scenario::shapes::prefill_s;
use crate::scenario::{Arrivals, Client, Run, Sample};
use crate::world::{Call, seconds};

/// The requests that arrive in these seconds count. Before, routers learn the engines' speeds, and what they sent meanwhile ends.
/// Afterwards, the last responses have 20 s to end.
const JUDGED_S: Range<u64> = 20..60;
/// Medians and shares of fewer requests say too little.
const SAMPLE_MIN: usize = 12;
/// After this wait, a request may use a tenth of the engines' time, whatever its class.
const OVERDUE: Micros = seconds(30);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Rule {
    /// The targets of lower classes don't make a class wait longer or get fewer responses.
    LowerTargets,
    /// A class that keeps its pace without lower classes keeps it next to them.
    Pace,
    /// A class that has hardly been used throttles nobody.
    RareClass,
    /// Targets cause no refusals.
    Refusals,
    /// Targets don't make the longest responses of a peak much longer.
    Peak,
    /// No prompt pauses a group's responses beyond their slack while another engine is idle.
    GroupPause,
    /// Without targets or a job, a request waits in a router only if it would wait in an engine too. So the queue costs
    /// no throughput.
    Depth,
}

impl Rule {
    pub const ALL: [Self; 7] = [
        Self::LowerTargets,
        Self::Pace,
        Self::RareClass,
        Self::Refusals,
        Self::Peak,
        Self::GroupPause,
        Self::Depth,
    ];
}

/// How a rule turned out for one client.
pub struct Finding {
    pub rule: Rule,
    pub client: usize,
    pub holds: bool,
    pub figures: String,
}

/// Whether a rule holds, and the figures. `None` if the twin shows that it doesn't apply.
type Verdict = Option<(bool, String)>;

/// Applies all rules to all clients.
pub fn check(plan: &Plan, run: &Run) -> Vec<Finding> {
    let (mut findings, mut twins) = (Vec::new(), Vec::<(Plan, Run)>::new());
    for (rule, client) in Rule::ALL
        .into_iter()
        .flat_map(|rule| (0..plan.clients.len()).map(move |at| (rule, at)))
    {
        let finding = |(holds, figures)| Finding {
            rule,
            client,
            holds,
            figures,
        };
        if rule == Rule::GroupPause && plan.shape.ranks > 1 && plan.kinds[client] == Kind::Prompts {
            findings.extend(spares_groups(plan, run, &run.arrived(client, JUDGED_S)).map(finding));
        }
        let Some(twin) = twin_for(rule, plan, client).filter(|twin| twin != plan) else {
            continue;
        };
        let at = twins.iter().position(|(known, _)| *known == twin).unwrap_or_else(|| {
            twins.push((twin.clone(), twin.run()));
            twins.len() - 1
        });
        let (own, twin) = (run.arrived(client, JUDGED_S), twins[at].1.arrived(client, JUDGED_S));
        let verdict = match rule {
            _ if twin.served() < SAMPLE_MIN => None,
            Rule::LowerTargets | Rule::RareClass => is_no_worse_off(plan, client, &own, &twin),
            Rule::Pace => keeps_pace(plan, run, &own, &twin),
            Rule::Refusals => is_not_refused(&own, &twin),
            Rule::Peak => is_not_sacrificed(&own, &twin),
            Rule::Depth => gets_as_much(plan, client, &own, &twin),
            Rule::GroupPause => None,
        };
        findings.extend(verdict.map(finding));
    }
    findings
}

/// A client doesn't become background, because it would then leave the others engines of their own. It keeps an SLO that it can't miss.
fn without_targets(client: &mut Client) {
    let was_background = client.claim.is_background();
    (client.claim.ttft_slo, client.claim.tpot_slo) = (None, None);
    if client.claim.is_background() && !was_background {
        client.claim.tpot_slo = Some(seconds(3_600));
    }
}

/// The plan with which a rule compares, if it applies to this client.
fn twin_for(rule: Rule, plan: &Plan, client: usize) -> Option<Plan> {
    let (kind, claim) = (plan.kinds[client], plan.clients[client].claim);
    let all = || plan.kinds.iter().zip(&plan.clients);
    let higher = || all().filter(|(kind, other)| other.claim.class > claim.class && **kind != Kind::Rare);
    // A client below a class with a TPOT SLO gets only what is left, and that may be little (`docs/targets.md`).
    let yields = higher().any(|(_, other)| other.claim.tpot_slo.is_some());
    let change_lower = |change: &dyn Fn(&mut Client)| {
        plan.twin(|_, other| {
            if other.claim.class < claim.class {
                change(other);
            }
        })
    };
    match rule {
        _ if kind == Kind::Rare => None,
        Rule::LowerTargets => (!yields).then(|| change_lower(&without_targets)),
        Rule::Pace => {
            // Higher classes may spend the client's slack, and so may the long prompts of its own class.
            let mut rivals = all().filter(|(_, other)| other.claim.class >= claim.class);
            let is_calm = rivals.all(|(kind, _)| matches!(kind, Kind::Streams | Kind::Rare | Kind::Peak));
            (is_calm && claim.tpot_slo.is_some()).then(|| change_lower(&|other| other.arrivals = Arrivals::NONE))
        }
        Rule::RareClass => (!yields).then(|| {
            plan.twin(|kind, other| {
                if kind == Kind::Rare {
                    other.arrivals = Arrivals::NONE;
                }
            })
        }),
        Rule::Refusals => (!yields && claim.deadline.is_some()).then(|| plan.twin(|_, any| without_targets(any))),
        Rule::Peak => (!yields && kind == Kind::Peak).then(|| plan.twin(|_, any| without_targets(any))),
        Rule::Depth => (kind == Kind::Documents).then(|| {
            let mut twin = plan.clone();
            twin.has_queue = false;
            twin
        }),
        Rule::GroupPause => None,
    }
}

/// Chance decides whether a request meets a long prompt on its engine, so the median may differ by half of one. Chance also decides whether
/// a long prompt waits for the slack of its own class. That wait takes up to eight times its prefill, for as long as both share an engine.
/// A user who waits longer also sends fewer requests. `docs/targets.md` states that wait.
/// Beyond that, the client may get 30 % fewer responses, and 1.5 times the median TTFT plus 0.3 s and half of the longest prefill.
fn is_no_worse_off(plan: &Plan, client: usize, own: &Sample<'_>, twin: &Sample<'_>) -> Verdict {
    let prefill_s = |client: &Client| prefill_s(&plan.engine.timing, client.prompt[1]);
    let (longest_s, client) = (
        plan.clients.iter().map(prefill_s).fold(0.0, f64::max),
        &plan.clients[client],
    );
    let with_prefix_s = plan
        .engine
        .timing
        .prefill_s(client.shared.into(), client.prompt[1].into());
    let own_slack_s = client
        .claim
        .tpot_slo
        .map_or(0.0, |_| 8.0 * with_prefix_s.max(prefill_s(client)));
    let chance_s = 0.3 + longest_s / 2.0 + own_slack_s;
    let [own, twin] = [own, twin].map(|calls| (calls.served(), [0.25, 0.5, 0.75].map(|at| calls.first_token_s(at))));
    let users = match client.arrivals {
        Arrivals::Users { count, .. } => count as f64,
        _ => f64::INFINITY,
    };
    let turn_s = users * (JUDGED_S.end - JUDGED_S.start) as f64 / twin.0 as f64;
    let least_served = 0.7 * twin.0 as f64 / (1.0 + own_slack_s / turn_s);
    let holds = own.0 as f64 >= least_served && own.1[1] <= 1.5 * twin.1[1] + chance_s;
    let figures = format!("served and quartiles of first tokens {own:.2?}, in the twin {twin:.2?}");
    Some((holds, figures))
}

/// Applies if nearly all responses of the twin have a tenth of their target to spare. Overdue requests may take another tenth, but
/// take it in whole prefills, which no response can catch up with, so those are excused.
/// A fifth of the responses may exceed the SLO by more than a tenth.
fn keeps_pace(plan: &Plan, run: &Run, own: &Sample<'_>, twin: &Sample<'_>) -> Verdict {
    let claim = twin.calls[0].request.claim;
    let target_s = claim.tpot_slo?.ms() / 1e3;
    if twin.share_in_pace(0.9 * target_s, |_| 0.0) < 0.95 {
        return None;
    }
    let overdue = |call: &Call| {
        let (sent, engine) = call.sent.filter(|(sent, _)| sent.since(call.arrived) >= OVERDUE)?;
        Some((engine, sent, prefill_s(&plan.engine.timing, call.new_tokens)))
    };
    let overdue: Vec<_> = run.calls().filter_map(overdue).collect();
    let excused_s = |call: &Call| {
        let pauses = overdue.iter().filter(|(engine, sent, prefill_s)| {
            let is_meanwhile = sent.ms() + 1e3 * prefill_s > call.arrived.ms() && call.ended > Some(*sent);
            is_meanwhile
                && call
                    .sent
                    .is_some_and(|(_, own)| run.world.ranks_of(own).contains(engine))
        });
        pauses.map(|(.., prefill_s)| *prefill_s).fold(0.0, f64::max)
    };
    // Routers that have seen only steady batches can't tell an empty step from the sequences in it. The error can last for a minute,
    // in which the TPOT may be a further quarter longer.
    let error = if plan.is_taught { 1.0 } else { 1.25 };
    let share = own.share_in_pace(error * target_s / 0.9, excused_s);
    let [own_ms, twin_ms] = [own, twin].map(|calls| 1e3 * calls.token_s(0.5));
    let figures = format!("{share:.2} in pace with a median of {own_ms:.1} ms per token, in the twin {twin_ms:.1} ms");
    Some((share >= 0.8, figures))
}

/// Applies if the twin is far from its deadline. Chance can still put a few requests behind a long prompt.
/// So 2 % of the requests may be rejected.
fn is_not_refused(own: &Sample<'_>, twin: &Sample<'_>) -> Verdict {
    let deadline_s = twin.calls[0].request.claim.deadline?.ms() / 1e3;
    let (refused, all) = (own.refused(), own.calls.len());
    (twin.refused() == 0 && twin.first_token_s(0.99) <= deadline_s / 2.0).then(|| {
        (
            refused <= 1 + all / 50,
            format!("{refused} of {all} refused, in the twin none"),
        )
    })
}

/// A router may favour the responses that can still be in time, but not at any price for the others.
fn is_not_sacrificed(own: &Sample<'_>, twin: &Sample<'_>) -> Verdict {
    let [own_s, twin_s] = [own, twin].map(|calls| calls.whole_s(0.99));
    let figures = format!("p99 of whole responses {own_s:.1} s, in the twin {twin_s:.1} s");
    Some((own_s <= 1.5 * twin_s, figures))
}

/// Engines that compute several prompts at once get through fewer if the queue gives them too few. Below a higher class, a job's prefills
/// get half of an engine's time, and a pipeline has to fill again after each pause (`docs/targets.md`).
fn gets_as_much(plan: &Plan, client: usize, own: &Sample<'_>, twin: &Sample<'_>) -> Verdict {
    let claim = plan.clients[client].claim;
    let has_higher = plan
        .clients
        .iter()
        .any(|other| other.claim.class > claim.class && other.claim.tpot_slo.is_none());
    let least_share = if has_higher && claim.is_background() { 0.25 } else { 0.8 };
    let [own, twin] = [own, twin].map(|sample| sample.calls.iter().map(|call| call.request.tokens).sum::<u32>());
    Some((
        f64::from(own) >= least_share * f64::from(twin),
        format!("its users sent {own} prompt tokens, and {twin} without the queue"),
    ))
}
