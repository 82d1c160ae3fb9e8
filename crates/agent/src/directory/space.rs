//! Lowers a directory's limit while its file system lacks the space, because it has other users too.

use std::time::{Duration, Instant};

/// The file system keeps this part of the limit free, for the files that arrive before the next sweep.
const SPARE_PART: u64 = 20;
/// The files shrink by at most the spare space in this time. Lustre and ZFS show freed space only seconds later.
const SETTLES_IN: Duration = Duration::from_secs(5);

/// What is free on a file system; `None` where it has no limit.
#[derive(Clone, Copy, Debug)]
pub(super) struct Free {
    pub(super) bytes: Option<u64>,
    pub(super) inodes: Option<u64>,
}

impl Free {
    pub(super) fn of(space: &rustix::fs::StatVfs) -> Self {
        Self {
            bytes: (space.f_blocks > 0).then(|| space.f_bavail.saturating_mul(space.f_frsize)),
            inodes: (space.f_files > 0).then_some(space.f_favail),
        }
    }
}

/// The limit that holds at the moment.
pub(super) struct Space {
    size: u64,
    pub(super) limit: u64,
    /// The bytes of the files at a recent time.
    recent: Option<(u64, Instant)>,
}

impl Space {
    pub(super) fn new(size: u64) -> Self {
        Self {
            size,
            limit: size,
            recent: None,
        }
    }

    /// Updates the limit for a directory that has these files and bytes.
    pub(super) fn update(&mut self, files: u64, bytes: u64, free: Free, now: Instant) {
        // vLLM has a directory for nearly every file.
        let by_inodes = free
            .inodes
            .zip(bytes.checked_div(files))
            .map(|(inodes, usual)| (inodes / 2).saturating_mul(usual));
        let possible = bytes.saturating_add(free.bytes.into_iter().chain(by_inodes).min().unwrap_or(u64::MAX));
        let spare = self.size.min(possible) / SPARE_PART;
        self.recent.take_if(|(_, at)| now.duration_since(*at) >= SETTLES_IN);
        let (recent, _) = self.recent.get_or_insert((bytes, now));
        self.limit = (possible - spare).max(recent.saturating_sub(spare)).min(self.size);
    }

    /// The limit as a percentage of the size, in steps of 5, if it is clearly lower.
    pub(super) fn shortage(&self) -> Option<u32> {
        let percent = u128::from(self.limit) * 100 / u128::from(self.size.max(1));
        (percent < 95 && self.limit < self.size).then_some(percent as u32 / 5 * 5)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_leaves_spare_space_and_falls_slowly() {
        let now = Instant::now();
        let limit = |space: &mut Space, bytes, free, inodes, seconds| {
            space.update(
                bytes / 10,
                bytes,
                Free { bytes: free, inodes },
                now + Duration::from_secs(seconds),
            );
            space.limit
        };
        let mut space = Space::new(1_000);
        assert_eq!(limit(&mut space, 0, None, None, 0), 1_000);
        assert_eq!(limit(&mut space, 500, Some(9_000), Some(20), 0), 570);
        assert_eq!(limit(&mut space, 800, Some(0), None, 5), 760);
        // The deleted files still take their space.
        assert_eq!(limit(&mut space, 760, Some(0), None, 6), 762);
        assert_eq!(space.shortage(), Some(75));
        assert_eq!(limit(&mut space, 760, Some(500), None, 7), 1_000);
    }
}
