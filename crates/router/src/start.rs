//! Starts and stops a router.

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use cairn_net::security::{Caller, Credentials, SecurityError};
use cairn_net::why_not_listening;
use cairn_routing::{
    Micros, PolicyConfig, PolicyError, RouterName, Routing, RoutingConfig, Setting, TimeLimits, ViewState,
};
use cairn_telemetry::{ConfigWarning, OpsGuard, OpsServer, OpsState, credential_metrics, serve_ops};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use crate::access::engine_keys::EngineKeys;
use crate::assemble::assemble;
use crate::config::{Config, ConfigError, Follow};
use crate::driver::Driver;
use crate::fleet::routing_core::RoutingCore;
use crate::fleet::view::{FeedSubscriber, LoadSink};
use crate::following::{self, Kept};
use crate::front::Front;
use crate::front::listener::{self, Shutdown};
use crate::live::Live;
use crate::live::files::FileSource;
use crate::model_files::{check_files, check_tokenizer};
use crate::operator::readiness::{ready, ready_without_engines};
use crate::operator::{Operator, console, endpoints, findings, status_page};
use crate::picker::objectives::Classes;
use crate::picker::server::{Port, Server};
use crate::pipeline::queue;
use crate::registry;
use crate::runtime::io_threads::IoThreads;
use crate::tokenize::samples;

/// Maximum time for connections to close after the drain.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for the last notes to reach the index, which otherwise takes the router for one that is cut off.
const LAST_NOTES_TIME: Duration = Duration::from_millis(100);

