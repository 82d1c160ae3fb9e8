//! The ways in which a request leaves the queue.

use cairn_routing::{Exit, Refusal};

/// Why a request has left the queue, or was refused by it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Left {
    Sent(Exit),
    Deadline,
    Shed,
    Full,
    NoWorker,
    Quarantined,
    /// The timeout that its client names has ended.
    TimedOut,
    ClientGone,
    /// A trainer has aborted it.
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
