//! State shared by the attempts of all requests.

use std::sync::Arc;

use crate::metrics::Metrics;
use crate::pipeline::choose::Chooser;
use crate::pipeline::prepare::Preparer;
use crate::pipeline::track::Tracker;
use crate::pipeline::waiting_room::WaitingRoom;
use crate::upstream::Upstream;

/// Makes the attempts of requests.
pub(crate) struct Proxy {
    pub preparer: Arc<Preparer>,
    pub chooser: Arc<Chooser>,
    pub waiting_room: Arc<WaitingRoom>,
    pub tracker: Arc<Tracker>,
    pub upstream: Upstream,
    pub metrics: Metrics,
}