/// Why a router didn't start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// A field of the configuration is invalid.
    #[error("invalid configuration: {0}")]
    Config(#[from] ConfigError),
    /// The security settings are invalid or don't allow an address.
    #[error(transparent)]
    Security(#[from] SecurityError),
    /// A port can't be opened.
    #[error("can't listen on {address}: {}", why_not_listening(source, field))]
    Bind {
        /// The address to listen on.
        address: String,
        /// The setting.
        field: &'static str,
        /// The cause.
        #[source]
        source: std::io::Error,
    },
    /// The I/O threads can't be started.
    #[error("can't start the I/O threads; lower `io_threads` or raise the process's limits on threads and open files")]
    IoThreads(#[source] std::io::Error),
    /// A file can't be used.
    #[error("{field}: {problem}")]
    File {
        /// The field that names the file.
        field: String,
        /// What is wrong and what to do.
        problem: String,
    },
}

impl StartError {
    fn file(field: &str, problem: String) -> Self {
        Self::File {
            field: field.into(),
            problem,
        }
    }
}

/// A running router.
pub struct Running {
    /// Address for client connections.
    pub addr: SocketAddr,
    /// Address of the metrics port, if there is one.
    pub ops_addr: Option<SocketAddr>,
    /// Address of the endpoint picker, if there is one.
    pub picker_addr: Option<SocketAddr>,
    /// Address of the picker's port for health checks, if there is one.
    pub picker_health_addr: Option<SocketAddr>,
    picker: Option<Arc<Server>>,
    front: Arc<Front>,
    shutdown: Shutdown,
    tasks: JoinSet<()>,
    /// Kept until the end, because connections send their last bytes after the server task has ended.
    _io_threads: Arc<IoThreads>,
    _ops: Option<OpsServer>,
    _files: Option<FileSource>,
}

/// Starts a router.
///
/// # Errors
/// [`StartError`] names the cause and what to change.
pub fn start(config: Config) -> Pin<Box<dyn Future<Output = Result<Running, StartError>> + Send>> {
    // Boxed, so that the future's code is compiled in this crate and not again in each binary that starts a router.
    Box::pin(open(config))
}

async fn open(config: Config) -> Result<Running, StartError> {
    config.validate()?;
    check_listen(&config)?;
    let credentials = load_credentials(&config)?;
    warn_of_unusable_nodes(&config, &credentials);
    let (listener, addr) = bind("listen", &config.listen)?;
    check_sources(&config)?;
    let last_registry = registry::load(&config.data_dir).map_err(|problem| StartError::file("data_dir", problem))?;
    let kept = match config.follow {
        Follow::File => None,
        Follow::Cluster => {
            Kept::load(&config.data_dir, &config.cluster).map_err(|problem| StartError::file("data_dir", problem))?
        }
    };
    let (front, files) = build(config, &credentials)?;
    let front = Arc::new(front);
    let live = &front.cluster.live;
    let has_tenants = live.tenants.access().has_had_tenants;
    live.mark.begin(has_tenants);
    if has_tenants {
        live.mark
            .record()
            .map_err(|problem| StartError::file("data_dir", problem))?;
    }
    credentials.watch(credential_metrics(&front.proxy.metrics.registry));
    let ops = open_metrics_port(&front.operator, &credentials).await?;
    let io_threads = IoThreads::start(front.config.io_thread_count()).map_err(StartError::IoThreads)?;
    let io_threads = Arc::new(io_threads);
    let shutdown = Shutdown::default();
    let mut tasks = JoinSet::new();
    tasks.spawn(listener::accept(
        Arc::clone(&front),
        listener,
        credentials.clone(),
        Arc::clone(&io_threads),
        shutdown.clone(),
    ));
    let (picker, [picker_addr, picker_health_addr]) =
        open_picker(&front, &credentials, &io_threads, &mut tasks).await?;
    tasks.spawn(find_own_url(front.operator.clone(), addr));
    if front.config.follow == Follow::Cluster {
        tasks.spawn(following::run(front.operator.clone(), kept));
    }
    spawn_background(&front, credentials, last_registry, &mut tasks);
    tracing::info!(%addr, router = front.operator.name, "router started");
    Ok(Running {
        addr,
        ops_addr: ops.as_ref().map(|ops| ops.addr),
        picker_addr,
        picker_health_addr,
        picker,
        front,
        shutdown,
        tasks,
        _io_threads: io_threads,
        _ops: ops,
        _files: files,
    })
}

/// Finds the URL under which commands reach this router. The names of index nodes may not resolve at first.
async fn find_own_url(operator: Arc<crate::operator::Operator>, bound: SocketAddr) {
    const RETRY_AFTER: std::time::Duration = std::time::Duration::from_secs(5);
    while !operator.config.index.is_empty() {
        let (config, (found, url)) = (operator.config.clone(), tokio::sync::oneshot::channel());
        let has_tls = config.security.tls_cert_file.is_some();
        // The runtime would wait for a blocking task of its own when the router stops.
        std::thread::spawn(move || found.send(crate::fleet::routers::own_url(bound, has_tls, &config.index)));
        if let Ok(Some(url)) = url.await {
            operator.url.get_or_init(|| url);
            break;
        }
        tokio::time::sleep(RETRY_AFTER).await;
    }
    // The router stops if one of its tasks ends.
    std::future::pending().await
}

fn bind(field: &'static str, address: &str) -> Result<(TcpListener, SocketAddr), StartError> {
    let failed = |source| StartError::Bind {
        address: address.to_owned(),
        field,
        source,
    };
    let listener = cairn_net::listeners::listen(parse_address(field, address)?).map_err(failed)?;
    let bound = listener.local_addr().map_err(failed)?;
    Ok((listener, bound))
}

/// Starts the endpoint picker, if there is one. Also returns the addresses of its port for gateways and of that for health.
async fn open_picker(
    front: &Arc<Front>,
    credentials: &Credentials,
    io_threads: &Arc<IoThreads>,
    tasks: &mut JoinSet<()>,
) -> Result<(Option<Arc<Server>>, [Option<SocketAddr>; 2]), StartError> {
    let (config, mut addresses) = (&front.config.picker, [None; 2]);
    if config.listen.is_empty() {
        return Ok((None, addresses));
    }
    let classes = Arc::new(Classes::new(front.cluster.live.clone()));
    let server = Arc::new(Server::new(
        front.clone(),
        classes.clone(),
        credentials.clone(),
        io_threads.clone(),
    )?);
    let ports = [
        ("picker.listen", &config.listen, Port::Gateways),
        ("picker.health_listen", &config.health_listen, Port::Health),
    ];
    for ((field, address, port), bound) in ports.into_iter().zip(&mut addresses) {
        if !address.is_empty() {
            let (listener, address) = bind(field, address)?;
            tasks.spawn(server.clone().accept(listener, port));
            *bound = Some(address);
        }
    }
    if !config.inference_pools.is_empty() {
        tasks.spawn(classes.follow());
    }
    Ok((Some(server), addresses))
}

/// Checks a configuration and the files that it names. Opens no port and writes nothing.
///
/// # Errors
/// As [`start`].
pub fn check(config: &Config) -> Result<(), StartError> {
    check_addresses(config)?;
    let credentials = load_credentials(config)?;
    if let Ok(address) = config.metrics_listen.parse() {
        credentials.operators_guard(address)?;
    }
    warn_of_unusable_nodes(config, &credentials);
    check_sources(config)?;
    let (front, files) = build(config.clone(), &credentials)?;
    let live = &front.cluster.live;
    if live.tenants.access().has_had_tenants {
        live.mark
            .check()
            .map_err(|problem| StartError::file("data_dir", problem))?;
    }
    for (i, problem) in files.iter().flat_map(FileSource::tolerated_problems).enumerate() {
        ConfigWarning::new(format!("tenants, problem {}", i + 1), problem, "the other tenants work").report();
    }
    Ok(())
}

/// Like [`check`], but needs no file that the configuration names.
///
/// # Errors
/// As [`start`].
pub fn check_settings(config: &Config) -> Result<(), StartError> {
    check_addresses(config)?;
    config.effective_security().validate()?;
    config.validate_sources()?;
    let warnings = config.clone().with_training_defaults().correct_sections().into_iter();
    let warnings = warnings.chain(crate::config::TenantConfig::warnings(&config.tenant));
    let warnings = warnings.chain(config.class_warnings(&config.tenant));
    warnings.for_each(ConfigWarning::report);
    Ok(())
}

fn check_addresses(config: &Config) -> Result<(), StartError> {
    config.validate()?;
    check_listen(config)?;
    if let Ok(address) = config.metrics_listen.parse() {
        config.security.check_metrics_bind(address)?;
    }
    Ok(())
}

/// The port of a trainer's router is guarded by networks instead of credentials.
fn check_listen(config: &Config) -> Result<(), StartError> {
    if !config.training.enabled {
        config.security.check_bind(parse_address("listen", &config.listen)?)?;
    }
    Ok(config.validate_exposure()?)
}

/// The router works with the other index nodes, or with the engines that it knows.
fn warn_of_unusable_nodes(config: &Config, credentials: &Credentials) {
    for (i, node) in config.index.iter().enumerate() {
        let (problem, remedy) = match credentials.check_address(node) {
            Ok(()) => continue,
            Err(SecurityError::Address { problem, .. }) => (problem, "write host:port"),
            Err(error) => (error.to_string(), "correct that, or remove the node"),
        };
        let problem = format!("this index node isn't used ({problem})");
        ConfigWarning::new(format!("index[{i}]"), problem, remedy)
            .costly()
            .report();
    }
}

fn parse_address(field: &str, text: &str) -> Result<SocketAddr, ConfigError> {
    text.parse()
        .map_err(|_| ConfigError::new(field, format!("{text:?} is not an IP address with a port")))
}

/// Gives the routing core the settings that don't change. It gets the others with the first fleet.
fn configured(mut routing: Routing, config: &Config) -> Result<Routing, PolicyError> {
    routing.configure(Setting::View(ViewState::Absent))?;
    routing.configure(Setting::TimeLimits(TimeLimits {
        silence: (config.frozen_after_ms > 0).then(|| Micros::from_ms(config.frozen_after_ms)),
        quarantine: Micros::from_ms(config.quarantine_ms),
    }))?;
    routing.configure(Setting::Training(config.training.enabled))?;
    routing.configure(Setting::LearnSpeeds(config.learn_speeds))?;
    routing.configure(Setting::RateAll(!config.shadow_policy.is_empty()))?;
    Ok(routing)
}

fn followers(front: &Front) -> registry::Followers {
    registry::Followers {
        config: front.config.clone(),
        cluster: front.cluster.clone(),
        routing: front.proxy.chooser.routing.clone(),
        tokenizers: front.proxy.preparer.tokenizers.clone(),
        upstream: front.proxy.upstream.clone(),
        shares: front.proxy.preparer.shares.clone(),
        given: Default::default(),
    }
}

/// Starts the background tasks.
fn spawn_background(
    front: &Front,
    credentials: Credentials,
    last_registry: cairn_index::Registry,
    tasks: &mut JoinSet<()>,
) {
    let Front {
        config, cluster, proxy, ..
    } = front;
    let (tokenizers, load_sync) = (&proxy.preparer.tokenizers, &proxy.tracker.load_sync);
    tasks.spawn(registry::sync(Arc::new(followers(front)), last_registry));
    let timers = proxy.tracker.timers.clone();
    tasks.spawn(async move { timers.run().await });
    tasks.spawn(proxy.upstream.clone().close_idle());
    tasks.spawn(samples::compare(tokenizers.clone(), proxy.metrics.clone()));
    let (routing, waiting_room) = (proxy.chooser.routing.clone(), proxy.waiting_room.clone());
    tasks.spawn(Driver::new(cluster.clone(), routing, waiting_room, proxy.upstream.clone()).run());
    tasks.spawn(console::watch(front.operator.clone()));
    let live = cluster.live.clone();
    let needs_loads = move || {
        let sections = live.sections();
        let own = sections.pools.iter().filter_map(|pool| pool.target_ttft_ms);
        let pools_have_slo = || own.chain([sections.queue.target_ttft_ms]).any(|ms| ms > 0);
        live.host.training.enabled || queue::settings::needs_headroom(&sections.queue, pools_have_slo)
    };
    let routing = proxy.chooser.routing.clone();
    tasks.spawn(crate::fleet::loads::run(
        cluster.clone(),
        routing,
        proxy.upstream.clone(),
        needs_loads,
    ));
    tasks.spawn(findings::publish(front.operator.clone()));
    tasks.spawn(crate::operator::adapters::keep_loaded(front.operator.clone()));
    if !config.index.is_empty() {
        let nodes = cairn_net::IndexMembers::open(&config.index, credentials.clone(), config.data_dir.as_ref());
        let nodes = Arc::new(nodes);
        let subscriber = FeedSubscriber {
            view: Arc::clone(cluster.view()),
            nodes: nodes.clone(),
            credentials: credentials.clone(),
            name: front.operator.name.clone(),
            cluster: config.cluster.clone(),
            sink: Arc::clone(load_sync) as Arc<dyn LoadSink>,
            metrics: front.proxy.metrics.clone(),
        };
        tasks.spawn(subscriber.run());
        let (checked, reports) = (cluster.clone(), load_sync.clone());
        let report = move |result| reports.report_at_once(result);
        tasks.spawn(async move { checked.store_check().run(checked.view(), report).await });
        tasks.spawn(Arc::clone(load_sync).publish(nodes, credentials));
    }
}

/// Rejects a configuration that names no engines, or files that don't exist: such a router would start but never serve
/// a request.
fn check_sources(config: &Config) -> Result<(), ConfigError> {
    config.validate_sources()?;
    check_tokenizer("tokenizer", &config.tokenizer)?;
    let mut pools = config.pool.iter().enumerate();
    pools.try_for_each(|(i, pool)| check_files(i, pool))
}

fn load_credentials(config: &Config) -> Result<Credentials, SecurityError> {
    config.effective_security().load_for(Caller::Router)
}

/// Reads the keys and makes the parts. The source is `None` if the router follows the cluster.
fn build(config: Config, credentials: &Credentials) -> Result<(Front, Option<FileSource>), StartError> {
    let config = config.with_training_defaults();
    let name = if config.name.is_empty() {
        format!("router-{}", uuid::Uuid::new_v4().simple())
    } else {
        config.name.clone()
    };
    let boot = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |d| d.as_millis());
    let shadow_policy = match config.shadow_policy.as_str() {
        "" => None,
        label => Some(
            PolicyConfig::from_label(label).map_err(|error| ConfigError::new("shadow_policy", error.to_string()))?,
        ),
    };
    let routing = Routing::new(RoutingConfig {
        router: RouterName(name.clone()),
        boot: u64::try_from(boot).unwrap_or(u64::MAX),
        seed: rand::random(),
        identity_seed: identity_seed(&config.cluster),
    });
    let routing = routing.and_then(|routing| configured(routing, &config));
    let routing = routing.map_err(|error| ConfigError::new("policy", error.to_string()))?;
    let engine_keys =
        EngineKeys::load(&config, credentials).map_err(|error| StartError::file(&error.field, error.problem))?;
    let live = Arc::new(Live::new(config.clone()));
    let files = (live.host.follow == Follow::File).then(|| FileSource::open(&live, &config, credentials));
    let files = files
        .transpose()
        .map_err(|problem| StartError::file("tenants", problem))?;
    for problem in files.iter().flat_map(FileSource::tolerated_problems) {
        tracing::warn!(problem, "a file of the tenants can't be used; the other files are used");
    }
    let routing = RoutingCore::new(routing, shadow_policy);
    Ok((assemble(live, name, routing, engine_keys, credentials), files))
}

/// FNV-1a hash of the cluster's name. All routers of a cluster use the same seed, so that they map an affinity id to
/// the same worker.
fn identity_seed(cluster: &str) -> u64 {
    cluster.bytes().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    })
}

