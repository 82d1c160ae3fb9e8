//! Loads that are drawn from a seed, to compare Cairn's defaults with simple alternatives on traffic that was never
//! used for tuning.

use cairn_routing::PolicyConfig;
use serde::Serialize;

use crate::trace::Trace;
use crate::trace::mix::{self, MIXES};
use crate::trace::synthetic::SeededRandom;
use crate::{Options, ReplayError, Run};
use cairn_fleet::engine_model::constants::PEER_BYTES_PER_S;
use cairn_fleet::engine_model::{Micros, Profile};

const PROFILES: [&str; 4] = [
    "llama-8b-bf16-1xh100",
    "qwen3-32b-bf16-2xh100",
    "llama-70b-fp8-4xh100",
    "deepseek-r1-fp8-8xh200",
];
/// The policies that are played without a queue.
const ALTERNATIVES: [&str; 4] = ["kv", "sticky", "lmetric", "least-requests"];
/// Demands below that of the load, at which the fleet may serve more.
const LOWER_DEMANDS: [f64; 2] = [0.7, 0.9];
/// The defaults must serve this share of the best alternative, and of the peak. Runs of ten minutes vary by 5 %.
const SHARE_OF_BEST_MIN: f64 = 0.94;
const SHARE_OF_PEAK_MIN: f64 = 0.85;
/// An alternative that serves this share of the defaults' throughput must not have less than half of the defaults' p90,
/// less the margin.
const COMPARABLE_SHARE: f64 = 0.9;
const P90_MARGIN_MS: f64 = 500.0;
/// Requests of the first trace that is tried, and of the longest trace.
const REQUESTS: [usize; 2] = [20_000, 640_000];

/// A deployment, a fleet, and users who wait for each answer.
#[derive(Clone, Debug, Serialize)]
pub struct GeneratedLoad {
    /// Determines all other fields.
    pub seed: u64,
    /// The engines' costs and cache size.
    pub profile: Profile,
    /// The kinds of conversations, joined by `+`.
    pub mix: &'static str,
    /// Number of engines.
    pub engines: u32,
    /// Number of routers.
    pub routers: u32,
    /// Size of each engine's CPU tier, as a multiple of the GPU cache.
    pub tier: u64,
    /// Size of the users' conversations, as a multiple of the GPU caches.
    pub demand: f64,
    /// Factor on the length of first prompts.
    pub scale: f64,
    /// Whether engines fetch blocks from each other's CPU tiers.
    pub peer_fetch: bool,
}

/// The results of a policy.
#[derive(Clone, Debug, Serialize)]
pub struct Served {
    /// The policy.
    pub policy: String,
    /// Requests per second.
    pub rps: f64,
    /// The p90 of the time to first token.
    pub ttft_p90_ms: f64,
}

/// The result of one load.
#[derive(Clone, Debug, Serialize)]
pub struct Comparison {
    /// The load.
    #[serde(flatten)]
    pub load: GeneratedLoad,
    /// Number of the load's users.
    pub users: u32,
    /// `kv` with the queue.
    pub defaults: Served,
    /// Policies without a queue.
    pub alternatives: Vec<Served>,
    /// The throughput of the defaults, as a share of the best alternative.
    pub share_of_best: f64,
    /// The same as a share of the most that the fleet serves, also to fewer users.
    pub share_of_peak: f64,
    /// Whether the defaults serve too little, or an alternative serves about as much with far shorter waits.
    pub is_lost: bool,
}

impl GeneratedLoad {
    /// The load of a seed.
    #[must_use]
    pub fn draw(seed: u64) -> Self {
        let mut draw = SeededRandom::new(cairn_numbers::mix(seed));
        let load = Self {
            seed,
            profile: draw.choose(&PROFILES).parse().unwrap_or_default(),
            mix: draw.choose(&MIXES),
            engines: draw.choose(&[3, 4, 8]),
            routers: draw.choose(&[1, 2, 4]),
            tier: draw.choose(&[0, 0, 0, 2]),
            demand: draw.choose(&[0.5, 0.8, 1.0, 1.2, 2.0, 3.0]),
            scale: libm::exp2(1.4 * draw.unit() - 0.7),
            peer_fetch: false,
        };
        Self {
            peer_fetch: load.tier > 0 && draw.choose(&[false, true]),
            ..load
        }
    }

    /// Plays the load with the defaults and with each alternative, for `duration` of virtual time.
    pub fn compare(self, duration: Micros) -> Result<Comparison, ReplayError> {
        let capacity_tokens = self
            .profile
            .capacity_tokens
            .unwrap_or(Options::default().capacity_tokens);
        let play = |trace: &Trace, policy: &str, users: f64, queue: bool| {
            let options = Options {
                engines: self.engines,
                routers: self.routers,
                capacity_tokens,
                cpu_tokens: capacity_tokens * self.tier,
                peer_fetch: self.peer_fetch,
                peer_token_s: self.profile.kv_bytes_per_token as f64 / PEER_BYTES_PER_S,
                block_size: mix::BLOCK,
                timing: Some(self.profile.timing),
                users: (users.round() as u32).max(1),
                duration,
                queue,
                ..Options::default()
            };
            crate::run(trace, &PolicyConfig::by_name(policy)?, 1, &options, &mut |_| {}).map(Served::from)
        };
        let mut requests = REQUESTS[0];
        let (trace, fitting, defaults) = loop {
            let (trace, mean_tokens) = mix::generate(self.mix, self.scale, self.seed, requests);
            let fitting = f64::from(self.engines) * capacity_tokens as f64 / mean_tokens;
            let defaults = play(&trace, "kv", fitting * self.demand, true)?;
            // Users must not run out of conversations.
            let used = defaults.rps * duration.as_seconds() + 10.0 * fitting * self.demand;
            if used <= 0.6 * requests as f64 || requests >= REQUESTS[1] {
                break (trace, fitting, defaults);
            }
            requests *= 2;
        };
        let alternatives = ALTERNATIVES.map(|policy| play(&trace, policy, fitting * self.demand, false));
        let alternatives = alternatives.into_iter().collect::<Result<Vec<_>, _>>()?;
        let best = alternatives
            .iter()
            .map(|other| other.rps)
            .fold(f64::MIN_POSITIVE, f64::max);
        let mut peak = best;
        for demand in LOWER_DEMANDS.into_iter().filter(|demand| *demand < self.demand) {
            peak = peak.max(play(&trace, "kv", fitting * demand, false)?.rps);
        }
        let is_quicker = |other: &Served| {
            other.rps >= COMPARABLE_SHARE * defaults.rps
                && defaults.ttft_p90_ms > 2.0 * other.ttft_p90_ms + P90_MARGIN_MS
        };
        let (share_of_best, share_of_peak) = (defaults.rps / best, defaults.rps / peak);
        Ok(Comparison {
            users: (fitting * self.demand).round() as u32,
            is_lost: share_of_best < SHARE_OF_BEST_MIN
                || share_of_peak < SHARE_OF_PEAK_MIN
                || alternatives.iter().any(is_quicker),
            load: self,
            defaults,
            alternatives,
            share_of_best,
            share_of_peak,
        })
    }
}

impl From<Run> for Served {
    fn from(run: Run) -> Self {
        Self {
            policy: run.policy,
            rps: run.throughput_rps,
            ttft_p90_ms: run.ttft_ms.p90,
        }
    }
}
