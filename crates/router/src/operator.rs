//! The operator interface: status, metrics, explanations, the console and adapters.

pub(crate) mod adapters;
pub(crate) mod console;
mod credentials;
pub(crate) mod demand;
pub(crate) mod drain;
pub(crate) mod endpoints;
pub(crate) mod findings;
mod page_maker;
pub(crate) mod pool_summaries;
pub(crate) mod queue_page;
pub(crate) mod readiness;
mod recent;
pub(crate) mod record;
pub(crate) mod retire;
mod revisions;
pub(crate) mod status_page;
pub(crate) mod trial;

use std::sync::Arc;

use crate::access::operator_auth::OperatorAuth;
use crate::config::Config;
use crate::error::ApiError;
use crate::fleet::cluster::Cluster;
use crate::fleet::load_sync::LoadSync;
use crate::fleet::pool::Pool;
use crate::fleet::routing_core::RoutingCore;
use crate::metrics::Metrics;
use crate::metrics::history::History;
use crate::pages::{FromRouter, to_json};
use crate::pipeline::admit::Admission;
use crate::pipeline::choose::{Chooser, policies};
use crate::pipeline::prepare::Preparer;
use crate::pipeline::track::recordings::Recordings;
use crate::pipeline::waiting_room::WaitingRoom;
use crate::proxy::read_body::BodyReader;
use crate::upstream::Upstream;

/// The parts that the operator endpoints show or use.
pub(crate) struct Operator {
    /// The router's name in the cluster.
    pub name: String,
    /// The name of the router's host.
    pub host: String,
    /// The router's base URL, once known.
    pub url: std::sync::OnceLock<String>,
    pub config: Arc<Config>,
    pub auth: OperatorAuth,
    pub cluster: Arc<Cluster>,
    pub routing: Arc<RoutingCore>,
    pub load_sync: Arc<LoadSync>,
    pub admission: Arc<Admission>,
    pub preparer: Arc<Preparer>,
    pub chooser: Arc<Chooser>,
    pub waiting_room: Arc<WaitingRoom>,
    pub bodies: BodyReader,
    pub upstream: Upstream,
    pub metrics: Metrics,
    pub history: Arc<History>,
    pub recent: recent::Recent,
    pub recordings: Arc<Recordings>,
}

impl Operator {
    /// Where operators find this router. Its name may be random.
    pub(crate) fn place(&self) -> String {
        format!("{} on {}", self.url.get().unwrap_or(&self.config.listen), self.host)
    }

    /// Makes a page that grows with the fleet.
    async fn page<T: Send + 'static>(
        self: &Arc<Self>,
        make: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> Result<T, ApiError> {
        let this = Arc::clone(self);
        self.recent.pages.make(move || make(&this)).await
    }

    /// The text of a page, with this router's name.
    fn with_name(&self, page: impl serde::Serialize) -> String {
        let router = self.name.clone();
        to_json(&FromRouter { router, page })
    }

    /// Whether another router gets a pool's requests, outside of a trial.
    pub(crate) fn passes_through(&self, pool: &Pool) -> bool {
        policies::passes_through(&self.config, pool) && self.cluster.other_routers.of(Some(pool)).is_some()
    }
}
