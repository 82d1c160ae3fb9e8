//! The attempts of one request: what an engine's answer means, and whether another engine gets the request.

use cairn_index::WorkerId;

use crate::{Ending, Micros, RetryBudget};

/// Maximum number of attempts of one request that cause work at an engine.
const MAX_ATTEMPTS: u32 = 2;
/// Maximum number of retries after attempts that caused no work. Each excludes an engine.
const FREE_RETRIES_MAX: u32 = 64;
/// Maximum number of those retries after overloaded or stalled engines. In a large pool, all may be like that.
const MOVES_MAX: u32 = 4;

/// Why an attempt gave no output, although another engine might.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Failure {
    /// The engine accepted no connection.
    Unreachable,
    /// The engine failed before the first byte of its response.
    Broken,
    /// The engine is overloaded.
    Overloaded {
        /// The time from its `Retry-After` header.
        after: Option<Micros>,
    },
    /// The engine restarted with another model, or another one has the stored response that the request names.
    NotFound,
    /// The engine rejects the request, and another one accepts longer prompts.
    TooLong,
    /// The engine makes no progress.
    Stalled,
}

impl Failure {
    /// The failure that an HTTP status stands for; `None` if the client gets the response.
    #[must_use]
    pub fn of_status(status: u16, retry_after: Option<Micros>) -> Option<Self> {
        match status {
            404 => Some(Self::NotFound),
            429 | 503 => Some(Self::Overloaded { after: retry_after }),
            _ => None,
        }
    }

    /// How the attempt counts for its worker.
    #[must_use]
    pub fn ending(self) -> Ending {
        match self {
            Self::Unreachable | Self::Broken => Ending::Fault,
            // The worker is avoided until it shows progress, and no longer.
            Self::Stalled => Ending::Cancelled,
            Self::Overloaded { after } => Ending::PushedBack { after },
            Self::NotFound | Self::TooLong => Ending::Refused,
        }
    }

    /// Its name in metrics, traces and logs.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Unreachable => "connect",
            Self::Broken => "cut",
            Self::Overloaded { .. } => "back_pressure",
            Self::NotFound => "not_found",
            Self::TooLong => "too_long",
            Self::Stalled => "stalled",
        }
    }
}

/// How the body of a response ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BodyEnd {
    /// The engine sent all of it.
    Complete,
    /// The client disconnected.
    ClientGone,
    /// The engine stopped early.
    Broken,
}

impl BodyEnd {
    /// How a response with this end and this HTTP status counts for its worker.
    #[must_use]
    pub fn ending(self, status: u16, cached_tokens: Option<u32>) -> Ending {
        match (self, status, Failure::of_status(status, None)) {
            (Self::ClientGone, ..) => Ending::Cancelled,
            (Self::Complete, _, Some(failure)) => failure.ending(),
            (Self::Complete, 200..300, None) => Ending::Done { cached_tokens },
            (Self::Complete, 400..500, None) => Ending::Refused,
            (Self::Complete | Self::Broken, ..) => Ending::Fault,
        }
    }

    /// Its name in metrics, traces and logs.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Complete => "done",
            Self::ClientGone => "client_gone",
            Self::Broken => "upstream_cut",
        }
    }
}

/// Whether a request gets another attempt.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Retry {
    /// Yes. The failed attempt caused no work, so the budget stays as it is.
    Free,
    /// Yes, from the budget.
    FromBudget,
    /// No: the budget is used up.
    NoBudget,
    /// No: the request has had all its attempts.
    LimitReached,
}

impl Retry {
    /// Whether the answer is yes.
    #[must_use]
    pub fn is_granted(self) -> bool {
        matches!(self, Self::Free | Self::FromBudget)
    }
}

/// The best worker that is left for a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Spare {
    /// One that is only used if there is no other.
    LastResort,
    /// One against which nothing is known.
    Eligible,
}

/// The failed attempts of one request.
#[derive(Clone, Debug, Default)]
pub struct Attempts {
    /// Workers that don't get the request again.
    pub excluded: Vec<WorkerId>,
    with_work: u32,
    without_work: u32,
    moves: u32,
}

impl Attempts {
    /// Whether the request may leave an overloaded or stalled engine for `spare` at no cost. Such an engine gets no further
    /// requests for a while, so these retries can't multiply the load.
    #[must_use]
    pub fn may_move(&self, spare: Spare) -> bool {
        spare == Spare::Eligible && self.moves < MOVES_MAX && self.without_work < FREE_RETRIES_MAX
    }

    /// Counts a failure and decides about a retry. Call it only if the request can be sent again.
    pub fn retry(&mut self, now: Micros, failure: Failure, spare: Spare, budget: &mut RetryBudget) -> Retry {
        let is_free = match failure {
            Failure::Unreachable | Failure::NotFound | Failure::TooLong => true,
            Failure::Overloaded { .. } | Failure::Stalled if self.may_move(spare) => {
                self.moves += 1;
                true
            }
            Failure::Overloaded { .. } | Failure::Stalled | Failure::Broken => false,
        };
        self.without_work += u32::from(is_free);
        self.with_work += u32::from(!is_free);
        if self.with_work >= MAX_ATTEMPTS || self.without_work > FREE_RETRIES_MAX {
            Retry::LimitReached
        } else if is_free {
            Retry::Free
        } else if budget.try_retry(now) {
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
        let (mut attempts, mut budget) = (Attempts::default(), RetryBudget::default());
        let mut retry = |failure| attempts.retry(Micros(0), failure, Spare::LastResort, &mut budget);
        assert!((0..FREE_RETRIES_MAX).all(|_| retry(Failure::Unreachable) == Retry::Free));
        assert_eq!(retry(Failure::Broken), Retry::FromBudget);
        assert_eq!(retry(Failure::Overloaded { after: None }), Retry::LimitReached);

        while budget.try_retry(Micros(0)) {}
        let mut first = |failure| Attempts::default().retry(Micros(0), failure, Spare::Eligible, &mut budget);
        assert_eq!(first(Failure::Overloaded { after: None }), Retry::Free);
        assert_eq!(first(Failure::Stalled), Retry::Free);
        assert_eq!(first(Failure::Broken), Retry::NoBudget);
        assert_eq!(first(Failure::NotFound), Retry::Free);
    }
}
