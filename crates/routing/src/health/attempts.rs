//! Tracks a request's attempts, and decides whether to retry on another engine.

use cairn_index::WorkerId;

use crate::{Failure, Micros, Plan, RequestFacts, RetryBudget};

/// Maximum number of attempts of one request that cause work at an engine.
const MAX_ATTEMPTS: u32 = 2;
/// Maximum number of retries after attempts that caused no work. Each excludes an engine.
const FREE_RETRIES_MAX: u32 = 64;
/// Maximum number of free retries after overloaded or stalled engines. In a large pool, every engine may be in that
/// state.
const MOVES_MAX: u32 = 4;
/// Longest time for which a retry waits for the checks of the engines that the request failed on.
const CHECK_WAIT: Micros = Micros::from_ms(2_000);

/// Whether a request gets another attempt.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Retry {
    /// Yes. The failed attempt caused no work, so the budget isn't charged.
    Free,
    /// Yes, from the budget.
    FromBudget,
    /// No: the budget is used up.
    NoBudget,
    /// No: the request has had all its attempts.
    LimitReached,
    /// No: no worker is left for it.
    NoWorker,
    /// Undecided until the checks show whether the engines of the failed attempts are alive.
    Later,
}

impl Retry {
    /// Whether the request gets another attempt now.
    #[must_use]
    pub fn is_granted(self) -> bool {
        matches!(self, Self::Free | Self::FromBudget)
    }
}

/// The best worker that is left for a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Spare {
    /// A worker that is used only if no other is left.
    LastResort,
    /// A worker without known problems.
    Eligible,
}

/// The failed attempts of one request.
#[derive(Clone, Debug, Default)]
pub struct Attempts {
    /// Workers that don't get the request again.
    pub excluded: Vec<WorkerId>,
    /// The latest failure, until the retry is decided.
    pub(crate) failed: Option<(WorkerId, Failure)>,
    /// The workers of that attempt, until routing has looked for a failed transfer.
    pub(crate) plan: Option<Plan>,
    /// The pair whose transfer has failed. The further attempts aren't split.
    pub(crate) failed_pair: Option<(WorkerId, WorkerId)>,
    /// Whether the latest failure was a failed transfer.
    pub(crate) follows_transfer: bool,
    with_work: u32,
    without_work: u32,
    moves: u32,
    waits_since: Option<Micros>,
}

impl Attempts {
    /// Notes that an attempt has failed at a worker, and excludes that worker.
    pub fn record(&mut self, worker: WorkerId, failure: Failure) {
        self.excluded.push(worker);
        self.failed = Some((worker, failure));
    }

    /// Notes the workers of the attempt that has failed, so that a failed KV transfer isn't repeated.
    pub fn record_plan(&mut self, plan: Plan) {
        self.plan = Some(plan);
    }

    /// The workers that must not get the next attempt.
    pub(crate) fn excluded_of(&self, request: &RequestFacts<'_>) -> Vec<WorkerId> {
        [request.excluded, &self.excluded].concat()
    }

    /// Whether the request may leave an overloaded or stalled engine for `spare` at no cost. Such an engine gets no further
    /// requests for a while, so these retries can't multiply the load.
    #[must_use]
    pub(crate) fn may_move(&self, spare: Spare) -> bool {
        spare == Spare::Eligible && self.moves < MOVES_MAX && self.without_work < FREE_RETRIES_MAX
    }

    /// Whether the decision about the current retry may wait any longer.
    pub(crate) fn may_wait(&mut self, now: Micros) -> bool {
        now.since(*self.waits_since.get_or_insert(now)) < CHECK_WAIT
    }

    /// Counts a failure and decides about a retry.
    pub(crate) fn retry(&mut self, now: Micros, failure: Failure, spare: Spare, budget: &mut RetryBudget) -> Retry {
        self.waits_since = None;
        // One client can cause any number of such failures. The requests of a dead engine must still find a budget.
        let may_be_own_fault = matches!(failure, Failure::Errored | Failure::Empty);
        let follows_transfer = std::mem::take(&mut self.follows_transfer);
        let is_free = match failure {
            // A request has at most one failed transfer, and a broken path would use up the budget.
            Failure::Errored if follows_transfer => true,
            Failure::Unreachable | Failure::NotFound | Failure::TooLong | Failure::Paused => true,
            Failure::Overloaded { .. } | Failure::Stalled if self.may_move(spare) => {
                self.moves += 1;
                true
            }
            Failure::Overloaded { .. } | Failure::Stalled | Failure::Broken | Failure::Errored | Failure::Empty => {
                false
            }
        };
        self.without_work += u32::from(is_free);
        self.with_work += u32::from(!is_free);
        if self.with_work >= MAX_ATTEMPTS || self.without_work > FREE_RETRIES_MAX {
            Retry::LimitReached
        } else if is_free {
            Retry::Free
        } else if budget.try_retry(now, may_be_own_fault) {
            Retry::FromBudget
        } else {
            Retry::NoBudget
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_attempts_that_caused_work_count_towards_the_limit_and_the_budget() {
        let mut attempts = Attempts::default();
        let mut budget = RetryBudget::default();
        let mut retry = |failure| attempts.retry(Micros(0), failure, Spare::LastResort, &mut budget);
        assert!((0..FREE_RETRIES_MAX).all(|_| retry(Failure::Unreachable) == Retry::Free));
        assert_eq!(retry(Failure::Broken), Retry::FromBudget);
        assert_eq!(retry(Failure::Overloaded { after: None }), Retry::LimitReached);

        while budget.try_retry(Micros(0), false) {}
        let mut first = |failure| Attempts::default().retry(Micros(0), failure, Spare::Eligible, &mut budget);
        assert_eq!(first(Failure::Overloaded { after: None }), Retry::Free);
        assert_eq!(first(Failure::Stalled), Retry::Free);
        assert_eq!(first(Failure::Broken), Retry::NoBudget);
        assert_eq!(first(Failure::NotFound), Retry::Free);
    }
}
