//! The conversations of a pool that are about to be continued, and how many of their tokens the caches can keep.
//!
//! Beyond that limit, conversations evict each other, and every turn computes its whole prompt. The limit isn't a fixed share
//! of the caches: it depends on pauses, growth, tiers and other traffic. So there is none until the caches are nearly
//! full, or busy engines compute prompts that they had cached moments ago. It falls while they do, and rises otherwise, like
//! the window of CONCUR (arXiv 2601.22705). Conversations that lose their cache wait like new ones, as in ThunderAgent
//! (arXiv 2602.13692).

use std::collections::BTreeMap;

use cairn_index::WorkerId;

use crate::cache::conversations::{Prompt, Turn};
use crate::model::speeds::pairs;
use crate::{Micros, Speeds};

/// Resolution of the times at which responses ended.
const BUCKET_US: u64 = 250_000;
/// Pauses between turns are counted in bins that grow by the factor 2^(1/2), from one bucket to 17 minutes.
const BINS: usize = 25;
/// A turn whose end was never heard of counts for this long. Its router may have died.
const OPEN_MAX_US: u64 = 600_000_000;
/// The longest pauses, up to this share of all, don't count as "about to be continued".
const RARE_PAUSES: f64 = 0.025;
/// Shortest time between two changes of the limit.
const PERIOD_MIN: Micros = Micros::from_ms(1_000);
/// Shares of the engines' time for computing lost prefixes: above the first there is too much of that, and below the second
/// the limit is probably too low.
const LOST_HIGH: f64 = 0.12;
const LOST_LOW: f64 = 0.05;
/// Share of the engines' time for prefills from which losses cost throughput.
const BUSY: f64 = 0.7;
/// Factors on the limit: at first, after too many losses, and without losses.
const FIRST: f64 = 0.72;
const DECREASE: f64 = 0.97;
const INCREASE: f64 = 1.02;
/// From this share of the GPU caches, the limit rises by at most so much in a second. Conversations grow after they begin.
const CAUTIOUS_FROM: f64 = 0.75;
const CAUTIOUS_INCREASE: f64 = 0.0015;
/// From this share of the GPU caches, losses are near. Without a tier, a limit then begins if prefills take [`ACTIVE`] of the
/// engines' time.
const NEARLY_FULL: f64 = 0.85;
const ACTIVE: f64 = 0.3;
/// The limit ends if prefills take less than this share of the engines' time, with the caches and without them.
const IDLE: f64 = 0.2;
/// A limit only begins if tokens are repeated so many times. With less reuse, losses can't make the fleet collapse. If pauses
/// are long, so are the waits for the limit, and it has to save more.
const REPEATS_MIN: f64 = 2.0;
const REPEATS_MIN_LONG_PAUSES: f64 = 10.0;
/// The recent share of repeated tokens is taken over this part of the set, so that a few requests can't decide it.
const RECENT_DIVISOR: f64 = 8.0;
/// Cost of new tokens on a worker whose cache is full of conversations, in percent of their prefill time. From 1,500 to
/// 4,000, throughput hardly differs.
const EVICTION_PERCENT: f64 = 3_000.0;
/// A request that has waited for this long is overdue. The oldest then goes first, whatever its class and whatever it evicts.
pub(crate) const PATIENCE: Micros = Micros::from_ms(30_000);
/// Overdue requests take at most this part of the engines' time, so that they can't bring the collapse back.
pub(crate) const OVERDUE_DIVISOR: u64 = 24;
/// The limit ends after so many periods in which nothing waited for it.
const CALM_PERIODS: u32 = 30;

/// The workers that a pool has for prompts.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Supply {
    pub(crate) workers: u32,
    /// Tokens that fit into their GPU caches; 0 if that is unknown.
    pub(crate) capacity_tokens: u64,
    pub(crate) speeds: Speeds,
}

/// What the turns of one period add up to.
#[derive(Clone, Copy, Debug, Default)]
struct Period {
    began: Micros,
    prefill_us: u64,
    lost_us: u64,
    /// Prefill tokens and their pairs if no conversation had its cache.
    cold_tokens: u64,
    cold_pairs: u64,
    turns: u64,
    waited_us: u64,
}

