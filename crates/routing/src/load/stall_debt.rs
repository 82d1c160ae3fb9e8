//! The time without prefills that a priority class owes the responses of higher classes that have no TPOT SLO (ADR 26).
//!
//! The debt is a token bucket. Each second of the class's prefills adds a second, and each second without any prefill pays one back. So the
//! class gets half of the time that other prefills leave, and its prefills about double the TPOT of the higher classes. A class whose
//! TTFT SLO is at stake gets more.

use super::meter::Reading;
use crate::claim::{OVERDUE_PARTS, PATIENCE};
use crate::units::PrefillSize;
use crate::{Micros, Speeds};

/// A class that has left time unused may compute this much longer. Otherwise, even the requests of a light class would often wait.
const CREDIT_US: f64 = 300_000.0;
/// A prompt that waits for a slot or for memory stalls nobody meanwhile. It counts with at most this multiple of its estimated time.
const HELD_UP_FACTOR: f64 = 4.0;
/// The same for the prompts of other classes. If they always waited for memory, no debt would ever be paid. An error of the estimate matters
/// less here, because the class's own prefills still count.
const OTHERS_HELD_UP_FACTOR: f64 = 1.25;
/// A prompt is urgent if its first token takes this share of its TTFT SLO. The rest of the SLO is for a further pause and a burst.
const URGENT_FROM: f64 = 0.3;
/// Urgent prompts count with this share of their time. So their class gets at most four fifths of the time that other prefills leave.
const URGENT_PRICE: f64 = 0.25;

/// Up to this debt, a prompt may join the prefills of other ranks. Each such prompt prolongs the stall, so more could follow without end.
const JOINING_DEBT_MAX_US: f64 = 1_000_000.0;
/// Up to this debt, a prompt may do so if it ends before them. Such prompts prolong the stall too, if several routers choose the same rank.
const HIDING_DEBT_MAX_US: f64 = 2_000_000.0;

/// Which prefills of a class have to wait for its debt.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Paused {
    #[default]
    None,
    /// All but those that can begin next to the prefills of other ranks of a DP group.
    NewStalls,
    /// All but those that end before the prefills of other ranks do.
    LongerStalls,
    All,
}

/// The pause of one class on one worker or DP group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Pause {
    pub(crate) prefills: Paused,
    /// Whether overdue requests wait too, because they have had their share of the time.
    pub(crate) binds_overdue: bool,
}

/// The debt of one class on one worker or DP group.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StallDebt {
    pub(crate) class: i32,
    /// The meter when the class sent its latest prompt, and the debt at that time.
    from: Reading,
    owed_us: f64,
    /// The prompt tokens of the class that were waiting from that time on.
    tokens: f64,
    /// Whether any of those prompts is urgent.
    is_urgent: bool,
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
}

/// A prompt that the router sends to a worker.
pub(crate) struct ChargedPrompt {
    pub(crate) class: i32,
    pub(crate) size: PrefillSize,
    /// Whether the router won't see the end of the prefill.
    pub(crate) is_hidden: bool,
    pub(crate) is_overdue: bool,
    /// The routers that send such prompts. A router doesn't know the classes of the others' prefills, and assumes that each sends as much.
    pub(crate) routers: u64,
    /// The expected TTFT with the wait in the queue, and the request's SLO for it.
    pub(crate) ttft: Micros,
    pub(crate) ttft_slo: Option<Micros>,
}

impl ChargedPrompt {
    /// Whether further pauses would put the TTFT SLO of such prompts at stake.
    fn is_urgent(&self) -> bool {
        (self.ttft_slo).is_some_and(|slo| self.ttft.0 as f64 >= URGENT_FROM * slo.0 as f64)
    }
}

impl StallDebt {
    pub(crate) fn new(class: i32, reading: Reading) -> Self {
        Self {
            class,
            from: reading,
            owed_us: -CREDIT_US,
            tokens: 0.0,
            is_urgent: false,
            next_overdue: Micros(0),
        }
    }

    pub(crate) fn pause(&self, now: Micros, progress: &PrefillProgress<'_>) -> Pause {
        let debt = self.at(progress);
        Pause {
            prefills: match debt.owed_us {
                ..=0.0 => Paused::None,
                ..=JOINING_DEBT_MAX_US => Paused::NewStalls,
                ..=HIDING_DEBT_MAX_US => Paused::LongerStalls,
                // The prefills of other classes may leave no time to pay a debt, and yet leave ranks idle.
                _ if 2.0 * debt.tokens < progress.waiting_tokens as f64 => Paused::LongerStalls,
                _ => Paused::All,
            },
            binds_overdue: now < self.next_overdue,
        }
    }

    /// Adds a prompt that is about to be sent. Its time counts while the worker computes it, so the ranks of a group can begin together.
    pub(crate) fn add(&mut self, progress: &PrefillProgress<'_>, prompt: &ChargedPrompt) {
        *self = self.at(progress);
        self.is_urgent = prompt.is_urgent() || (self.is_urgent && self.tokens > 0.0);
        self.tokens += (prompt.size.tokens.0 * prompt.routers) as f64;
    }

    /// Follows [`Self::add`]. `overdue_us` is the stall by such prompts of all routers if the prompt is overdue, and else 0.
    pub(crate) fn delay_overdue(&mut self, now: Micros, overdue_us: u64) {
        if self.owed_us <= 0.0 {
            // Pauses end by themselves, and the oldest request then goes first.
            self.next_overdue = now.plus(PATIENCE);
        } else if now >= self.next_overdue {
            self.next_overdue = now.plus(Micros(overdue_us.saturating_mul(OVERDUE_PARTS)));
        }
    }

    /// Cancels the debt for prefills that have stalled nobody. The waiting prompts still count, because a response may begin behind them.
    pub(crate) fn cancel(&mut self) {
        self.owed_us = self.owed_us.min(0.0);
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
        if self.is_urgent {
            own_us *= URGENT_PRICE;
        }

        let mut owed_us = (self.owed_us + own_us - free_us).max(-CREDIT_US);
        if share < 0.5 {
            // Throughout another class's peak, a debt would grow that stops this class for minutes afterwards.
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