async fn open_metrics_port(
    operator: &Arc<Operator>,
    credentials: &Credentials,
) -> Result<Option<OpsServer>, StartError> {
    let config = &operator.config;
    if config.metrics_listen.is_empty() {
        return Ok(None);
    }
    let address = parse_address("metrics_listen", &config.metrics_listen)?;
    config.security.check_metrics_bind(address)?;
    let (for_ready, for_status, for_scrape) = (operator.clone(), operator.clone(), operator.clone());
    let state = OpsState {
        registry: operator.metrics.registry.clone(),
        ready: Box::new(move || ready(&for_ready.config, &for_ready.admission, &for_ready.cluster)),
        ready_without_engines: Some(Box::new({
            let operator = operator.clone();
            move || ready_without_engines(&operator.admission, &operator.cluster)
        })),
        status: Some(Box::new(move || crate::pages::to_json(&status_page::make(&for_status)))),
        before_scrape: Some(Box::new(move || endpoints::update_gauges(&for_scrape))),
    };
    let guard = credentials.operators_guard(address)?.map(OpsGuard::from);
    let ops = serve_ops(address, state, guard)
        .await
        .map_err(|source| StartError::Bind {
            address: config.metrics_listen.clone(),
            field: "metrics_listen",
            source,
        })?;
    Ok(Some(ops))
}

