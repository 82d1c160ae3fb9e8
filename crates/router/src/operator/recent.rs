//! What a router remembers for operators: the latest events, and pages that were just made.

mod events;
mod slo_changes;

use std::sync::{Arc, OnceLock};
use std::time::Instant;

use bytes::Bytes;
use serde_json::Value;

use crate::operator::findings::objectives::ObjectiveFaults;
pub(crate) use crate::runtime::now_ms;
pub(crate) use events::Events;

/// The memory of a router.
#[derive(Default)]
pub(crate) struct Recent {
    /// Changes of the fleet.
    pub events: Events,
    pub slo_changes: parking_lot::Mutex<slo_changes::SloChanges>,
    /// All responses, the failed ones and the rejections for a deadline since the start, at each of the last seconds.
    pub responses: parking_lot::Mutex<std::collections::VecDeque<[u64; 3]>>,
    /// Why adapters couldn't be loaded again, by the engine's URL and the adapter's name, with the time of the attempt.
    pub adapter_failures: parking_lot::Mutex<std::collections::BTreeMap<(String, String), (Instant, String)>>,
    /// The latest findings about requests that bypass the routers.
    pub other_traffic: parking_lot::Mutex<Vec<cairn_proto::v1::Finding>>,
    /// Faults of `InferenceObjective`s. Set only if the router is an endpoint picker.
    pub objectives: OnceLock<Arc<ObjectiveFaults>>,
    /// The counters of each pool at each of the last seconds.
    pub pools: crate::metrics::savings::minute::Minute,
    /// The comparison of each pool's revisions.
    pub revisions: parking_lot::Mutex<super::revisions::Revisions>,
    /// The queue at the end of each step.
    pub queue: parking_lot::Mutex<std::collections::VecDeque<crate::pages::queue::Sample>>,
    pub pages: super::page_maker::PageMaker,
    /// The page of workers, and when it was made.
    pub fleet_page: parking_lot::Mutex<Option<(Instant, Bytes)>>,
    /// The members of the index, and when they were read.
    pub members: tokio::sync::Mutex<Option<(Instant, Value)>>,
}
