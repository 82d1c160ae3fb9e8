//! The ways in which a request leaves the queue.

use cairn_routing::{Exit, Refusal};

/// Why a request has left the queue, or was rejected.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Left {
    Sent(Exit),
    Deadline,
    Shed,
    Full,
    NoWorker,
    Quarantined,
    /// The client's own timeout has expired.
    TimedOut,
    ClientGone,
    /// A trainer has aborted the request.
    Aborted,
}

impl Left {
    pub(crate) fn of(refusal: &Refusal) -> Self {
        match refusal {
            Refusal::Deadline(_) => Self::Deadline,
            Refusal::Shed(_) => Self::Shed,
            Refusal::Full(_) => Self::Full,
            Refusal::NoWorker(_) => Self::NoWorker,
            Refusal::Quarantined(_) => Self::Quarantined,
        }
    }

    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::Sent(Exit::Turn) => "turn",
            Self::Sent(Exit::Overdue) => "overdue",
            Self::Sent(Exit::HoldEnded) => "hold_ended",
            Self::Sent(Exit::Shutdown) => "shutdown",
            Self::Deadline => "deadline",
            Self::Shed => "shed",
            Self::Full => "queue_full",
            Self::NoWorker => "no_worker",
            Self::Quarantined => "quarantined",
            Self::TimedOut => "client_timeout",
            Self::ClientGone => "client_left",
            Self::Aborted => "aborted",
        }
    }
}
