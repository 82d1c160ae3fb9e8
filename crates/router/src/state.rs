//! The state that all requests of a router share.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::access::engine_keys::EngineKeys;
use crate::access::operator_auth::OperatorAuth;
use crate::access::tenants::Tenants;
use crate::body::{BodyLimits, BodyReader};
use crate::config::Config;
use crate::fleet::cluster::Cluster;
use crate::fleet::load_sync::LoadSync;
use crate::metrics::Metrics;
use crate::operator::recent::Recent;
use crate::pipeline::admit::in_flight::InFlight;
use crate::pipeline::choose::decisions::RecentDecisions;
use crate::pipeline::choose::routing_core::RoutingCore;
use crate::pipeline::track::journal::Slow;
use crate::proxy::upstream::Upstream;
use crate::runtime::timers::CoarseTimers;
use crate::tokenize::Budget;
use crate::tokenize::from_engine::EngineTokenizer;
use crate::tokenize::pools::Tokenizers;

/// A router.
pub(crate) struct Router {
    config: Config,
    name: String,
    metrics: Metrics,
    decisions: RecentDecisions,
    slow: Arc<Slow>,
    recent: Recent,
    cluster: Arc<Cluster>,
    routing: Arc<RoutingCore>,
    load_sync: Arc<LoadSync>,
    tokenizers: Tokenizers,
    upstream: Upstream,
    timers: CoarseTimers,
    bodies: BodyReader,
    tenants: Tenants,
    operator_auth: OperatorAuth,
    in_flight: Arc<InFlight>,
    draining: AtomicBool,
}

impl Router {
    /// A router that knows no engine yet. `name` is its name in the cluster.
    pub(crate) fn new(
        config: Config,
        name: String,
        routing: RoutingCore,
        upstream: Upstream,
        engine_keys: EngineKeys,
        tenants: Tenants,
        operator_auth: OperatorAuth,
    ) -> Self {
        let metrics = Metrics::new();
        let cluster = Arc::new(Cluster::new(engine_keys));
        let routing = Arc::new(routing);
        let load_sync = LoadSync::new(Arc::clone(&cluster), Arc::clone(&routing), metrics.clone());
        let tokenizer_budget = Budget {
            base: Duration::from_millis(config.tokenize_budget_ms),
            per_kib: Duration::from_micros(config.tokenize_budget_us_per_kib),
        };
        let body_limits = BodyLimits {
            bytes_max: config.max_body_bytes,
            timeout: Duration::from_millis(config.body_timeout_ms),
        };
        Self {
            name,
            decisions: RecentDecisions::default(),
            slow: Arc::default(),
            recent: Recent::default(),
            cluster,
            routing,
            load_sync: Arc::new(load_sync),
            tokenizers: Tokenizers::new(
                tokenizer_budget,
                EngineTokenizer::new(upstream.clone(), metrics.clone()),
            ),
            upstream,
            timers: CoarseTimers::default(),
            bodies: BodyReader::new(body_limits, config.body_memory_bytes),
            tenants,
            operator_auth,
            in_flight: Arc::new(InFlight::new(metrics.in_flight.clone())),
            draining: AtomicBool::new(false),
            metrics,
            config,
        }
    }

    /// The configuration that the router was started with.
    pub(crate) fn config(&self) -> &Config {
        &self.config
    }

    /// The router's name in the cluster.
    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Metrics.
    pub(crate) fn metrics(&self) -> &Metrics {
        &self.metrics
    }

    /// The last routing decisions.
    pub(crate) fn decisions(&self) -> &RecentDecisions {
        &self.decisions
    }

    /// Recognizes slow requests.
    pub(crate) fn slow(&self) -> &Arc<Slow> {
        &self.slow
    }

    /// What it remembers for operators.
    pub(crate) fn recent(&self) -> &Recent {
        &self.recent
    }

    /// The view of the index, the engines and the fleet.
    pub(crate) fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    /// The routing core.
    pub(crate) fn routing(&self) -> &Arc<RoutingCore> {
        &self.routing
    }

    /// The exchange of load with other routers and agents.
    pub(crate) fn load_sync(&self) -> &Arc<LoadSync> {
        &self.load_sync
    }

    /// The tokenizers of all pools.
    pub(crate) fn tokenizers(&self) -> &Tokenizers {
        &self.tokenizers
    }

    /// The HTTP client to engines.
    pub(crate) fn upstream(&self) -> &Upstream {
        &self.upstream
    }

    /// Timers of waiting requests.
    pub(crate) fn timers(&self) -> &CoarseTimers {
        &self.timers
    }

    /// The reader of request bodies.
    pub(crate) fn bodies(&self) -> &BodyReader {
        &self.bodies
    }

    /// The tenants.
    pub(crate) fn tenants(&self) -> &Tenants {
        &self.tenants
    }

    /// Who may use the operator endpoints.
    pub(crate) fn operator_auth(&self) -> &OperatorAuth {
        &self.operator_auth
    }

    /// The requests that are being served.
    pub(crate) fn in_flight(&self) -> &Arc<InFlight> {
        &self.in_flight
    }

    /// Rejects new requests from now on.
    pub(crate) fn start_draining(&self) {
        self.draining.store(true, Ordering::Release);
    }

    /// Whether new requests are rejected.
    pub(crate) fn is_draining(&self) -> bool {
        self.draining.load(Ordering::Acquire)
    }
}
