//! Raises an alarm before the disk is full, and makes the node reject writes until the alarm is cleared.

use std::path::Path;
use std::sync::Weak;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::Inner;
use crate::directory::{FREE_BYTES_MIN, free_bytes};

/// How often the disk is checked.
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// A raised alarm is cleared once this share of the limit is free again (hysteresis).
const CLEARED_AT: f64 = 0.1;

/// The disk limits at which a node stops accepting writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskLimits {
    /// Free space in bytes that a start needs, and below which writes are rejected.
    pub free_bytes_min: u64,
    /// Size of the data directory in bytes from which writes are rejected; `None`: no limit.
    pub quota_bytes: Option<u64>,
}

impl Default for DiskLimits {
    fn default() -> Self {
        Self {
            free_bytes_min: FREE_BYTES_MIN,
            quota_bytes: None,
        }
    }
}

impl DiskLimits {
    /// The reason to reject writes, given the free space and the size of the data directory.
    fn exceeded(&self, free: u64, used: u64, is_raised: bool) -> Option<String> {
        let margin = if is_raised { CLEARED_AT } else { 0.0 };
        if (free as f64) < self.free_bytes_min as f64 * (1.0 + margin) {
            return Some(format!(
                "the disk has {} MiB left, less than `min_free_disk_mib` ({}); free some space",
                free >> 20,
                self.free_bytes_min >> 20
            ));
        }
        let quota = self.quota_bytes?;
        (used as f64 >= quota as f64 * (1.0 - margin)).then(|| {
            format!(
                "the data directory has {} MiB, and its quota is {}; raise `disk_quota_mib` or keep less log",
                used >> 20,
                quota >> 20
            )
        })
    }
}

/// Checks the disk until the member is dropped.
pub(super) async fn run(member: Weak<Inner>) {
    loop {
        let Some(inner) = member.upgrade() else { return };
        if inner.closing.load(Ordering::SeqCst) {
            return;
        }
        let (limits, dir) = (inner.options.disk, inner.options.dir.clone());
        let used = inner.core.read().log.as_ref().map_or(0, |log| log.size_on_disk());
        let measured = tokio::task::spawn_blocking(move || (free_bytes(&dir), size_of(&dir.join("snapshots")))).await;
        if let Ok((Ok(free), snapshots)) = measured {
            let raised = inner.disk_alarm.borrow().is_some();
            let reason = limits.exceeded(free, used + snapshots, raised);
            match &reason {
                Some(reason) if !raised => tracing::error!(reason, "disk alarm: this node accepts no writes"),
                None if raised => tracing::info!("the disk alarm is cleared; this node accepts writes"),
                Some(_) | None => {}
            }
            inner.disk_alarm.send_if_modified(|known| {
                let changed = known.is_some() != reason.is_some();
                *known = reason;
                changed
            });
        }
        drop(inner);
        tokio::time::sleep(CHECK_EVERY).await;
    }
}

/// Size of the files in a directory in bytes. Files that disappear meanwhile don't count.
fn size_of(dir: &Path) -> u64 {
    let Ok(entries) = std::fs::read_dir(dir) else { return 0 };
    entries
        .flatten()
        .filter_map(|entry| entry.metadata().ok())
        .map(|file| file.len())
        .sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alarm_is_raised_at_the_limit_and_cleared_below_it() {
        let limits = DiskLimits {
            free_bytes_min: 100,
            quota_bytes: Some(1_000),
        };
        let check = |free, used, raised| limits.exceeded(free, used, raised).is_some();
        assert!(check(99, 0, false) && !check(100, 0, false));
        assert!(check(105, 0, true) && !check(111, 0, true));
        assert!(check(500, 1_000, false) && !check(500, 999, false));
        assert!(check(500, 950, true) && !check(500, 899, true));
        let without_quota = DiskLimits {
            quota_bytes: None,
            ..limits
        };
        assert_eq!(without_quota.exceeded(500, u64::MAX, false), None);
    }
}
