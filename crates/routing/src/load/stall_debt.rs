//! The time without prefills that [jobs](crate::Claim::is_background) owe the responses of higher classes that have no TPOT SLO (ADR 26).
//!
//! The debt is a token bucket. Each second of a job's prefills adds a second, and each second without any prefill pays one back. So the
//! jobs get half of the time that other prefills leave, and their prefills about double the TPOT of the higher classes.

use super::meter::Reading;
use super::stall::DecodeStall;
use crate::claim::{OVERDUE_PARTS, PATIENCE};
use crate::units::PrefillSize;
use crate::{Micros, Speeds};

/// A job that has left time unused may compute this much longer. Otherwise, even the requests of a light job would often wait.
const CREDIT_US: f64 = 300_000.0;
/// A prompt that waits for a slot or for memory stalls nobody meanwhile. It counts with at most this multiple of its estimated time.
const HELD_UP_FACTOR: f64 = 4.0;
/// The same for the prompts of other classes. If they always waited for memory, no debt would ever be paid. An error of the estimate matters
/// less here, because the job's own prefills still count.
const OTHERS_HELD_UP_FACTOR: f64 = 1.25;

/// Up to this debt, a prompt may join the prefills of other ranks if it ends before them. Such prompts prolong the stall if several routers
/// choose the same rank, so more could follow without end.
const HIDING_DEBT_MAX_US: f64 = 2_000_000.0;

/// The pause of the jobs on one worker or DP group.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Pause {
    owed_us: f64,
    /// Whether most waiting tokens are of other classes. Their prefills may leave no time to pay a debt, and yet leave ranks idle.
    is_outweighed: bool,
    /// Whether overdue requests wait too, because they have had their share of the time.
    pub(crate) binds_overdue: bool,
}

impl Pause {
    /// Whether a prompt has to wait. Next to the prefills of other ranks, it stalls a DP group for less time than later by itself.
    pub(crate) fn binds(&self, stall: &DecodeStall, work: u64, tokens: u64) -> bool {
        let may_join = self.owed_us <= HIDING_DEBT_MAX_US || self.is_outweighed;
        self.owed_us > 0.0 && !(may_join && stall.is_hidden(work.max(1), tokens))
    }
}

/// The debt of all jobs on one worker or DP group.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct StallDebt {
    /// The class of the latest prompt.
    class: i32,
    /// The meter when that prompt was sent, and the debt at that time.
    from: Reading,
    owed_us: f64,
    /// The prompt tokens of jobs that were waiting from that time on.
    tokens: f64,
    /// The time from which an overdue request may break the pause. The queue's share for such requests is one of all ranks' time. That
    /// would let single prompts stall a DP group without end, while the debt for them keeps the other ranks idle.
    next_overdue: Micros,
}

/// The prefills of a worker or DP group at one moment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PrefillProgress<'a> {
    pub(crate) reading: Reading,
    /// The prompt tokens that the reading doesn't have yet.
    pub(crate) waiting_tokens: u64,
    pub(crate) speeds: &'a Speeds,
    pub(crate) stall: DecodeStall,
}

/// A prompt that the router sends to a worker.
pub(crate) struct ChargedPrompt {
    pub(crate) class: i32,
    pub(crate) is_job: bool,
    pub(crate) size: PrefillSize,
    /// Whether the router won't see the end of the prefill.
    pub(crate) is_hidden: bool,
    pub(crate) is_overdue: bool,
    /// The routers that have jobs. A router doesn't know the classes of the others' prefills, and assumes that each sends as much.
    pub(crate) routers: u64,
}

impl StallDebt {
    pub(crate) fn pause(&self, progress: &PrefillProgress<'_>) -> Pause {
        let debt = self.at(progress);
        Pause {
            owed_us: debt.owed_us,
            is_outweighed: 2.0 * debt.tokens < progress.waiting_tokens as f64,
            binds_overdue: progress.reading.at < self.next_overdue,
        }
    }

    /// Adds a job's prompt that is about to be sent. Its time counts while the worker computes it, so the ranks of a group can begin
    /// together. `highest` is the highest class with a response that has no TPOT SLO.
    pub(crate) fn add(&mut self, progress: &PrefillProgress<'_>, prompt: &ChargedPrompt, highest: Option<i32>) {
        let stalls_higher_class = highest > Some(prompt.class);
        if !stalls_higher_class && highest > Some(self.class) {
            // A job of a higher class cancels no debt that a lower one owes its responses.
            return;
        }
        *self = self.at(progress);
        self.class = prompt.class;
        self.tokens += (prompt.size.tokens.0 * prompt.routers) as f64;
        if !stalls_higher_class {
            // The waiting prompts still count, because a response may begin behind them.
            self.owed_us = self.owed_us.min(0.0);
        }

        let now = progress.reading.at;
        if self.owed_us <= 0.0 {
            // Pauses end by themselves, and the oldest request then goes first.
            self.next_overdue = now.plus(PATIENCE);
        } else if prompt.is_overdue && now >= self.next_overdue {
            let stall_us = progress.stall.us(prompt.size.work.0, prompt.size.tokens.0);
            self.next_overdue = now.plus(Micros(stall_us.saturating_mul(prompt.routers * OVERDUE_PARTS)));
        }
    }

    /// The debt at a later moment. The classes share the stall in proportion to their tokens.
    fn at(&self, progress: &PrefillProgress<'_>) -> Self {
        let span = progress.reading.since(&self.from);
        let waiting_tokens = progress.waiting_tokens as f64;
        let all_tokens = span.prefill_tokens.max(span.expert_tokens) + waiting_tokens;
        let share = (self.tokens / all_tokens.max(1.0)).min(1.0);

        let stalled_us = progress.reading.stalled_us_since(&self.from);
        let mut own_us = share * stalled_us;
        let mut free_us = span.took.0 as f64 - stalled_us;
        if span.was_held_up {
            let token_us = f64::from(progress.speeds.prefill_ns_per_token) * 1e-3;
            own_us = own_us.min(HELD_UP_FACTOR * self.tokens * token_us);

            let done_work =
                span.prefill_tokens + span.prefill_pairs / f64::from(progress.speeds.attention_tokens.max(1));
            let experts_us = span.expert_tokens * f64::from(progress.speeds.expert_ns_per_token) * 1e-3;
            let computing_us = OTHERS_HELD_UP_FACTOR * (done_work * token_us + experts_us);
            free_us += (1.0 - share) * (stalled_us - computing_us).max(0.0);
        }

        let mut owed_us = (self.owed_us + own_us - free_us).max(-CREDIT_US);
        if share < 0.5 {
            // Throughout another class's peak, a debt would grow that stops the job for minutes afterwards.
            owed_us = owed_us.min(self.owed_us.max(HIDING_DEBT_MAX_US));
        }
        Self {
            from: progress.reading,
            owed_us,
            tokens: share * waiting_tokens,
            ..*self
        }
    }
}
