//! What a survey couldn't read or had to guess. Each doubt widens the range and adds a sentence, in one place.

use crate::pool::{Period, Pool};
use crate::problems::Problems;
use crate::words::{amount, listed, percent};

/// Smaller gaps get no sentence. Such gaps arise because events and metrics aren't read at the same moment.
const NOTED_MIN: f64 = 0.03;
/// Fewer events with stored blocks say nothing about a fleet.
const STORES_MIN: u64 = 20;
/// Maximum ratio of stored to computed tokens that the range allows for when metrics are missing.
const STORED_PER_COMPUTED_MAX: f64 = 10.0;

/// The doubts about one pool.
#[derive(Default)]
pub(crate) struct Doubts {
    /// Share of the model's prefill that was computed by workers whose events were received.
    pub(crate) read: f64,
    /// Shares of that prefill by which the measured saving may be too high, and too low.
    too_high: f64,
    too_low: f64,
    /// Whether outputs count as prefill.
    counts_outputs: bool,
    /// Whether the caches were replaced too seldom to show what a tier would keep.
    pub(crate) is_short: bool,
    /// Whether only one worker was named.
    pub(crate) is_alone: bool,
    /// Whether the engines leave out events by design, so that another survey would see no more.
    pub(crate) is_lasting: bool,
    pub(crate) notes: Vec<String>,
}

impl Doubts {
    /// `pools` includes `pool`.
    pub(crate) fn of(pool: &Pool, pools: &[Pool], problems: &Problems, duration_s: f64) -> Self {
        let mut doubts = Self {
            read: 1.0,
            ..Self::default()
        };
        doubts.add_unread_traffic(pool, pools);
        doubts.add_unknown_traffic(pool, pools, problems, duration_s);
        if pool.stored_tokens() > 0.0 {
            doubts.add_uncompared_blocks(pool);
            doubts.add_inexact_counts(pool);
            doubts.add_limits(pool);
        }
        doubts
    }

    /// Widens a range that was measured. Of the traffic that wasn't read, none or all may be avoidable.
    pub(crate) fn widen(&self, low: f64, high: f64) -> (f64, f64) {
        let high = if self.counts_outputs {
            high * STORED_PER_COMPUTED_MAX
        } else {
            high
        };
        let (low, high) = ((low - self.too_high).max(0.0), (high + self.too_low).min(1.0));
        (low * self.read, high + (1.0 - high) * (1.0 - self.read))
    }

    fn note(&mut self, applies: bool, note: impl Into<String>) {
        if applies {
            self.notes.push(note.into());
        }
    }

    /// Traffic whose amount is known.
    fn add_unread_traffic(&mut self, pool: &Pool, pools: &[Pool]) {
        let unread = pool.coverage.unread_tokens;
        self.note(unread > 0, format!(
            "No KV events arrived for {} computed prompt tokens, of {}. Check that prefix caching and KV events are on there, \
             and that this host reaches their port.",
            amount(unread), listed(&pool.coverage.unread_urls)));
        let of_model = || pools.iter().filter(|other| other.model == pool.model);
        self.note(
            of_model().count() > 1,
            "Other engines of this model have another type or block size. Their prompts can't be compared with these.",
        );
        let read = |pool: &Pool| {
            // Where metrics are missing, stored tokens stand for computed tokens.
            let (computed, stored_meanwhile) = pool.computed_and_stored();
            computed + pool.stored_tokens() - stored_meanwhile
        };
        let all = of_model().map(|pool| read(pool) + pool.coverage.unread_tokens as f64);
        self.read *= read(pool) / all.sum::<f64>().max(1.0);
    }

    /// Engines that gave no metrics either. An engine that never responded may belong to any pool.
    fn add_unknown_traffic(&mut self, pool: &Pool, pools: &[Pool], problems: &Problems, duration_s: f64) {
        let (blind_s, mut places) = pool.coverage.blind(duration_s);
        let (workers, ranks) = (pool.most_workers.max(1) as f64, pool.coverage.ranks());
        let (mut unknown, mut all) = (blind_s / duration_s.max(1.0), workers);
        for (place, share) in problems.unknown(duration_s) {
            let owner = pools.iter().find(|other| other.coverage.urls.contains(place));
            if owner.is_none_or(|owner| owner.model == pool.model) {
                unknown += share * ranks;
                all += if pool.coverage.urls.contains(place) {
                    0.0
                } else {
                    share * ranks
                };
                places.insert(place);
            }
        }
        for other in pools
            .iter()
            .filter(|other| other.model == pool.model && !std::ptr::eq(*other, pool))
        {
            let (seconds, urls) = other.coverage.blind(duration_s);
            let blind = seconds / duration_s.max(1.0);
            (unknown, all) = (unknown + blind, all + blind);
            places.extend(urls);
        }
        self.read *= (1.0 - unknown / all).max(0.0);
        let names = if places.is_empty() {
            "engines that have stopped".into()
        } else {
            listed(places)
        };
        let guess = if pool.stores > 0 {
            " The range assumes that each served this model, and was as busy as the others."
        } else {
            ""
        };
        self.note(
            unknown > 0.0,
            format!("For some or all of the time, neither events nor metrics came from {names}.{guess}"),
        );
    }

