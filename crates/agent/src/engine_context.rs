//! What the tasks of engines, stores and directories know about their agent.

use std::sync::Arc;

use crate::advertise::Advertiser;
use crate::load_sync::LoadPublisher;

/// What the tasks of all engines share, in addition to `SourceContext`; cheap to clone.
#[derive(Clone)]
pub struct EngineContext {
    /// Agent id.
    pub agent: String,
    /// Host name.
    pub host: String,
    /// Whether the agent follows a `[[store]]`.
    pub follows_stores: bool,
    /// Start of the agent in milliseconds since the Unix epoch.
    pub boot: u64,
    /// Sends the load reports.
    pub load: LoadPublisher,
    /// Finds the URLs at which routers reach the engines.
    pub advertiser: Arc<Advertiser>,
    /// The addresses of the engine's further Pods, registered at each discovery.
    pub followers: Arc<parking_lot::Mutex<Vec<std::net::IpAddr>>>,
    /// Identifies the engine's Pod, so that a later Pod at its address doesn't inherit its drain.
    pub pod: Option<u64>,
}
