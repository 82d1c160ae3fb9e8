//! The results of a survey: only counts, and the names of models and engines.

mod verdict;

use serde::Serialize;

use crate::doubts::Doubts;
use crate::pool::{Period, Pool, TIERS};
use crate::problems::Problem;

/// Parts of the time whose differences give the range.
const PARTS: usize = 6;
/// A router doesn't reach every hit, because it also balances the load.
const REACHED_MIN: f64 = 0.9;

/// The results for a fleet.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct Report {
    /// Length of the survey.
    pub duration_s: f64,
    /// By model; the model with the most prefill first.
    pub pools: Vec<PoolReport>,
    /// What couldn't be read.
    pub problems: Vec<Problem>,
}

/// Prefill that was avoidable.
#[derive(Clone, Copy, PartialEq, Debug, Serialize)]
pub struct Saving {
    /// The avoidable share of the computed tokens, on the workers whose events were received.
    pub share: f64,
    /// The lowest likely share on all workers of the model, including workers that weren't read.
    pub low: f64,
    /// The highest likely share.
    pub high: f64,
    /// `share` as tokens.
    pub tokens: u64,
    /// `share` as time of one worker; `None` if the engines don't report prefill time.
    pub engine_s: Option<f64>,
    /// `engine_s` as a share of all the time of these workers.
    pub engine_share: Option<f64>,
}

/// What routing and a tier would save together.
#[derive(Clone, Copy, PartialEq, Debug, Serialize)]
pub struct TierSaving {
    /// Size of the tier for the whole pool, as a multiple of the pool's GPU caches.
    pub multiple: u64,
    /// Size of the tier in tokens.
    pub size_tokens: u64,
    /// The prefill that routing and the tier avoid.
    #[serde(flatten)]
    pub saving: Saving,
}

/// The results for the workers of one model.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct PoolReport {
    /// Name of the model.
    pub model: String,
    /// `vllm` or `sglang`.
    pub engine: &'static str,
    /// Highest number of workers.
    pub workers: usize,
    /// Size of all GPU caches.
    pub capacity_tokens: u64,
    /// Prompt tokens of the workers whose events were received; `None` without metrics.
    pub prompt_tokens: Option<u64>,
    /// Prompt tokens that these workers computed. Without metrics, all stored tokens, including outputs.
    pub computed_tokens: u64,
    /// Prefill time of the computed tokens, in seconds; `None` if not reported.
    pub prefill_s: Option<f64>,
    /// `prefill_s` as a share of all the time of these workers.
    pub prefill_share: Option<f64>,
    /// Further prompt tokens that were computed, and for which no events were received.
    pub unread_tokens: u64,
    /// Share of all workers' tokens whose blocks were seen and could be compared.
    pub understood: f64,
    /// `hashes` of the engines, or `content` if these differ between engines.
    pub compared_by: &'static str,
    /// Sampling divisor: the survey followed one in `sample` blocks.
    pub sample: u64,
    /// What routing would save; `None` if no block was stored.
    pub routing: Option<Saving>,
    /// What routing and a tier would save, up to the first size that holds all blocks of the survey.
    pub tiers: Vec<TierSaving>,
    /// The conclusion.
    pub verdict: String,
    /// What couldn't be read or had to be guessed. The ranges allow for these gaps.
    pub notes: Vec<String>,
    /// What to do now.
    pub next_step: String,
}

impl PoolReport {
    pub(crate) fn of(pool: &Pool, doubts: &Doubts, duration_s: f64) -> Self {
        let (method, counted, stored) = (pool.method(), &pool.coverage.followed, pool.stored_tokens());
        let (computed, stored_meanwhile) = pool.computed_and_stored();
        // Prompts that share a step each count the step's time.
        let prefill_s = Some(counted.prefill_s.min(counted.seconds)).filter(|time| *time > 0.0);
        let prefill_share = prefill_s.map(|time| time / counted.seconds);
        // In the first third, most blocks that come again are from before the survey.
        let start = ((duration_s / 3.0 / pool.period_s) as usize).min(method.periods.len());
        let settled = Some(&method.periods[start..]).filter(|periods| Period::sum(periods).stored > 0);
        let periods = settled.unwrap_or(&method.periods);
        let known = method.known as f64 / stored.max(1.0);
        let saving = |avoidable: &dyn Fn(&Period) -> [u64; 3]| {
            // Stored blocks include output blocks, which aren't prefill.
            let [low, share, high] =
                shares(periods, avoidable).map(|share| (share * stored_meanwhile / computed).clamp(0.0, 1.0));
            let (low, high) = doubts.widen(low * REACHED_MIN, high);
            Saving {
                share,
                low,
                high,
                tokens: (share * computed) as u64,
                engine_s: prefill_s.map(|time| share * time),
                engine_share: prefill_share.map(|of_time| share * of_time),
            }
        };
        let reuse = &method.reuse;
        let held_tokens = (reuse.distinct() + reuse.duplicates()) * pool.block_tokens;
        let capacity_tokens = pool
            .capacity_tokens
            .max(held_tokens * u64::from(pool.capacity_tokens == 0));
        let mut tiers = Vec::new();
        for (at, multiple) in TIERS.into_iter().enumerate().filter(|_| stored > 0.0) {
            let size_tokens = multiple * capacity_tokens;
            tiers.push(TierSaving {
                multiple,
                size_tokens,
                saving: saving(&|period| [period.by_tier[at]; 3]),
            });
            if size_tokens >= reuse.seen() * pool.block_tokens {
                break;
            }
        }
        let in_events = (stored_meanwhile / (computed + counted.generated_tokens as f64)).min(1.0);
        let mut report = Self {
            model: pool.model.clone(),
            engine: pool.engine,
            workers: pool.most_workers,
            capacity_tokens,
            prompt_tokens: pool.has_metrics().then_some(counted.prompt_tokens),
            computed_tokens: computed as u64,
            prefill_s,
            prefill_share,
            unread_tokens: pool.coverage.unread_tokens,
            understood: if stored > 0.0 {
                doubts.read * in_events * known
            } else {
                0.0
            },
            compared_by: if pool.hashes_differ() { "content" } else { "hashes" },
            sample: reuse.weight(),
            routing: (stored > 0.0).then(|| saving(&|period| period.by_routing)),
            tiers,
            verdict: String::new(),
            notes: doubts.notes.clone(),
            next_step: String::new(),
        };
        (report.verdict, report.next_step) = verdict::conclude(&report, doubts, pool.coverage.has_counters);
        report
    }
}

/// The lowest, expected and highest share of the stored tokens. The bounds include two standard errors between parts of
/// the time.
fn shares(periods: &[Period], avoidable: &dyn Fn(&Period) -> [u64; 3]) -> [f64; 3] {
    let all = Period::sum(periods);
    let [low, share, high] = avoidable(&all).map(|tokens| tokens as f64 / all.stored as f64);
    let parts = periods.chunks(periods.len().div_ceil(PARTS)).map(Period::sum);
    let squares = parts.map(|part| (avoidable(&part)[1] as f64 - share * part.stored as f64).powi(2));
    let error = 2.0 * (squares.sum::<f64>() * PARTS as f64 / (PARTS - 1) as f64).sqrt() / all.stored as f64;
    [low - error, share, high + error]
}
