//! The attempts of one request: what an engine's answer means, and whether another engine gets the request.

use cairn_index::WorkerId;

use crate::{Ending, Micros, RetryBudget};

/// Maximum number of attempts of one request that cause work at an engine.
const MAX_ATTEMPTS: u32 = 2;
/// Maximum number of retries after attempts that caused no work. Each excludes an engine.
const FREE_RETRIES_MAX: u32 = 64;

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
            Self::Overloaded { after } => Ending::PushedBack { after },
            Self::NotFound => Ending::Refused,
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

/// The failed attempts of one request.
#[derive(Clone, Debug, Default)]
pub struct Attempts {
    /// Workers that don't get the request again.
    pub excluded: Vec<WorkerId>,
    with_work: u32,
    without_work: u32,
}

impl Attempts {
    /// Counts a failure and decides about a retry. Call it only if the request can be sent again and a worker is left.
    pub fn retry(&mut self, now: Micros, failure: Failure, budget: &mut RetryBudget) -> Retry {
        let is_free = matches!(failure, Failure::Unreachable | Failure::NotFound);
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
        let mut retry = |failure| attempts.retry(Micros(0), failure, &mut budget);
        assert!((0..FREE_RETRIES_MAX).all(|_| retry(Failure::Unreachable) == Retry::Free));
        assert_eq!(retry(Failure::Broken), Retry::FromBudget);
        assert_eq!(retry(Failure::Overloaded { after: None }), Retry::LimitReached);

        while budget.try_retry(Micros(0)) {}
        let mut first = |failure| Attempts::default().retry(Micros(0), failure, &mut budget);
        assert_eq!(first(Failure::Broken), Retry::NoBudget);
        assert_eq!(first(Failure::NotFound), Retry::Free);
    }
}
