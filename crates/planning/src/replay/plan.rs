//! `--advise` with targets: the engines that each choice needs, and the best choice.

mod choices;
mod ranking;

use cairn_cli::output::counted;
use cairn_replay::Options;
use serde_json::{Value, json};

use self::choices::{Addition, CACHE_RUNS, additions, most_saving, named, policies, smallest};
use self::ranking::Ranking;
use super::answer::Needs;
use super::args::PolicyArg;
use super::assumptions::{Assumptions, Forecast};
use super::choice::{Choice, Kind};
use super::cost::Costs;
use super::document::Part;
use super::fleet::USUAL_POLICY;
use super::need::{self, Need, Saving};
use super::scope::Sample;
use super::settings::Settings;
use super::simulator::{Effort, Simulator};
use super::sizing::{self, Search};

/// Expected simulations for the policies, and in all.
const POLICY_RUNS: u64 = 3 * sizing::RUNS;
pub const RUNS: u64 = POLICY_RUNS + 2 * CACHE_RUNS + sizing::SPLIT_RUNS;

/// The engines for each choice.
pub struct Plan {
    /// In a complete plan, the first is the present policy.
    needs: Vec<Need>,
    /// `None` if no choice meets the goal.
    ranking: Option<Ranking>,
    is_complete: bool,
    /// Whether the user or a recording gave the number of engines.
    knows_fleet: bool,
    /// The choices that weren't tried, and the assumptions.
    gaps: Vec<String>,
}

impl Needs for Plan {
    fn best(&self) -> Option<&Need> {
        self.needs.get(self.ranking.as_ref().filter(|_| self.is_complete)?.best)
    }
}

impl Plan {
    /// Sizes the policies, and then each addition to the better form of `kv`.
    pub fn search(
        simulator: &Simulator,
        samples: &[Sample],
        (present, knows_fleet): (Option<&PolicyArg>, bool),
        options: &Options,
        assumptions: &Assumptions,
    ) -> anyhow::Result<Self> {
        let mut gaps = Vec::from_iter(present.is_none().then(|| {
            format!("The plan assumes that you route by {USUAL_POLICY} today. With a better policy, you would save less. Set --present-policy.")
        }));
        let mut policies = policies(present.cloned().map_or_else(|| named(USUAL_POLICY), Ok)?, options)?;
        if assumptions.routers_have_targets {
            // If the present policy is `kv`, the variant with SLOs comes first.
            policies.sort_by_key(|choice| choice.kind);
        }
        let additions = additions(simulator, options, assumptions, &mut gaps);
        let runs = [POLICY_RUNS, additions.iter().map(Addition::runs).sum()];
        let [of_policies, of_additions] = simulator.stages(runs.map(|runs| Effort { runs, requests: 1 }));
        let full_load = assumptions.full_load;
        let size = |simulator: &Simulator, choice: &Choice| {
            Search::new(simulator, choice.clone(), samples).need(options.engines, full_load)
        };
        let mut needs = of_policies.each(&policies, |_| sizing::RUNS, size)?;
        let rank = |needs: &[Need], competes: fn(Kind) -> bool| match Ranking::of(simulator, samples, needs, competes) {
            Err(_) if simulator.interrupt.is_requested() => Ok(None),
            ranking => ranking,
        };
        let forms_of_kv = needs.iter().filter(|need| need.choice.kind != Kind::Policy);
        let better = rank(&needs, |kind| kind != Kind::Policy)?.map(|ranking| &needs[ranking.best]);
        if let Some(kv) = better.or_else(|| forms_of_kv.min_by_key(|need| need.size())) {
            let start = kv.engines().unwrap_or(options.engines);
            let size = |simulator: &Simulator, addition: &Addition| {
                let choices = addition.choices(&kv.choice, assumptions.kv_bytes_per_token).into_iter();
                let searches = choices.map(|choice| Search::new(simulator, choice, samples)).collect();
                let found = if matches!(addition, Addition::Steps(_)) {
                    most_saving(searches, start)?
                } else {
                    Some(smallest(searches, start)?)
                };
                found.map(|(search, start)| search.need(start, full_load)).transpose()
            };
            let added = of_additions.each(&additions, Addition::runs, size)?;
            let mut added: Vec<Need> = added.into_iter().flatten().collect();
            added.sort_by_key(|need| need.choice.kind);
            needs.extend(added);
        }
        Ok(Self {
            ranking: rank(&needs, |_| true)?,
            needs,
            is_complete: !simulator.interrupt.is_requested(),
            knows_fleet,
            gaps,
        })
    }