/// The working set of one pool.
#[derive(Debug, Default)]
pub(crate) struct WorkingSet {
    /// Own tokens of running turns by the bucket of their start, and of ended ones by the bucket of their end.
    open: BTreeMap<(u64, WorkerId), u64>,
    idle: BTreeMap<(u64, WorkerId), u64>,
    /// The sum of both, and its parts.
    tokens: u64,
    by_worker: BTreeMap<WorkerId, u64>,
    /// Decaying sums of own tokens: of continued prompts by their pause, and of prompts that have left `idle`.
    pauses: [f64; BINS],
    lapsed: f64,
    /// Pause up to which a conversation is more likely continued than not; 0 if most prompts never are.
    horizon: Micros,
    /// Pause within which nearly all turns come that do come.
    usual_pause: Micros,
    mean_tokens: f64,
    /// Quickly decaying sums of own tokens: of turns that ended, and those that later turns repeated. A burst of new
    /// conversations changes neither.
    ended: f64,
    repeated: f64,
    limit: Option<f64>,
    period: Period,
    /// Shares of the engines' time in the last periods: all prefills, and those of lost prefixes.
    busy: f64,
    lost: f64,
    /// The same if no conversation had its cache.
    cold: f64,
    calm_periods: u32,
    /// Whether conversations are repeated so often that their loss matters, and no tier would keep them.
    fears_evictions: bool,
    /// Whether blocks were ever loaded from outside of the GPUs, so that the set may be larger than their caches.
    has_tier: bool,
    /// The latest overdue turn of any router: its start, its wait and its prefill.
    overdue: (Micros, Micros, u64),
}

fn bin_end(bin: usize) -> Micros {
    let even = BUCKET_US << (bin / 2);
    Micros(if bin.is_multiple_of(2) {
        even
    } else {
        even * 1_414 / 1_000
    })
}

fn subtract(sums: &mut BTreeMap<WorkerId, u64>, worker: WorkerId, tokens: u64) {
    let sum = sums.entry(worker).or_default();
    *sum -= tokens;
    if *sum == 0 {
        sums.remove(&worker);
    }
}

impl WorkingSet {
    /// What new tokens on a worker cost by evicting other conversations, in percent of their prefill time. Conversations then
    /// stay where they are, and new ones go where there is room. Without a limit, this only matters in caches that are nearly full.
    pub(crate) fn eviction_percent(&self, worker: WorkerId, capacity_tokens: u64) -> u32 {
        if capacity_tokens == 0 || (self.limit.is_none() && !self.fears_evictions) {
            return 0;
        }
        let full = self.by_worker.get(&worker).copied().unwrap_or(0) as f64 / capacity_tokens as f64;
        let share = match self.limit {
            Some(_) => full.min(2.0).powi(2),
            None => full.min(1.0).powi(4) / 3.0,
        };
        (EVICTION_PERCENT * share) as u32
    }

    /// A turn starts. `replaced` are the prompts whose place it takes.
    pub(crate) fn on_start(&mut self, now: Micros, turn: &Turn, replaced: [Option<Prompt>; 2]) {
        let mut is_prompt_reply = false;
        let repeated = replaced.iter().flatten().map(|prompt| prompt.own_tokens).max();
        self.repeated += f64::from(repeated.unwrap_or(0).min(turn.own_tokens));
        for prompt in replaced.into_iter().flatten() {
            let was_counted = self.remove(&prompt);
            let pause = prompt
                .ended
                .map_or(Micros(0), |ended| now.since(turn.waited).since(ended));
            if let Some(bin) = (0..BINS).find(|bin| pause <= bin_end(*bin)) {
                self.pauses[bin] += f64::from(prompt.own_tokens);
                self.lapsed = (self.lapsed - f64::from(u32::from(!was_counted) * prompt.own_tokens)).max(0.0);
            }
            // One that waited for the limit has lost its cache on purpose.
            is_prompt_reply |= pause <= self.horizon && (self.limit.is_none() || turn.waited <= self.horizon);
            self.mean_tokens += (f64::from(turn.own_tokens) - self.mean_tokens) / 16.0;
        }
        *self.open.entry((now.0 / BUCKET_US, turn.worker)).or_default() += u64::from(turn.own_tokens);
        *self.by_worker.entry(turn.worker).or_default() += u64::from(turn.own_tokens);
        self.tokens += u64::from(turn.own_tokens);
        if turn.waited >= PATIENCE {
            self.overdue = (now, turn.waited, turn.prefill_us);
        }
        let period = &mut self.period;
        period.prefill_us = period.prefill_us.saturating_add(turn.prefill_us);
        period.lost_us = period.lost_us.saturating_add(u64::from(is_prompt_reply) * turn.lost_us);
        let cold_pairs = pairs(turn.own_tokens, turn.tokens.saturating_sub(turn.own_tokens));
        period.cold_tokens = period.cold_tokens.saturating_add(turn.own_tokens.into());
        period.cold_pairs = period.cold_pairs.saturating_add(cold_pairs);
        period.turns += 1;
        period.waited_us = period.waited_us.saturating_add(turn.waited.0);
        self.has_tier |= turn.uses_tier;
    }

