//! Accumulates a worker's work for all routers. The difference of two readings explains the elapsed time.

use super::stall_clock::StallClock;
use crate::Micros;
use crate::average::DecayingSum;

/// The sums of one worker at one time.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub(crate) struct Reading {
    pub(crate) at: Micros,
    /// Prefills that have ended. Other routers' prefills count as tokens at zero context.
    prefill_tokens: f64,
    prefill_pairs: f64,
    /// The reading of the [`StallClock`].
    stalled_us: f64,
    /// Integrals over time of the decoding sequences and of their context tokens.
    sequence_us: f64,
    context_us: f64,
    /// Sums over all ranks of a DP group. The sums above then describe the busiest rank at each moment.
    expert_tokens: f64,
    expert_sequence_us: f64,
    /// The integral of this rank's decoding sequences alone.
    own_sequence_us: f64,
    /// How often the engine had work that the sums lack.
    unseen: u32,
    /// How often requests waited there for something other than prefills.
    held_up: u32,
}

/// A worker's work between two readings.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub(crate) struct Span {
    pub(crate) took: Micros,
    pub(crate) prefill_tokens: f64,
    pub(crate) prefill_pairs: f64,
    /// Mean number of decoding sequences, and of all their context tokens.
    pub(crate) sequences: f64,
    pub(crate) context: f64,
    /// The prefill tokens and the mean sequences of all ranks of its group; 0 outside groups.
    pub(crate) expert_tokens: f64,
    pub(crate) expert_sequences: f64,
    /// The worker's own mean sequences.
    pub(crate) own_sequences: f64,
    /// Whether the worker also had other work: requests that bypass the routers, or that were preempted.
    pub(crate) had_unseen_work: bool,
    /// Whether requests waited for a slot or for memory.
    pub(crate) was_held_up: bool,
}

/// Prefills that were done.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Prefilled {
    pub(crate) tokens: f64,
    pub(crate) pairs: f64,
    pub(crate) work: f64,
    pub(crate) expert_tokens: f64,
}

impl Reading {
    /// Combines a rank's reading with the `group` reading. Waits for capacity stay per rank.
    pub(crate) fn in_group(self, group: Self) -> Self {
        Self {
            own_sequence_us: self.own_sequence_us,
            unseen: self.unseen.wrapping_add(group.unseen),
            held_up: self.held_up,
            ..group
        }
    }

    /// The reading if `work` of the waiting prefills is done already.
    pub(crate) fn after(self, work: u64) -> Self {
        Self {
            prefill_tokens: self.prefill_tokens + work as f64,
            ..self
        }
    }

    /// The time for which prefills have stalled the responses.
    pub(crate) fn stalled_us_since(&self, earlier: &Self) -> f64 {
        (self.stalled_us - earlier.stalled_us).clamp(0.0, self.at.since(earlier.at).0 as f64)
    }

    pub(crate) fn since(&self, earlier: &Self) -> Span {
        let took = self.at.since(earlier.at);
        let mean = |sum: f64| (sum / took.0.max(1) as f64).max(0.0);
        Span {
            took,
            prefill_tokens: (self.prefill_tokens - earlier.prefill_tokens).max(0.0),
            prefill_pairs: (self.prefill_pairs - earlier.prefill_pairs).max(0.0),
            sequences: mean(self.sequence_us - earlier.sequence_us),
            context: mean(self.context_us - earlier.context_us),
            expert_tokens: (self.expert_tokens - earlier.expert_tokens).max(0.0),
            expert_sequences: mean(self.expert_sequence_us - earlier.expert_sequence_us),
            own_sequences: mean(self.own_sequence_us - earlier.own_sequence_us),
            had_unseen_work: self.unseen != earlier.unseen,
            was_held_up: self.held_up != earlier.held_up,
        }
    }
}

/// The meter of one worker, or of a group.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Meter {
    sums: Reading,
    /// Decoding sequences and their context tokens since the last change.
    batch: (f64, f64),
    /// The last time at which a response began or ended, by the reservations or by a report.
    pub(crate) batch_changed: Micros,
    expert_sequences: f64,
    /// Prefill work of other routers that is in the sums, but hasn't been done.
    others_backlog: f64,
    pub(crate) stalls: StallClock,
    /// Recent prefill work. The 8 s cover dozens of prompts, but are shorter than a shift in traffic.
    recent_work: DecayingSum<8>,
}

impl Meter {
    pub(crate) fn read(&self, now: Micros) -> Reading {
        let passed = now.since(self.sums.at).0 as f64;
        Reading {
            at: self.sums.at.max(now),
            prefill_tokens: self.sums.prefill_tokens - self.others_backlog,
            stalled_us: self.stalls.read_us(now),
            sequence_us: self.sums.sequence_us + self.batch.0 * passed,
            context_us: self.sums.context_us + self.batch.1 * passed,
            expert_sequence_us: self.sums.expert_sequence_us + self.expert_sequences * passed,
            own_sequence_us: self.sums.sequence_us + self.batch.0 * passed,
            ..self.sums
        }
    }

    /// The time of the last change.
    pub(crate) fn updated(&self) -> Micros {
        self.sums.at
    }

    /// Call after each change of the worker's load. `others_backlog` is the outstanding prefill work of other routers.
    pub(crate) fn set_load(&mut self, now: Micros, sequences: f64, context: f64, others_backlog: u64) {
        self.sums = Reading {
            prefill_tokens: self.sums.prefill_tokens,
            ..self.read(now)
        };
        if self.batch != (sequences, context) {
            self.batch_changed = self.sums.at;
        }
        (self.batch, self.others_backlog) = ((sequences, context), others_backlog as f64);
    }

    /// Call after [`Meter::set_load`] of a group, with the decoding sequences of all its ranks.
    pub(crate) fn set_expert_sequences(&mut self, sequences: f64) {
        self.expert_sequences = sequences;
    }

    /// A prefill of this router has ended, or another router has sent prefills.
    pub(crate) fn add_prefills(&mut self, tokens: u64, pairs: u64, work: u64) {
        self.add(&Prefilled {
            tokens: tokens as f64,
            pairs: pairs as f64,
            work: work as f64,
            expert_tokens: 0.0,
        });
    }

    pub(crate) fn add(&mut self, done: &Prefilled) {
        self.sums.prefill_tokens += done.tokens;
        self.sums.prefill_pairs += done.pairs;
        self.sums.expert_tokens += done.expert_tokens;
        self.recent_work.add(self.sums.at, done.work);
    }

    pub(crate) fn note(&mut self, has_unseen_work: bool, is_held_up: bool) {
        self.sums.unseen = self.sums.unseen.wrapping_add(has_unseen_work.into());
        self.sums.held_up = self.sums.held_up.wrapping_add(is_held_up.into());
    }

    /// Recent prefill work for each microsecond, in tokens at zero context.
    pub(crate) fn work_rate(&self, now: Micros) -> f64 {
        self.recent_work.rate(now)
    }
}
