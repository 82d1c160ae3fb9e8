//! What the paths at which an engine ignores `cache_salt` have caused recently.

use std::collections::BTreeMap;
use std::time::Instant;

use cairn_checks::thresholds::IGNORED_SALT_REPORTED_FOR;
use parking_lot::Mutex;

/// What an ignored salt has caused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SaltLoss {
    /// The engine has served a request that had a salt.
    Shared,
    /// The engine was left out, because it needs a salt of its own.
    Barred,
}

/// When an engine's gaps last had each effect. The table of gaps limits the paths.
#[derive(Default)]
pub(crate) struct Unsalted(Mutex<BTreeMap<(&'static str, SaltLoss), Instant>>);

impl Unsalted {
    pub(super) fn note(&self, path: &'static str, loss: SaltLoss) {
        self.0.lock().insert((path, loss), Instant::now());
    }

    /// The losses that are still reported, each with its path.
    pub(super) fn recent(&self, now: Instant) -> Vec<(&'static str, SaltLoss)> {
        let noted = self.0.lock();
        let recent = noted
            .iter()
            .filter(|(_, at)| now.duration_since(**at) < IGNORED_SALT_REPORTED_FOR);
        recent.map(|(key, _)| *key).collect()
    }
}
