//! What a router remembers for operators: the latest events, and pages that were just made.

mod events;

use std::time::{Instant, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use serde_json::Value;

pub(crate) use events::Events;

/// The memory of a router.
#[derive(Default)]
pub(crate) struct Recent {
    /// Changes of the fleet.
    pub events: Events,
    /// The page of workers, and when it was made.
    pub fleet_page: parking_lot::Mutex<Option<(Instant, Bytes)>>,
    /// The members of the index, and when they were read.
    pub members: tokio::sync::Mutex<Option<(Instant, Value)>>,
}

/// Milliseconds since the Unix epoch.
pub(crate) fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}
