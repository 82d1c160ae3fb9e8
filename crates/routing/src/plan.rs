//! The workers that serve a request.

use cairn_index::WorkerId;

/// The workers that serve a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Plan {
    /// One worker serves the whole request.
    Whole {
        /// The worker.
        worker: WorkerId,
    },
    /// Disaggregated serving: one worker computes the prompt, another generates the response.
    Split {
        /// The worker that computes the prompt.
        prefill: WorkerId,
        /// The worker that generates the response.
        decode: WorkerId,
    },
}

impl Plan {
    /// The worker that computes the prompt, and the decode worker of a disaggregated request.
    pub(crate) fn workers(self) -> (WorkerId, Option<WorkerId>) {
        match self {
            Self::Whole { worker } => (worker, None),
            Self::Split { prefill, decode } => (prefill, Some(decode)),
        }
    }
}