    /// The response to `prompt` has ended.
    pub(crate) fn on_end(&mut self, now: Micros, prompt: &Prompt) {
        self.remove(prompt);
        let kept = 1.0 / (1.0 + RECENT_DIVISOR * f64::from(prompt.own_tokens) / self.tokens.max(1) as f64);
        (self.ended, self.repeated) = (kept * self.ended + f64::from(prompt.own_tokens), kept * self.repeated);
        *self.idle.entry((now.0 / BUCKET_US, prompt.worker)).or_default() += u64::from(prompt.own_tokens);
        *self.by_worker.entry(prompt.worker).or_default() += u64::from(prompt.own_tokens);
        self.tokens += u64::from(prompt.own_tokens);
    }

    /// Takes a prompt out. Returns whether it was still counted.
    fn remove(&mut self, prompt: &Prompt) -> bool {
        let bucket = match prompt.ended {
            Some(ended) => self.idle.get_mut(&(ended.0 / BUCKET_US, prompt.worker)),
            None => self.open.get_mut(&(prompt.started.0 / BUCKET_US, prompt.worker)),
        };
        let Some(bucket) = bucket else { return false };
        let tokens = u64::from(prompt.own_tokens).min(*bucket);
        *bucket -= tokens;
        subtract(&mut self.by_worker, prompt.worker, tokens);
        self.tokens -= tokens;
        true
    }

    /// Whether a request that has `waited` needs to be forced through. It doesn't while others with such waits get their turns.
    pub(crate) fn neglects(&self, now: Micros, waited: Micros, workers: u32) -> bool {
        let (started, their_wait, prefill_us) = self.overdue;
        let pause = Micros(prefill_us.saturating_mul(OVERDUE_DIVISOR) / u64::from(workers.max(1)));
        waited >= PATIENCE && (now >= started.plus(pause) || waited.0 / 3 > their_wait.0 / 2)
    }

    /// Whether [`WorkingSet::update`] is due.
    pub(crate) fn is_due(&self, now: Micros) -> bool {
        now.since(self.period.began) >= PERIOD_MIN.max(Micros(self.horizon.0 / 4))
    }

    /// Forgets conversations that have paused for too long.
    pub(crate) fn expire(&mut self, now: Micros) {
        let kept = self.usual_pause.max(PERIOD_MIN).0;
        for (buckets, age, lapses) in [(&mut self.idle, kept, 1.0), (&mut self.open, OPEN_MAX_US, 0.0)] {
            while let Some(oldest) = buckets
                .first_entry()
                .filter(|oldest| (oldest.key().0 + 1) * BUCKET_US + age < now.0)
            {
                let ((_, worker), tokens) = oldest.remove_entry();
                subtract(&mut self.by_worker, worker, tokens);
                self.tokens -= tokens;
                self.lapsed += lapses * tokens as f64;
            }
        }
    }

