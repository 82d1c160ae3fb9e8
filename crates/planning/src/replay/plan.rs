//! `--advise` with targets: the engines that each choice needs, and the best choice.

use cairn_cli::output::counted;
use cairn_fleet::engine_model::Micros;
use cairn_replay::Options;
use cairn_routing::PolicyConfig;
use serde_json::{Value, json};

use super::additions::{Cache, can_split};
use super::args::PolicyArg;
use super::assumptions::Assumptions;
use super::document::Part;
use super::need::{self, Choice, Kind, Need};
use super::run::{Simulator, in_parallel};
use super::settings::Settings;
use super::sizing;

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
}

impl Plan {
    /// Sizes the policies, and then each addition to the better form of `kv`.
    pub fn search(
        simulator: &Simulator,
        present: Option<PolicyArg>,
        knows_fleet: bool,
        options: &Options,
        assumptions: &mut Assumptions,
    ) -> anyhow::Result<Self> {
        if present.is_none() {
            assumptions.doubt(format!(
                "The present policy is assumed to be {USUAL_POLICY}. Set --present-policy."
            ));
        }
        let mut policies = policies(present.map_or_else(|| named(USUAL_POLICY), Ok)?, options)?;
        if assumptions.routers_have_targets {
            // If the present policy is `kv`, its form with targets comes first.
            policies.sort_by_key(|choice| choice.kind);
        }
        let (threads, interrupt, full_load) = (simulator.threads, simulator.interrupt, assumptions.full_load);
        let mut needs = in_parallel(&policies, threads, interrupt, |choice| {
            sizing::need(simulator, choice.clone(), options.engines, full_load)
        })?;
        let additions = additions(simulator, options, assumptions);
        if let Some(kv) = needs
            .iter()
            .filter(|need| need.choice.kind != Kind::Policy)
            .min_by_key(rank)
        {
            let start = kv.engines().unwrap_or(options.engines);
            let added = in_parallel(&additions, threads, interrupt, |addition| {
                let (choice, start) = match addition {
                    Addition::Split => (
                        Choice {
                            kind: Kind::Split,
                            name: "kv with the best split".into(),
                            ..kv.choice.clone()
                        },
                        start,
                    ),
                    Addition::Cache(cache, sizes) => {
                        let with = |gib: &u64| with_cache(&kv.choice, *cache, *gib, assumptions.kv_bytes_per_token);
                        smallest_cache(simulator, sizes.iter().map(with).collect(), start)?
                    }
                };
                sizing::need(simulator, choice, start, full_load)
            })?;
            needs.extend(added);
        }
        assumptions.doubts.extend(needs.iter().filter_map(Need::smaller_fleet));
        let plan = Self {
            needs,
            is_complete: !interrupt.is_requested(),
            knows_fleet,
        };
        if let Some(best) = plan.best() {
            best.add_doubts(assumptions);
            if best.choice.kind >= Kind::CpuTier {
                assumptions
                    .doubt("The best choice moves KV blocks at an assumed speed. Try it before you give up engines.");
            }
        }
        Ok(plan)
    }

    fn best(&self) -> Option<&Need> {
        self.needs
            .iter()
            .min_by_key(rank)
            .filter(|best| self.is_complete && best.found().is_some())
    }

    fn present(&self) -> Option<&Need> {
        self.needs.first().filter(|_| self.is_complete)
    }

    fn verdict(&self, assumptions: &Assumptions) -> String {
        let Some(present) = self.present() else {
            return "The search was interrupted, so it names no best choice.".into();
        };
        let mut sentences = Vec::from_iter(assumptions.caveat());
        let Some(best) = self.best() else {
            sentences.push(format!(
                "No choice meets the targets: {}.",
                present.sentence(assumptions)
            ));
            return sentences.join(" ");
        };
        sentences.push(format!("Best choice: {}.", best.sentence(assumptions)));
        sentences.push(match present.amount() {
            _ if present.choice.kind == best.choice.kind => {
                "That is the present policy; no change saves an engine.".into()
            }
            Some(amount) => format!("The present policy, {}, needs {amount}.", present.name()),
            None => format!(
                "The present policy, {}, misses that on every fleet that was tried.",
                present.name()
            ),
        });
        if let Some(needed) = best.engines_high {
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

    /// The answer, its assumptions, the choices, and the settings.
    pub fn parts(&self, options: &Options, assumptions: &Assumptions) -> Vec<Part> {
        let mut parts = vec![Part::Verdict(self.verdict(assumptions))];
        parts.extend(assumptions.parts());
        parts.extend(need::parts(&self.needs, options, assumptions));
        if self.needs.iter().any(|need| need.choice.gib.is_some()) {
            parts.push(Part::Text(
                "A tier or store has the smallest size that saves as many engines as the largest.".into(),
            ));
        }
        parts.push(Part::Text(
            "A fleet whose queue keeps growing counts as too small. No number includes spare engines.".into(),
        ));
        parts.extend(self.best().and_then(Settings::of).into_iter().flat_map(Settings::parts));
        parts
    }

    pub fn json(&self, assumptions: &Assumptions) -> Value {
        json!({
            "verdict": self.verdict(assumptions),
            "choices": self.needs.iter().map(Need::json).collect::<Vec<_>>(),
            "present": self.present().map(Need::json),
            "best": self.best().map(Need::json),
            "settings": self.best().and_then(Settings::of),
        })
    }
}

/// The fewest engines win, and among equals the simplest choice.
fn rank(need: &&Need) -> ([u32; 2], Kind) {
    (
        [need.engines_high, need.engines()].map(|engines| engines.unwrap_or(u32::MAX)),
        need.choice.kind,
    )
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
}

/// The additions that can be judged. Each of the others gets a doubt.
fn additions(simulator: &Simulator, options: &Options, assumptions: &mut Assumptions) -> Vec<Addition> {
    let mut additions = Vec::new();
    for (cache, name) in [(Cache::CpuTier, "CPU tier"), (Cache::SharedStore, "store")] {
        let mut sizes = cache.sizes(simulator.trace, options, assumptions.kv_bytes_per_token);
        sizes.retain(|gib| matches!(cache, Cache::SharedStore) || *gib <= HOST_GIB_MAX);
        if !assumptions.knows_prefixes {
            assumptions.doubt("Without prefixes, a CPU tier and a store can't be judged.");
        } else if sizes.is_empty() {
            assumptions.doubt(format!(
                "No {name} was tried: each size is below the given one, or too large to simulate."
            ));
        } else {
            additions.push(Addition::Cache(cache, sizes));
        }
    }
    if can_split(options) {
        additions.push(Addition::Split);
    } else {
        assumptions.doubt("No split was tried, because the engine model or the scenario allows none.");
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
        policy: kv.policy.clone(),
        options: cache.added(&kv.options, gib, kv_bytes_per_token),
        gib: Some(gib),
    }
}

/// The first of the ascending `sizes` that needs no more engines than the last, and that number.
fn smallest_cache(simulator: &Simulator, mut sizes: Vec<Choice>, start: u32) -> anyhow::Result<(Choice, u32)> {
    let (mut from, mut to) = (0, sizes.len() - 1);
    let fewest = sizing::fewest(simulator, simulator.trace, &sizes[to], start)?;
    while let Some(engines) = fewest.filter(|_| from < to) {
        let middle = usize::midpoint(from, to);
        if sizing::point(simulator, simulator.trace, &sizes[middle], engines)?.is_enough {
            to = middle;
        } else {
            from = middle + 1;
        }
    }
    Ok((sizes.swap_remove(to), fewest.unwrap_or(start)))
}
