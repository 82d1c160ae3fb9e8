//! Creates and connects the parts of a router.

use std::sync::Arc;
use std::time::Duration;

use cairn_net::security::Credentials;

use crate::access::engine_keys::EngineKeys;
use crate::access::operator_auth::OperatorAuth;
use crate::config::Config;
use crate::fleet::cluster::Cluster;
use crate::fleet::load_sync::LoadSync;
use crate::fleet::on_demand::OnDemand;
use crate::fleet::routing_core::RoutingCore;
use crate::front::Front;
use crate::live::Live;
use crate::metrics::{Metrics, at_zero};
use crate::operator::Operator;
use crate::pipeline::admit::Admission;
use crate::pipeline::admit::reading_memory::ReadingMemory;
use crate::pipeline::admit::shares::Shares;
use crate::pipeline::choose::Chooser;
use crate::pipeline::prepare::Preparer;
use crate::pipeline::track::Tracker;
use crate::pipeline::track::consumers::Consumers;
use crate::pipeline::waiting_room::WaitingRoom;
use crate::proxy::Proxy;
use crate::proxy::read_body::{BodyLimits, BodyReader};
use crate::tokenize::Budget;
use crate::tokenize::from_engine::EngineTokenizer;
use crate::tokenize::pools::Tokenizers;
use crate::upstream::Upstream;

/// Builds the front end and all other parts of a router that knows no engine yet. `name` is the router's name in the
/// cluster.
pub(crate) fn assemble(
    live: Arc<Live>,
    name: String,
    routing: RoutingCore,
    engine_keys: EngineKeys,
    credentials: &Credentials,
) -> Front {
    let config = Arc::clone(&live.host);
    let cluster = Arc::new(Cluster::new(live, engine_keys.clone()));
    cluster.memory.open(&config.data_dir);
    let proxy = proxy(&config, &cluster, Arc::new(routing), engine_keys, credentials);
    let admission = Arc::new(Admission::new(proxy.metrics.in_flight.clone()));
    let limits = BodyLimits {
        bytes_max: config.max_body_bytes,
        timeout: Duration::from_millis(config.body_timeout_ms),
    };
    let bodies = BodyReader::new(limits, config.body_memory_bytes, config.max_connections);
    let operator = Arc::new(Operator {
        name,
        host: rustix::system::uname().nodename().to_string_lossy().into_owned(),
        url: Default::default(),
        config: config.clone(),
        auth: OperatorAuth::new(credentials.clone(), proxy.preparer.tenants.clone()),
        cluster: cluster.clone(),
        routing: proxy.chooser.routing.clone(),
        load_sync: proxy.tracker.load_sync.clone(),
        admission: admission.clone(),
        preparer: proxy.preparer.clone(),
        chooser: proxy.chooser.clone(),
        waiting_room: proxy.waiting_room.clone(),
        bodies: bodies.clone(),
        upstream: proxy.upstream.clone(),
        metrics: proxy.metrics.clone(),
        history: proxy.tracker.consumers.history.clone(),
        recent: Default::default(),
        recordings: proxy.tracker.recordings.clone(),
    });
    Front {
        config,
        cluster,
        admission,
        bodies,
        waiting_room: proxy.waiting_room.clone(),
        proxy: Arc::new(proxy),
        operator,
    }
}

fn proxy(
    config: &Arc<Config>,
    cluster: &Arc<Cluster>,
    routing: Arc<RoutingCore>,
    engine_keys: EngineKeys,
    credentials: &Credentials,
) -> Proxy {
    let metrics = Metrics::new();
    at_zero::create(&metrics);
    let upstream = Upstream::new(
        config.io_thread_count(),
        Duration::from_millis(config.connect_timeout_ms),
        credentials.clone(),
    );
    let budget = Budget {
        base: Duration::from_millis(config.tokenize_budget_ms),
        per_kib: Duration::from_micros(config.tokenize_budget_us_per_kib),
    };
    let from_engine = EngineTokenizer::new(upstream.clone(), metrics.clone());
    let load_sync = Arc::new(LoadSync::new(cluster.clone(), routing.clone(), metrics.clone()));
    let chooser = Arc::new(Chooser {
        config: config.clone(),
        cluster: cluster.clone(),
        routing,
        load_sync: load_sync.clone(),
        decisions: Default::default(),
        metrics: metrics.clone(),
        diagnoser: Default::default(),
    });
    let preparer = Arc::new(Preparer {
        target_headers: Default::default(),
        trials: Default::default(),
        shares: Shares::new(config, &cluster.live.queue()),
        urgencies: Default::default(),
        config: config.clone(),
        cluster: cluster.clone(),
        routing: chooser.routing.clone(),
        on_demand: Arc::new(OnDemand::new(cluster.clone(), upstream.clone())),
        tenants: cluster.live.tenants.clone(),
        engine_keys,
        tokenizers: Arc::new(Tokenizers::new(budget, from_engine, config.prompt_cache_bytes)),
        reading_memory: ReadingMemory::new(config.body_memory_bytes),
        metrics: metrics.clone(),
    });
    let notable = chooser.decisions.notable.clone();
    Proxy {
        waiting_room: Arc::new(WaitingRoom::new(preparer.clone(), chooser.clone())),
        preparer,
        chooser,
        tracker: Arc::new(Tracker {
            live: cluster.live.clone(),
            config: config.clone(),
            metrics: metrics.clone(),
            consumers: Arc::new(Consumers::new(cluster.live.clone(), metrics.clone(), notable)),
            recordings: Arc::default(),
            timers: Arc::default(),
            view: cluster.view().clone(),
            load_sync,
        }),
        upstream,
        metrics,
    }
}
