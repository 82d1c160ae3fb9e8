//! `--advise` with targets: the engines that each choice needs, and the best choice.

use cairn_cli::output::counted;
use cairn_fleet::engine_model::Micros;
use cairn_replay::Options;
use cairn_routing::PolicyConfig;
use serde_json::{Value, json};

use super::additions::{Cache, can_split};
use super::answer::Needs;
use super::args::PolicyArg;
use super::assumptions::Assumptions;
use super::choice::{Choice, Kind};
use super::cost::Costs;
use super::document::Part;
use super::need::{self, Need};
use super::scope::Sample;
use super::settings::Settings;
use super::simulator::{Effort, Simulator};
use super::sizing::{self, Search};

/// Expected simulations for the policies, for a cache with its size, and in all.
const POLICY_RUNS: u64 = 3 * sizing::RUNS;
const CACHE_RUNS: u64 = sizing::RUNS + 3;
pub const RUNS: u64 = POLICY_RUNS + 2 * CACHE_RUNS + sizing::SPLIT_RUNS;
/// The largest CPU tier in a plan. Usual GPU hosts have 2 TiB of memory in all.
const HOST_GIB_MAX: u64 = 1_024;
/// What most load balancers do.
const USUAL_POLICY: &str = "round-robin";

/// The engines for each choice.
pub struct Plan {
    /// In a complete plan, the first is the present policy.
    needs: Vec<Need>,
    is_complete: bool,
    /// Whether the user or a recording gave the number of engines.
    knows_fleet: bool,
    /// What wasn't tried, or had to be assumed.
    gaps: Vec<String>,
}

