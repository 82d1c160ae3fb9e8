//! The time that a request may wait for its token ids.

use std::time::Duration;

/// Long texts and slow encoders raise a budget to at most this.
const RAISED_MAX: Duration = Duration::from_secs(2);

/// Time budget of an encode.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Budget {
    /// Time for any text.
    pub base: Duration,
    /// Additional time per KiB. Longer if the encoder was measured to be slower.
    pub per_kib: Duration,
}

impl Budget {
    /// Limits a raised time. The limit is never below `base`.
    pub(super) fn cap(self, raised: Duration) -> Duration {
        raised.min(RAISED_MAX.max(self.base))
    }
}
