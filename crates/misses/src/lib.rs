//! Gives each computed prompt token a cause: new text, an eviction, or a changed part of the prompt.
//!
//! 1. An [`Outline`] holds hashes of the parts of a chat.
//! 2. At dispatch, the [`Detector`] looks for an earlier turn of the conversation, and returns a [`Comparison`].
//! 3. Once the engine has reported its cache hit, the comparison gives the [`Causes`], and the detector remembers the prompt.
//! 4. [`RecentLosses`] says whether the changes of a tenant's prompts deserve a finding.
//!
//! Nothing here keeps text, and each router has a detector of its own.

#![cfg_attr(test, allow(clippy::unwrap_used, missing_docs))]

mod cause;
mod chat;
mod comparison;
mod detector;
mod habits;
mod hash;
mod outline;
mod prefixes;
mod recent_losses;
mod records;

pub use cause::{Cause, Causes};
pub use comparison::{Comparison, Hits};
pub use detector::{Detector, Prompt};
pub use outline::{MessageHashes, Outline, ToolHashes};
pub use recent_losses::{Loss, RecentLosses};

/// The limits from which a loss is large, which the table of checks quotes.
pub mod thresholds {
    pub use crate::recent_losses::{PERIOD, REQUESTS_MIN, SHARE_MIN, TOKENS_MIN};
}
