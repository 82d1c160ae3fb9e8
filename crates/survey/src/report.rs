//! The results of a survey. They hold only counts, and the names of models and engines.

use serde::Serialize;

use crate::pool::{Period, Pool, TIERS};

/// Parts of the time whose differences give the range.
const PARTS: usize = 6;
/// A router doesn't reach every hit, because it also balances the load.
const REACHED_MIN: f64 = 0.9;
/// Smaller shares aren't worth a change.
pub(crate) const SHARE_MIN: f64 = 0.05;

/// The results for a fleet.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct Report {
    /// Length of the survey.
    pub duration_s: f64,
    /// By model; the one with the most prefill first.
    pub pools: Vec<PoolReport>,
    /// What couldn't be read.
    pub problems: Vec<Problem>,
}

/// A reason why engines can't be read.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Problem {
    /// The cause and its remedy.
    pub problem: String,
    /// The engines, workers or Pods.
    pub places: Vec<String>,
}

/// Prefill that was avoidable.
#[derive(Clone, Copy, PartialEq, Debug, Serialize)]
pub struct Saving {
    /// Its share of the computed tokens.
    pub share: f64,
    /// The lowest likely share.
    pub low: f64,
    /// The highest likely share.
    pub high: f64,
    /// `share` as tokens.
    pub tokens: u64,
    /// `share` as time of one worker; `None` if the engines don't report the time of their prefills.
    pub engine_s: Option<f64>,
}

/// What routing and a tier would save together.
#[derive(Clone, Copy, PartialEq, Debug, Serialize)]
pub struct TierSaving {
    /// Size of the tier for the whole pool, as a multiple of its GPU caches.
    pub multiple: u64,
    /// The same in tokens.
    pub size_tokens: u64,
    /// The prefill that it avoids.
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
    /// Those that they computed. Without metrics, all tokens that they stored, which includes outputs.
    pub computed_tokens: u64,
    /// Time that this took; `None` if the engines don't report it.
    pub prefill_s: Option<f64>,
    /// Share of all workers' tokens whose blocks were seen and could be compared.
    pub understood: f64,
    /// `hashes` of the engines, or `content` if these differ between engines.
    pub compared_by: &'static str,
    /// One in so many blocks was followed.
    pub sample: u64,
    /// What routing would save; `None` if no block was stored.
    pub routing: Option<Saving>,
    /// What routing and a tier would save, up to the first size that holds all blocks of the survey.
    pub tiers: Vec<TierSaving>,
    /// Limits of these results.
    pub notes: Vec<String>,
}

impl PoolReport {
    pub(crate) fn of(pool: &Pool, duration_s: f64) -> Self {
        let (method, compared_by) = match pool.hashes_differ() {
            true => (&pool.by_content, "content"),
            false => (&pool.by_hash, "hashes"),
        };
        let (counted, stored) = (&pool.followed, Period::sum(&method.periods).stored as f64);
        let has_metrics = counted.computed_tokens > 0;
        let computed = if has_metrics {
            counted.computed_tokens as f64
        } else {
            stored
        };
        let stored_meanwhile = if has_metrics {
            pool.counted_stored as f64
        } else {
            stored
        };
        // Prompts that share a step each count its time.
        let prefill_s = Some(counted.prefill_s.min(counted.seconds)).filter(|time| *time > 0.0);
        // In the first third, most blocks that come again are from before the survey.
        let start = ((duration_s / 3.0 / pool.period_s) as usize).min(method.periods.len());
        let settled = Some(&method.periods[start..]).filter(|periods| Period::sum(periods).stored > 0);
        let periods = settled.unwrap_or(&method.periods);
        let known = method.known as f64 / stored.max(1.0);
        let saving = |avoidable: &dyn Fn(&Period) -> [u64; 3]| {
            // Stored blocks include those of outputs, which aren't prefill.
            let [low, share, high] =
                shares(periods, avoidable).map(|share| (share * stored_meanwhile / computed).clamp(0.0, 1.0));
            Saving {
                share,
                low: low * REACHED_MIN,
                high: (high + 1.0 - known).min(1.0),
                tokens: (share * computed) as u64,
                engine_s: prefill_s.map(|time| share * time),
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
        let followed = computed / (computed + pool.unseen_tokens as f64);
        Self {
            model: pool.model.clone(),
            engine: pool.engine,
            workers: pool.most_workers,
            capacity_tokens,
            prompt_tokens: has_metrics.then_some(counted.prompt_tokens),
            computed_tokens: computed as u64,
            prefill_s,
            understood: if stored > 0.0 {
                followed * in_events * known
            } else {
                0.0
            },
            compared_by,
            sample: reuse.weight(),
            routing: (stored > 0.0).then(|| saving(&|period| period.by_routing)),
            tiers,
            notes: notes(pool, stored, has_metrics),
        }
    }
}

/// The lowest, expected and highest share of the stored tokens. The outer ones include two standard errors between parts of the time.
fn shares(periods: &[Period], avoidable: &dyn Fn(&Period) -> [u64; 3]) -> [f64; 3] {
    let all = Period::sum(periods);
    let [low, share, high] = avoidable(&all).map(|tokens| tokens as f64 / all.stored as f64);
    let parts = periods.chunks(periods.len().div_ceil(PARTS)).map(Period::sum);
    let squares = parts.map(|part| (avoidable(&part)[1] as f64 - share * part.stored as f64).powi(2));
    let error = 2.0 * (squares.sum::<f64>() * PARTS as f64 / (PARTS - 1) as f64).sqrt() / all.stored as f64;
    [low - error, share, high + error]
}

fn notes(pool: &Pool, stored: f64, has_metrics: bool) -> Vec<String> {
    let lost = format!(
        "{} messages with KV events were lost or can't be read. The savings may be higher.",
        pool.lost_messages
    );
    let notes = [
        (
            stored > 0.0 && stored < 2.0 * pool.capacity_tokens as f64,
            "The engines stored less than twice the size of their caches. A longer survey may find more, above all for a tier.",
        ),
        (
            pool.hashes_differ(),
            "The engines' block hashes differ, so blocks were compared by their tokens and a few before them. Equal text behind \
             different beginnings or salts can then count as avoidable. One PYTHONHASHSEED for all engines makes the result exact.",
        ),
        (
            stored > 0.0 && !has_metrics,
            "The engines' metrics count no prompts, so outputs count as computed too. SGLang needs --enable-metrics.",
        ),
        (
            pool.has_tier,
            "The engines have a tier. Tokens that they load from it count as computed, so the savings are too high.",
        ),
        (pool.has_twins, "Two URLs lead to the same engine. It counts once."),
        (pool.lost_messages > 0, lost.as_str()),
    ];
    notes
        .into_iter()
        .filter(|note| note.0)
        .map(|note| note.1.to_owned())
        .collect()
}