    /// Ends a period. `has_held`: requests wait for the limit.
    pub(crate) fn update(&mut self, now: Micros, supply: Supply, has_held: bool) {
        let period = std::mem::replace(
            &mut self.period,
            Period {
                began: now,
                ..Period::default()
            },
        );
        let period_us = now.since(period.began).0.max(1) as f64;
        let engine_us = period_us * f64::from(supply.workers.max(1));
        self.busy += (period.prefill_us as f64 / engine_us - self.busy) / 2.0;
        self.lost += (period.lost_us as f64 / engine_us - self.lost) / 2.0;
        let cold_work =
            period.cold_tokens as f64 + period.cold_pairs as f64 / f64::from(supply.speeds.attention_tokens);
        let cold_us = cold_work * f64::from(supply.speeds.prefill_ns_per_token) / 1e3;
        self.cold += (cold_us / engine_us - self.cold) / 2.0;
        self.learn_pauses();
        self.fears_evictions = self.horizon > Micros(0) && !self.has_tier && self.can_collapse();
        let (tokens, capacity) = (self.tokens as f64, supply.capacity_tokens as f64);
        self.calm_periods = if has_held {
            0
        } else {
            self.calm_periods.saturating_add(1)
        };
        let room = if capacity > 0.0 && !self.has_tier {
            capacity
        } else {
            f64::INFINITY
        };
        let overflows = tokens > NEARLY_FULL * room && self.busy > ACTIVE;
        let thrashes = self.lost > LOST_HIGH && self.busy > BUSY && tokens > capacity / 2.0;
        // Turns that wait long leave the set, so its size no longer says what a limit would gain.
        let is_behind = period.waited_us / period.turns.max(1) >= PERIOD_MIN.0;
        let cautious = INCREASE.min(1.0 + CAUTIOUS_INCREASE * period_us / 1e6);
        self.limit = match self.limit {
            _ if self.horizon == Micros(0) => None,
            None if (overflows || thrashes)
                && self.can_collapse()
                && (is_behind || self.gains_by(FIRST * tokens.min(room))) =>
            {
                self.calm_periods = 0;
                Some(FIRST * tokens.min(room))
            }
            None => None,
            Some(_) if self.calm_periods > CALM_PERIODS || self.cold.max(self.busy) < IDLE => None,
            // While the set is above the limit, the last decrease hasn't had its effect yet.
            Some(limit) if self.lost > LOST_HIGH && tokens <= limit => Some((limit * DECREASE).max(capacity / 4.0)),
            Some(limit) if self.lost < LOST_LOW && has_held && tokens > limit - 2.0 * self.mean_tokens => Some(
                limit
                    * if limit < CAUTIOUS_FROM * room {
                        INCREASE
                    } else {
                        cautious
                    },
            ),
            Some(limit) => Some(limit),
        };
    }

    /// Whether tokens are repeated so often that a limit is worth its waits, both lately and over many pauses.
    fn can_collapse(&self) -> bool {
        let repeats = if self.horizon < PATIENCE {
            REPEATS_MIN
        } else {
            REPEATS_MIN_LONG_PAUSES
        };
        self.repeated > repeats * (self.ended - self.repeated)
            && self.pauses.iter().sum::<f64>() > repeats * self.lapsed
    }

    /// Whether the conversations within `limit` would overload the engines if they had no cache. If not, the engines serve more
    /// by computing lost prefixes again.
    fn gains_by(&self, limit: f64) -> bool {
        let paused = self.idle.values().sum::<u64>() as f64;
        // Turns that wait for prefills add to the set, but not to the rate of turns.
        let unhindered = paused + (self.tokens as f64 - paused) * (1.0 - self.busy).max(0.0);
        self.cold * limit > unhindered
    }

    fn learn_pauses(&mut self) {
        let continued: f64 = self.pauses.iter().sum();
        let mut longer = continued;
        let bin = self.pauses.iter().position(|sum| {
            longer -= sum;
            longer <= RARE_PAUSES * continued
        });
        self.usual_pause = bin_end(bin.unwrap_or(BINS - 1));
        self.horizon = if continued > self.lapsed {
            self.usual_pause
        } else {
            Micros(0)
        };
        for sum in self.pauses.iter_mut().chain([&mut self.lapsed]) {
            *sum *= 0.97;
        }
    }

    /// Whether `tokens` more fit. Prompts that are small next to a conversation always do.
    pub(crate) fn admits(&self, tokens: u64) -> bool {
        self.limit
            .is_none_or(|limit| (self.tokens + tokens) as f64 <= limit || self.tokens == 0)
            || self.is_small(tokens)
    }

    /// Whether a conversation that has lost its cache may go on, and add `tokens`. It pauses only if the set is clearly too
    /// large, since a pause is a long wait in the middle of a conversation.
    pub(crate) fn admits_again(&self, tokens: u64) -> bool {
        self.limit
            .is_none_or(|limit| (self.tokens + tokens) as f64 <= 1.05 * limit)
    }

    pub(crate) fn is_small(&self, tokens: u64) -> bool {
        (tokens as f64) < self.mean_tokens / 16.0
    }

    pub(crate) fn is_limited(&self) -> bool {
        self.limit.is_some()
    }

    /// The tokens of the conversations that are about to be continued, with `held` further ones, and the limit for them.
    pub(crate) fn demand(&self, held: usize) -> (u64, Option<u64>) {
        let own = if self.horizon > Micros(0) { self.tokens } else { 0 };
        (
            own + (held as f64 * self.mean_tokens) as u64,
            self.limit.map(|limit| limit as u64),
        )
    }

    /// Share of the engines' time that prefills take, without those of lost prefixes.
    pub(crate) fn useful_share(&self) -> f64 {
        (self.busy - self.lost).max(0.0)
    }
}