impl Running {
    /// Base URL of the port for clients.
    #[must_use]
    pub fn url(&self) -> String {
        let has_tls = self.front.config.security.tls_cert_file.is_some();
        format!("{}://{}", if has_tls { "https" } else { "http" }, self.addr)
    }

    /// Rejects new requests, waits for running ones up to the configured `drain_grace_ms`, and stops.
    pub async fn stop(self) {
        let grace = Duration::from_millis(self.front.config.drain_grace_ms);
        self.stop_within(grace).await;
    }

    /// Like [`Running::stop`] with another grace period. `/readyz` fails immediately; `/livez` succeeds until the end.
    pub async fn stop_within(mut self, grace: Duration) {
        self.front.admission.start_draining();
        let (operator, cluster) = (&self.front.operator, &self.front.cluster);
        // A router that is cut off can't tell the index, so it may still start without it.
        if operator.config.follow == Follow::Cluster && cluster.view().state() == ViewState::Current {
            cluster.live.departure.leave();
        }
        operator.load_sync.send_notes(findings::notes(operator));
        let notes_sent = tokio::time::Instant::now() + LAST_NOTES_TIME;
        self.front.waiting_room.stop();
        self.shutdown.drain.cancel();
        let admission = &self.front.admission;
        if self.picker.is_some() {
            // Gateways need a health check to notice.
            tokio::time::sleep(Duration::from_millis(self.front.config.picker.shutdown_delay_ms)).await;
        }
        let drained = async {
            if let Some(picker) = &self.picker {
                picker.close().await;
            }
            admission.idle().await;
        };
        if tokio::time::timeout(grace, drained).await.is_err() {
            tracing::warn!(
                requests = admission.in_flight(),
                "the grace period has ended; aborting the remaining requests"
            );
        }
        self.shutdown.stop.cancel();
        self.shutdown.connections.close();
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, self.shutdown.connections.wait()).await;
        if !self.front.config.index.is_empty() {
            tokio::time::sleep_until(notes_sent).await;
        }
        self.tasks.shutdown().await;
    }

    /// Returns if the router can't continue, because one of its tasks has ended.
    pub async fn wait(&mut self) {
        self.tasks.join_next().await;
    }
}

#[cfg(test)]
mod tests;