    fn add_uncompared_blocks(&mut self, pool: &Pool) {
        let (counted, method) = (&pool.coverage.followed, pool.method());
        let (computed, stored) = pool.computed_and_stored();
        let all = computed + counted.generated_tokens as f64;
        // The last block of a request is partial, and has no event.
        let missing = (1.0 - (stored + counted.prompts as f64 * pool.block_tokens as f64) / all).max(0.0);
        self.is_lasting = missing > NOTED_MIN && pool.hides_states() && pool.lost_messages == 0;
        let cause = match self.is_lasting {
            true => {
                " SGLang computes a cached prefix again if it lacks the state or window there, and publishes no event for that."
            }
            false => "",
        };
        let lack = format!(
            "The KV events lack {} of the tokens that the metrics count.",
            percent(missing)
        );
        self.note(missing > NOTED_MIN, lack + cause);
        let lost = pool.lost_messages as f64 / (pool.lost_messages as f64 + pool.messages as f64);
        self.note(
            lost > 0.0,
            format!(
                "{} messages with KV events were lost or can't be read.",
                pool.lost_messages
            ),
        );
        let without_key = 1.0 - method.known as f64 / pool.stored_tokens();
        let doubtful = Period::sum(&method.periods).doubtful as f64 / pool.stored_tokens() * stored / computed;
        self.note(pool.hashes_differ(), format!(
            "The engines' block hashes differ, so blocks were compared by their tokens. {} of the blocks couldn't be compared, and {} \
             may be false matches. Give all engines one version, hash algorithm and PYTHONHASHSEED for an exact result.",
            percent(without_key), percent(doubtful.min(1.0))));
        // A block without an event also hides that its next copy was avoidable. A lost eviction leaves a copy that is gone.
        self.too_low += without_key + missing.max(lost) + lost;
        self.too_high += doubtful + lost;
    }

    fn add_inexact_counts(&mut self, pool: &Pool) {
        let (counted, (computed, stored)) = (&pool.coverage.followed, pool.computed_and_stored());
        self.counts_outputs = !pool.has_metrics();
        self.note(self.counts_outputs,
            "The engines' metrics count no prompts, so outputs count as computed too and the share is too low. SGLang needs \
             --enable-metrics, and vLLM must run without --disable-log-stats.");
        let uncounted = 1.0 - stored / pool.stored_tokens();
        self.note(
            uncounted > NOTED_MIN,
            format!(
                "No metrics were read for {} of the stored blocks, so tokens and times are too low.",
                percent(uncounted)
            ),
        );
        let loaded = (counted.loaded_tokens as f64 / computed).min(1.0);
        self.note(pool.has_tier || loaded > 0.0,
            "The engines load blocks from a tier or from other engines. These count as computed, so the savings are too high.");
        self.too_high += if pool.has_tier && loaded == 0.0 { 1.0 } else { loaded };
        self.note(
            counted.prefill_s > counted.seconds / 2.0,
            "Prompts that share a step each count its time. At this load, that makes the engine time too high.",
        );
    }

    fn add_limits(&mut self, pool: &Pool) {
        if pool.stores < STORES_MIN {
            (self.too_high, self.too_low) = (1.0, 1.0);
            self.notes
                .push("The engines served too few requests. Survey them for longer, at a busy time.".into());
        }
        let reuse = &pool.method().reuse;
        let held = (reuse.distinct() + reuse.duplicates()) * pool.block_tokens;
        self.is_short = pool.stored_tokens() < 2.0 * pool.capacity_tokens.max(held) as f64;
        self.note(self.is_short,
            "The engines stored less than twice the size of their caches. A longer survey may find more, above all for a tier.");
        self.note(
            pool.capacity_tokens == 0,
            "The size of the caches is unknown, so the blocks that were seen in them stand for it.",
        );
        self.is_alone = pool.most_workers == 1 && self.read == 1.0;
        self.note(
            self.is_alone,
            "Routing needs several workers, and only one was read. Name all engines of this model.",
        );
        self.note(pool.has_twins, "Two URLs lead to the same engine. It counts once.");
    }
}