    pub fn add_doubts(&self, assumptions: &mut Assumptions) {
        let fleets = self.needs.iter().filter_map(Need::smaller_fleet);
        self.gaps
            .iter()
            .cloned()
            .chain(fleets)
            .for_each(|doubt| assumptions.doubt(doubt));
        if let Some(need) = self.best().or(self.present()) {
            need.add_doubts(assumptions);
        }
        self.best().into_iter().for_each(|best| assumptions.advise(best));
        if let Some((best, present)) = self.best().zip(self.present())
            && best.choice.kind.changes_engines()
            && present.choice.kind == Kind::Policy
        {
            assumptions.doubt(format!(
                "The best choice also changes the engines, and only kv was tried on those. So {} may save a part of that without kv.",
                present.name()
            ));
        }
        if self.best().is_some_and(|best| best.choice.kind == Kind::StepTokens) {
            assumptions.doubt(
                "The saving by another step size is a forecast, because the time of a small step depends on the GPU and its kernels. Try the flag before you give up engines.",
            );
        }
        if self.best().is_some_and(|best| best.choice.kind >= Kind::CpuTier) {
            assumptions.doubt(
                "The best choice copies caches between GPUs or hosts, and yours may do that more slowly. Try it before you give up engines.",
            );
        }
    }

    fn present(&self) -> Option<&Need> {
        self.needs.first().filter(|_| self.is_complete)
    }

    /// The answer, without the caveat.
    fn sentences(&self, assumptions: &Assumptions, costs: &Costs) -> String {
        let Some(present) = self.present() else {
            return "The search was interrupted, so it names no best choice.".into();
        };
        let Some(best) = self.best() else {
            return format!("No choice meets the SLOs: {}.", present.sentence(assumptions));
        };
        let mut sentences = vec![format!("Best choice: {}.", best.sentence(assumptions))];
        sentences.extend(best.cost(costs).map(|cost| format!("That is {cost}.")));
        let kept_split = best
            .found()
            .filter(|point| point.prefill > 0 && !best.choice.kind.finds_split());
        sentences.extend(kept_split.map(|point| {
            format!(
                "It keeps the split, with {} for prefill.",
                counted(point.prefill, "engine")
            )
        }));
        sentences.extend(against_present(best, present, costs));
        sentences.extend(
            self.against_fleet(best, costs)
                .filter(|_| !assumptions.differs_from_past()),
        );
        sentences.join(" ")
    }

    /// The engines to add or remove, if that is clear.
    fn against_fleet(&self, best: &Need, costs: &Costs) -> Option<String> {
        let (given, owner) = (
            best.choice.options.engines,
            if self.knows_fleet { "Your" } else { "The assumed" },
        );
        let fleet = format!("{owner} fleet of {}", counted(given, "engine"));
        if let Some(saving) = Saving::against_fleet(best, costs) {
            let is_named = self
                .present()
                .and_then(|present| Saving::against_need(best, present, costs))
                == Some(saving);
            let worth = if is_named {
                String::new()
            } else {
                format!(": {}", saving.words(costs))
            };
            return Some(format!("{fleet} would have {} too many{worth}.", saving.engines));
        }
        let needed = best
            .engines()
            .filter(|needed| best.engines_high == Some(*needed) && *needed > given)?;
        Some(format!("{fleet} would have {} too few.", needed - given))
    }

    pub fn verdict(&self, assumptions: &Assumptions, costs: &Costs) -> String {
        let forecast = assumptions.forecast.as_ref().and_then(Forecast::sentence);
        let sentences = [assumptions.caveat(), Some(self.sentences(assumptions, costs)), forecast];
        sentences.into_iter().flatten().collect::<Vec<_>>().join(" ")
    }

