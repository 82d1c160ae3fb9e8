//! The choices that a plan compares.

use cairn_fleet::engine_model::Micros;
use cairn_page::grouped;
use cairn_replay::{Model, Options};
use cairn_routing::PolicyConfig;

use crate::replay::additions::{Cache, can_split};
use crate::replay::args::PolicyArg;
use crate::replay::assumptions::Assumptions;
use crate::replay::choice::{Choice, Kind};
use crate::replay::simulator::Simulator;
use crate::replay::sizing::{self, Search};

/// Expected simulations for a cache including the search for the size.
pub const CACHE_RUNS: u64 = sizing::RUNS + 3;
/// The largest CPU tier in a plan. Usual GPU hosts have 2 TiB of memory in all.
const HOST_GIB_MAX: u64 = 1_024;
/// The sizes of a step in a plan: vLLM's defaults on H100, A100 and B200, and a small one that protects the TPOT. The earlier one wins a tie.
const STEP_TOKENS: [u32; 4] = [8_192, 2_048, 16_384, 512];

pub fn named(label: &str) -> anyhow::Result<PolicyArg> {
    Ok(PolicyArg {
        label: label.into(),
        config: PolicyConfig::by_name(label)?,
    })
}

/// The present policy, `kv` as set by the options, and `kv` with the SLOs, without duplicates.
pub fn policies(present: PolicyArg, options: &Options) -> anyhow::Result<Vec<Choice>> {
    let mut kv = Choice {
        kind: Kind::Kv,
        ..Choice::of(named("kv")?, options)
    };
    let mut choices = Vec::from_iter((present.config != kv.policy.config).then(|| Choice::of(present, options)));
    if options.queue {
        if options.target.or(options.target_tpot).is_none() {
            choices.push(Choice {
                kind: Kind::KvWithoutTargets,
                name: "kv without SLOs".into(),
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

/// A change to the engines, on top of `kv`.
pub enum Addition {
    /// With at least one size in GiB.
    Cache(Cache, Vec<u64>),
    /// With at least one size of a step in tokens.
    Steps(Vec<u32>),
    Split,
    Unsplit,
    PeerFetch,
    SplitWithPeerFetch,
}

impl Addition {
    pub fn runs(&self) -> u64 {
        match self {
            Self::Cache(..) => CACHE_RUNS,
            Self::Steps(sizes) => sizes.len() as u64,
            Self::Split | Self::SplitWithPeerFetch => sizing::SPLIT_RUNS,
            Self::Unsplit | Self::PeerFetch => sizing::RUNS,
        }
    }

    /// A choice for each size of the cache or the step, or the addition's only choice.
    pub fn choices(&self, kv: &Choice, kv_bytes_per_token: u64) -> Vec<Choice> {
        let mut choice = kv.clone();
        match self {
            Self::Cache(cache, sizes) => {
                return sizes
                    .iter()
                    .map(|gib| with_cache(kv, *cache, *gib, kv_bytes_per_token))
                    .collect();
            }
            Self::Steps(sizes) => return sizes.iter().map(|tokens| with_steps(kv, *tokens)).collect(),
            Self::Split => (choice.kind, choice.name) = (Kind::Split, "kv with the best P/D split".into()),
            Self::Unsplit => {
                (choice.kind, choice.name) = (Kind::Unsplit, "kv on aggregated engines".into());
                choice.options.prefill = 0;
            }
            Self::PeerFetch => (choice.kind, choice.name) = (Kind::PeerFetch, "kv with peer fetch".into()),
            Self::SplitWithPeerFetch => {
                choice.kind = Kind::SplitWithPeerFetch;
                choice.name = "kv with peer fetch and the best P/D split".into();
            }
        }
        choice.options.peer_fetch |= choice.kind.adds_peer_fetch();
        vec![choice]
    }
}

/// The additions that can be judged, the longest search first. Each of the others gets a sentence in `gaps`.
pub fn additions(
    simulator: &Simulator,
    options: &Options,
    assumptions: &Assumptions,
    gaps: &mut Vec<String>,
) -> Vec<Addition> {
    let mut additions = Vec::new();
    if can_split(options) {
        additions.push(Addition::Split);
    } else {
        gaps.push("P/D disaggregation may need fewer GPUs. This engine model or scenario can't simulate it.".into());
    }
    if options.has_own_tier() && !options.peer_fetch && assumptions.knows_prefixes {
        additions.extend(can_split(options).then_some(Addition::SplitWithPeerFetch));
        additions.push(Addition::PeerFetch);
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
    // The roles of a disaggregated fleet would each need a size.
    if options.model == Model::Default && options.prefill == 0 {
        // vLLM doesn't start with fewer tokens in a step than slots.
        let is_new = |tokens: &u32| *tokens != options.usual_step_tokens() && *tokens >= options.max_num_seqs;
        let sizes: Vec<u32> = STEP_TOKENS.into_iter().filter(is_new).collect();
        additions.extend((!sizes.is_empty()).then_some(Addition::Steps(sizes)));
    }
    additions
}

fn with_steps(kv: &Choice, tokens: u32) -> Choice {
    let mut choice = kv.clone();
    choice.kind = Kind::StepTokens;
    choice.name = format!("kv with steps of {} tokens", grouped(tokens.into()));
    choice.options.step_tokens = Some(tokens);
    choice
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

/// The first of the `searches` that needs the fewest engines, and that number; `None` if none needs fewer than `engines`.
pub fn most_saving(searches: Vec<Search<'_>>, mut engines: u32) -> anyhow::Result<Option<(Search<'_>, u32)>> {
    let mut best = None;
    for mut search in searches {
        if search.is_enough(engines - 1)? {
            engines = search.fewest(engines - 1)?.unwrap_or(engines - 1);
            best = Some((search, engines));
        }
    }
    Ok(best)
}

/// The first of the ascending `sizes` that needs no more engines than the last, and that number.
pub fn smallest(mut sizes: Vec<Search<'_>>, start: u32) -> anyhow::Result<(Search<'_>, u32)> {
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