impl Needs for Plan {
    fn best(&self) -> Option<&Need> {
        let best = self.needs.iter().min_by_key(|need| need.rank());
        best.filter(|best| self.is_complete && best.found().is_some())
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
            // If the present policy is `kv`, its form with targets comes first.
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
        let forms_of_kv = needs.iter().filter(|need| need.choice.kind != Kind::Policy);
        if let Some(kv) = forms_of_kv.min_by_key(|need| need.rank()) {
            let start = kv.engines().unwrap_or(options.engines);
            let size = |simulator: &Simulator, addition: &Addition| {
                let searches = addition.choices(&kv.choice, assumptions.kv_bytes_per_token).into_iter();
                let (search, start) = smallest(
                    searches.map(|choice| Search::new(simulator, choice, samples)).collect(),
                    start,
                )?;
                search.need(start, full_load)
            };
            let mut added = of_additions.each(&additions, Addition::runs, size)?;
            added.sort_by_key(|need| need.choice.kind);
            needs.extend(added);
        }
        Ok(Self {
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
        if self.best().is_some_and(|best| best.choice.kind >= Kind::CpuTier) {
            assumptions.doubt(
                "The best choice copies caches between GPUs or hosts, and yours may do that more slowly. Try it before you give up engines.",
            );
        }
    }

    fn present(&self) -> Option<&Need> {
        self.needs.first().filter(|_| self.is_complete)
    }

    /// The answer, without its caveat.
    fn sentences(&self, assumptions: &Assumptions, costs: &Costs) -> String {
        let Some(present) = self.present() else {
            return "The search was interrupted, so it names no best choice.".into();
        };
        let Some(best) = self.best() else {
            return format!("No choice meets the targets: {}.", present.sentence(assumptions));
        };
        let mut sentences = vec![format!("Best choice: {}.", best.sentence(assumptions))];
        sentences.extend(best.cost(costs).map(|cost| format!("That is {cost}.")));
        let kept_split = best
            .found()
            .filter(|point| point.prefill > 0 && best.choice.kind != Kind::Split);
        sentences.extend(kept_split.map(|point| {
            format!(
                "It keeps the split, with {} for prefill.",
                counted(point.prefill, "engine")
            )
        }));
        let name = present.name();
        sentences.push(match (present.amount().zip(present.cost(costs)), present.found()) {
            _ if present.choice.kind == best.choice.kind => {
                "That is the present policy; no change saves an engine.".into()
            }
            (_, Some(point)) if present.amount() == best.amount() => {
                format!(
                    "The present policy, {name}, needs as many, and serves {} in time.",
                    point.percent()
                )
            }
            (Some((amount, cost)), _) => format!("The present policy, {name}, needs {amount}: {cost}."),
            (None, _) => format!("The present policy, {name}, misses that on every fleet that was tried."),
        });
        if let Some(needed) = best.engines_high.filter(|_| !assumptions.differs_from_past()) {
            let given = best.choice.options.engines;
            let fleet = format!(
                "{} fleet of {}",
                if self.knows_fleet { "Your" } else { "The assumed" },
                counted(given, "engine")
            );
            if needed < given {
                sentences.push(format!("{fleet} would have {} too many.", given - needed));
            } else if best.engines() == Some(needed) && needed > given {
                sentences.push(format!("{fleet} would have {} too few.", needed - given));
            }
        }
        sentences.join(" ")
    }

    pub fn verdict(&self, assumptions: &Assumptions, costs: &Costs) -> String {
        let sentences = assumptions
            .caveat()
            .into_iter()
            .chain([self.sentences(assumptions, costs)]);
        sentences.collect::<Vec<_>>().join(" ")
    }

    /// The answer, its assumptions, the choices, the need `over_time`, and the settings.
    pub fn parts(
        &self,
        options: &Options,
        assumptions: &Assumptions,
        costs: &Costs,
        over_time: Vec<Part>,
    ) -> Vec<Part> {
        let mut parts = Part::answer(assumptions.caveat(), [self.sentences(assumptions, costs)]);
        parts.extend(assumptions.parts());
        parts.extend(need::parts(&self.needs, options, assumptions, costs));
        if self.needs.iter().any(|need| need.choice.gib.is_some()) {
            parts.push(Part::Text(
                "A tier or store has the smallest size that saves as many engines as the largest.".into(),
            ));
        }
        parts.push(Part::Text(
            "A fleet whose queue keeps growing counts as too small. No number includes spare engines.".into(),
        ));
        parts.extend(over_time);
        let settings = self.best().and_then(Settings::of);
        parts.extend(
            settings
                .into_iter()
                .flat_map(|settings| settings.parts(assumptions.caveat().is_some())),
        );
        parts
    }

    pub fn json(&self, assumptions: &Assumptions, costs: &Costs) -> Value {
        let json = |need: &Need| need.json(costs);
        json!({
            "verdict": self.verdict(assumptions, costs),
            "choices": self.needs.iter().map(json).collect::<Vec<_>>(),
            "present": self.present().map(json),
            "best": self.best().map(json),
            "settings": self.best().and_then(Settings::of),
        })
    }
}

fn named(label: &str) -> anyhow::Result<PolicyArg> {
    Ok(PolicyArg {
        label: label.into(),
        config: PolicyConfig::by_name(label)?,
    })
}

/// The present policy, `kv` as the options have it, and `kv` with the targets; each of them once.
fn policies(present: PolicyArg, options: &Options) -> anyhow::Result<Vec<Choice>> {
    let mut kv = Choice {
        kind: Kind::Kv,
        ..Choice::of(named("kv")?, options)
    };
    let mut choices = Vec::from_iter((present.config != kv.policy.config).then(|| Choice::of(present, options)));
    if options.queue {
        if options.target.or(options.target_tpot).is_none() {
            choices.push(Choice {
                kind: Kind::KvWithoutTargets,
                name: "kv without targets".into(),
                ..kv.clone()
            });
        }
        // Routers take whole milliseconds.
        let whole = |time: Micros| Micros(time.0 / 1_000 * 1_000);
        kv.options.target = options.target.or(options.slo_ttft).map(whole);
        kv.options.target_tpot = options.target_tpot.or(options.slo_tpot).map(whole);
    }
    choices.push(kv);
    Ok(choices)
}

enum Addition {
    /// With at least one size in GiB.
    Cache(Cache, Vec<u64>),
    Split,
    Unsplit,
}

impl Addition {
    fn runs(&self) -> u64 {
        match self {
            Self::Cache(..) => CACHE_RUNS,
            Self::Split => sizing::SPLIT_RUNS,
            Self::Unsplit => sizing::RUNS,
        }
    }

    /// Its sizes in ascending order, or its only form.
    fn choices(&self, kv: &Choice, kv_bytes_per_token: u64) -> Vec<Choice> {
        let mut choice = kv.clone();
        match self {
            Self::Cache(cache, sizes) => {
                return sizes
                    .iter()
                    .map(|gib| with_cache(kv, *cache, *gib, kv_bytes_per_token))
                    .collect();
            }
            Self::Split => (choice.kind, choice.name) = (Kind::Split, "kv with the best split".into()),
            Self::Unsplit => {
                (choice.kind, choice.name) = (Kind::Unsplit, "kv without a split".into());
                choice.options.prefill = 0;
            }
        }
        vec![choice]
    }
}

/// The additions that can be judged, the longest search first. Each of the others gets a sentence in `gaps`.
fn additions(
    simulator: &Simulator,
    options: &Options,
    assumptions: &Assumptions,
    gaps: &mut Vec<String>,
) -> Vec<Addition> {
    let mut additions = Vec::new();
    if can_split(options) {
        additions.push(Addition::Split);
    } else {
        gaps.push("Separate prefill and decode engines may need fewer GPUs. This engine model or scenario can't simulate them.".into());
    }
    additions.extend((options.prefill > 0).then_some(Addition::Unsplit));
    for (cache, name) in [(Cache::CpuTier, "CPU tier"), (Cache::SharedStore, "store")] {
        let mut sizes = cache.sizes(simulator.trace, options, assumptions.kv_bytes_per_token);
        sizes.retain(|gib| matches!(cache, Cache::SharedStore) || *gib <= HOST_GIB_MAX);
        if !assumptions.knows_prefixes {
            gaps.push("A CPU tier or a store may save engines. The plan can't tell, because it doesn't know which prompts begin alike.".into());
        } else if sizes.is_empty() {
            gaps.push(format!(
                "No {name} was tried: each size is below the given one, or too large to simulate."
            ));
        } else {
            additions.push(Addition::Cache(cache, sizes));
        }
    }
    additions
}

fn with_cache(kv: &Choice, cache: Cache, gib: u64, kv_bytes_per_token: u64) -> Choice {
    Choice {
        kind: match cache {
            Cache::CpuTier => Kind::CpuTier,
            Cache::SharedStore => Kind::SharedStore,
        },
        name: format!("kv with {}", cache.words(gib, &kv.options)),
        options: cache.added(&kv.options, gib, kv_bytes_per_token),
        gib: Some(gib),
        ..kv.clone()
    }
}

/// The first of the ascending `sizes` that needs no more engines than the last, and that number.
fn smallest(mut sizes: Vec<Search<'_>>, start: u32) -> anyhow::Result<(Search<'_>, u32)> {
    let (mut from, mut to) = (0, sizes.len() - 1);
    let fewest = if from < to { sizes[to].fewest(start)? } else { None };
    while let Some(engines) = fewest.filter(|_| from < to) {
        let middle = usize::midpoint(from, to);
        if sizes[middle].is_enough(engines)? {
            to = middle;
        } else {
            from = middle + 1;
        }
    }
    Ok((sizes.swap_remove(to), fewest.unwrap_or(start)))
}