    /// The answer and the choices, the need `over_time`, what to do, and at last the assumptions.
    pub fn parts(
        &self,
        options: &Options,
        assumptions: &Assumptions,
        costs: &Costs,
        over_time: Vec<Part>,
    ) -> Vec<Part> {
        let forecast = assumptions.forecast.as_ref();
        let mut parts = Part::answer(assumptions.caveat(), [self.sentences(assumptions, costs)]);
        parts.extend(forecast.and_then(Forecast::sentence).map(Part::Verdict));
        parts.extend(need::parts_with_savings(
            &self.needs,
            self.present(),
            options,
            assumptions,
            costs,
        ));
        parts.extend(self.tie().map(|tie| Part::Text(tie.into())));
        if self.needs.iter().any(|need| need.choice.gib.is_some()) {
            parts.push(Part::Text(
                "A tier or store has the smallest size that saves as many engines as the largest.".into(),
            ));
        }
        parts.extend(self.needs.iter().find_map(|need| need.choice.step_flag()).map(|flag| {
            Part::Text(format!(
                "The row with other steps is a forecast for vLLM's {flag}. SGLang's flag is --chunked-prefill-size."
            ))
        }));
        if self.needs.iter().any(|need| need.choice.kind.adds_peer_fetch()) {
            let gb_per_s = assumptions.kv_bytes_per_token as f64 / options.peer_token_s / 1e9;
            parts.push(Part::Text(format!(
                "Peer fetch assumes {} GB/s between the engines' CPU tiers. Set --peer-bandwidth.",
                (gb_per_s * 100.0).round() / 100.0
            )));
        }
        parts.push(Part::Text(
            "A fleet whose queue keeps growing counts as too small. No number includes spare engines for failures."
                .into(),
        ));
        if !assumptions.doubts.is_empty() {
            parts.extend([
                Part::Heading("Guesses and gaps".into()),
                Part::Doubts(assumptions.doubts.clone()),
            ]);
        }
        parts.extend(over_time);
        let settings = self.settings(assumptions).into_iter();
        parts.extend(settings.flat_map(|settings| settings.parts(assumptions.caveat().is_some())));
        parts.extend(forecast.into_iter().flat_map(Forecast::parts));
        parts.extend(assumptions.basis());
        parts
    }

    fn tie(&self) -> Option<&str> {
        self.ranking.as_ref().filter(|_| self.is_complete)?.tie.as_deref()
    }

    fn settings(&self, assumptions: &Assumptions) -> Option<Settings> {
        Settings::of(self.best()?, assumptions)
    }

    pub fn json(&self, assumptions: &Assumptions, costs: &Costs) -> Value {
        let json = |need: &Need| need.json(costs);
        let saved = |(best, present)| {
            let of_fleet = Saving::against_fleet(best, costs).filter(|_| !assumptions.differs_from_past());
            json!({"against_present": Saving::against_need(best, present, costs), "against_fleet": of_fleet})
        };
        json!({
            "verdict": self.verdict(assumptions, costs),
            "choices": self.needs.iter().map(json).collect::<Vec<_>>(),
            "present": self.present().map(json),
            "best": self.best().map(json),
            "tie": self.tie(),
            "saved": self.best().zip(self.present()).map(saved),
            "settings": self.settings(assumptions),
        })
    }
}

/// How the best choice compares with the present policy, as sentences.
fn against_present(best: &Need, present: &Need, costs: &Costs) -> Vec<String> {
    let name = present.name();
    let need = match present.amount().zip(present.found()) {
        _ if present.choice.kind == best.choice.kind => {
            "That is the present policy; no change clearly saves an engine.".into()
        }
        Some((_, point)) if present.amount() == best.amount() => format!(
            "The present policy, {name}, needs as many, with an SLO attainment of {}.",
            point.percent()
        ),
        Some((amount, _)) => format!("The present policy, {name}, needs {amount}."),
        None => format!("The present policy, {name}, misses that on every fleet that was tried."),
    };
    let saving = Saving::against_need(best, present, costs).map(|saving| {
        format!(
            "So the change would save {}: {}.",
            counted(saving.engines, "engine"),
            saving.words(costs)
        )
    });
    [need].into_iter().chain(saving).collect()
}
