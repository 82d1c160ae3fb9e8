//! The changes that operators have made, and the command that makes one.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::{FeatureLevel, IndexState, Reply};

/// Maximum number of changes that the index lists.
pub const CHANGES_MAX: usize = 1_000;
/// Maximum length of an author or a description in bytes.
pub const CHANGE_TEXT_BYTES_MAX: usize = 512;

/// The action of the change that marks a state as a restored backup.
pub const RESTORE: &str = "restore";

/// One change by an operator.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Change {
    /// The leader's time in ms since the Unix epoch.
    pub at_ms: u64,
    /// Who made the change, by the command's own word.
    pub author: String,
    /// The command, such as `drain`.
    pub action: String,
    /// What changed. Never has a secret.
    pub detail: String,
    /// The version of the configuration that the change made, or 0.
    pub version: u64,
}

impl Change {
    /// A text as a change may have it. Commands print these texts.
    #[must_use]
    pub fn plain(text: &str) -> String {
        let mut text = text.replace(char::is_control, " ");
        let end = (0..=CHANGE_TEXT_BYTES_MAX).rfind(|end| text.is_char_boundary(*end));
        text.truncate(end.unwrap_or_default());
        text
    }
}

/// What a change does to the index.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Effect {
    /// Nothing: the change happened elsewhere.
    None,
    /// Sets the default policy of a pool, as [`crate::Command::SetPolicy`] does.
    Policy {
        /// Name of the pool.
        pool: String,
        /// Name of the policy.
        policy: String,
    },
    /// Starts or ends drains that outlast their workers.
    Drain {
        /// Base URLs of the engines.
        engines: Vec<String>,
        /// The data-parallel rank; `None` for all.
        rank: Option<u32>,
        /// Whether the drains end.
        undo: bool,
    },
    /// Makes the staged bytes the next version of the configuration.
    Configure {
        /// The version that this one replaces, or 0.
        replaces: u64,
        /// How many of the bytes are settings. The rest are keys.
        settings_bytes: u64,
        /// [`crate::Configurations::checksum`] of the bytes.
        checksum: u64,
    },
}

/// The latest changes, the oldest first. Clones share the list.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct History {
    pub(crate) changes: Arc<VecDeque<Change>>,
}

impl History {
    /// The changes, the oldest first.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &Change> {
        self.changes.iter()
    }

    /// Whether the present version of the configuration is that of a backup. It may have keys that were revoked since.
    #[must_use]
    pub fn is_restored(&self) -> bool {
        let last = self
            .iter()
            .rfind(|change| change.version > 0 || change.action == RESTORE);
        last.is_some_and(|change| change.version == 0)
    }

    fn push(&mut self, change: Change) {
        let changes = Arc::make_mut(&mut self.changes);
        if changes.len() == CHANGES_MAX {
            changes.pop_front();
        }
        changes.push_back(change);
    }
}

impl IndexState {
    /// Applies a change, and lists it. [`Reply::Unknown`] means that nothing has changed.
    pub(crate) fn operate(&mut self, change: &Change, effect: &Effect) -> Reply {
        if self.registry.feature_level < FeatureLevel::OPERATIONS {
            return Reply::Unknown;
        }

        let mut version = 0;
        let is_done = match effect {
            Effect::None => true,
            Effect::Policy { pool, policy } => self.set_policy(pool, policy) == Reply::Done,
            Effect::Drain { engines, rank, undo } => self.registry.set_drains(engines, *rank, *undo, change),
            Effect::Configure {
                replaces,
                settings_bytes,
                checksum,
            } => {
                let configurations = &mut self.registry.configurations;
                let is_done = configurations.commit(change, *replaces, *settings_bytes, *checksum);
                version = configurations.present_number();
                is_done
            }
        };
        if !is_done {
            return Reply::Unknown;
        }

        self.registry.history.push(Change {
            version,
            ..change.clone()
        });
        self.registry_changed();
        Reply::Done
    }
}
