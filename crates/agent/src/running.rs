//! Starting and stopping an agent.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use cairn_net::security::{Caller, Credentials, SecurityError};
use cairn_net::why_not_listening;
use cairn_telemetry::{OpsGuard, OpsServer, OpsState, SharedRegistry, credential_metrics, serve_ops};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::advertise::Advertiser;
use crate::clock::Clock;
use crate::config::{Config, ConfigError, KubernetesConfig, field};
use crate::deletion_cost::DeletionCosts;
use crate::directory;
use crate::discovery::kubernetes::{KubernetesError, PodWatch};
use crate::engine;
use crate::engine_context::EngineContext;
use crate::engine_http::{EngineHttp, EngineHttpError};
use crate::events::BoundSockets;
use crate::identity::{DataDir, DataDirError, host_name};
use crate::load_sync::LoadPublisher;
use crate::metrics::Metrics;
use crate::model_pools::ModelPools;
use crate::nodes::IndexNodes;
use crate::pod_engines::PodEngines;
use crate::source::{SourceContext, old_urls};
use crate::status::{EngineStatus, SourceStatus, StatusBoard, StoreStatus};
use crate::store;
use crate::uplink::Uplink;

/// Why the agent couldn't start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The configuration is invalid.
    #[error("{0}")]
    Config(#[from] ConfigError),
    /// The data directory can't be used.
    #[error("{0}")]
    DataDir(#[from] DataDirError),
    /// The token or certificate files, or an address, are invalid.
    #[error("{0}")]
    Security(#[from] SecurityError),
    /// An engine's URL, key file or CA file is invalid.
    #[error("{0}")]
    Engine(#[from] EngineHttpError),
    /// The Kubernetes API can't be used as configured.
    #[error("{0}")]
    Kubernetes(#[from] KubernetesError),
    /// The metrics port can't be opened.
    #[error("can't listen on {address}: {}", why_not_listening(source, "metrics.listen"))]
    Listen {
        /// The configured address.
        address: SocketAddr,
        /// The cause.
        source: std::io::Error,
    },
}

/// A running agent. Use [`Running::stop`] to end the agent: a drop doesn't write the last checkpoints.
pub struct Running {
    /// Address of the metrics port, which also serves `/livez`, `/readyz` and `/status`.
    pub ops: SocketAddr,
    /// Id under which the agent registers sources.
    pub agent_id: String,
    registry: SharedRegistry,
    board: StatusBoard,
    stop: CancellationToken,
    engines: JoinSet<()>,
    uplink: Uplink,
    _member_sync: AbortOnDropHandle<()>,
    _ops: OpsServer,
    _data_dir: DataDir,
}

/// Starts an agent. Engines and index nodes needn't run yet.
///
/// # Errors
/// When the configuration is invalid, or the data directory, a file or the metrics port can't be used.
pub fn start(config: Config) -> Pin<Box<dyn Future<Output = Result<Running, StartError>> + Send>> {
    // The box makes the compiler generate the agent's code in this crate, not in every binary that calls this function.
    Box::pin(open(config))
}

/// Checks a configuration and the referenced files. Opens no port and writes nothing.
///
/// # Errors
/// As [`start`].
pub fn check(mut config: Config) -> Result<(), StartError> {
    prepare(&mut config)?;
    let credentials = config.security.load_for(Caller::Agent)?;
    credentials.operators_guard(config.metrics.listen)?;
    for node in &config.index {
        credentials.check_address(node)?;
    }
    for engine in &config.engines {
        EngineHttp::new(&engine.url, engine.api_key_file.as_deref(), engine.ca_file.as_deref())?;
    }
    Ok(config.check_late_files()?)
}

/// Validates and completes the configuration. Returns whether there are engines.
fn prepare(config: &mut Config) -> Result<bool, StartError> {
    config.validate()?;
    directory::check(&config.directories)?;
    if let Some(kubernetes) = &config.kubernetes {
        kubernetes.watched_namespaces()?;
    }
    config.apply_engine_api_key();
    let has_engines = !config.engines.is_empty() || config.kubernetes.is_some();
    if !has_engines && config.stores.is_empty() && config.directories.is_empty() {
        return Err(field(
            "engine",
            "no engine is configured; add an [[engine]] section with url = \"http://127.0.0.1:8000\", or a [kubernetes] section",
        )
        .into());
    }
    Ok(has_engines)
}

async fn open(mut config: Config) -> Result<Running, StartError> {
    let has_engines = prepare(&mut config)?;
    // A Pod's own name changes with every update. The node's name is the same for the next agent there, which thus
    // takes over the engines at once.
    let node = config
        .kubernetes
        .as_ref()
        .map(KubernetesConfig::node_name)
        .unwrap_or_default();
    for name in [&mut config.agent.id, &mut config.agent.host] {
        if name.is_empty() {
            name.clone_from(&node);
        }
    }
    let credentials = config.security.load_for(Caller::Agent)?;
    let clients = config
        .engines
        .iter()
        .map(|engine| EngineHttp::new(&engine.url, engine.api_key_file.as_deref(), engine.ca_file.as_deref()))
        .collect::<Result<Vec<_>, _>>()?;
    let host = host_name(&config.agent);
    let data_dir = DataDir::open(&config.data_dir)?;
    let agent_id = data_dir.agent_id(&config.agent, &host)?;
    let registry = SharedRegistry::new();
    credentials.watch(credential_metrics(&registry));
    let metrics = Metrics::register(&registry);
    let board = StatusBoard::new(&agent_id, &host, config.kubernetes.is_some());
    let pods = match &config.kubernetes {
        Some(kubernetes) => Some(PodWatch::start(kubernetes, &metrics)?),
        None => None,
    };
    let nodes = Arc::new(IndexNodes::new(&config.index, credentials.clone(), &config.data_dir)?);
    let uplink = Uplink::start(
        nodes.clone(),
        metrics.clone(),
        Duration::from_millis(config.poll.audit_interval_ms),
    );
    let ops = open_metrics_port(config.metrics.listen, &credentials, &registry, &board, &uplink).await?;
    let context = SourceContext {
        clock: Clock::start(),
        limits: config.limits,
        poll: config.poll,
        uplink: uplink.clone(),
        bound_sockets: BoundSockets::new(config.limits),
        metrics,
        board: board.clone(),
        models: ModelPools::default(),
        renumbered: Arc::default(),
        leaving: Arc::default(),
        checkpoints: data_dir.checkpoints(),
        sample_ratio: config.telemetry.sample_ratio,
    };
    let boot = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_millis();
    let mut claims = directory::Claims::default();
    let directories = Vec::from_iter(
        config
            .directories
            .iter()
            .map(|each| (each.clone(), claims.add_directory(&config.data_dir))),
    );
    let engine_context = EngineContext {
        agent: agent_id.clone(),
        host,
        follows_stores: !config.stores.is_empty(),
        boot: u64::try_from(boot).unwrap_or(u64::MAX),
        load: LoadPublisher::start(nodes.clone()),
        advertiser: Arc::new(Advertiser::new(&config, &nodes.addresses())),
        followers: Arc::default(),
        pod: None,
    };
    let stop = CancellationToken::new();
    let mut engines = JoinSet::new();
    if let Some(pods) = pods {
        if let Some(interval) = config
            .kubernetes
            .as_ref()
            .and_then(KubernetesConfig::deletion_cost_interval)
        {
            let costs = DeletionCosts::new(&pods, engine_context.load.clone(), board.clone());
            let costs = stop.clone().run_until_cancelled_owned(costs.run(interval));
            engines.spawn(async move { costs.await.unwrap_or_default() });
        }
        let pod_engines = PodEngines::new(
            context.clone(),
            engine_context.clone(),
            claims.clone(),
            config.engines.clone(),
        );
        engines.spawn(pod_engines.run(pods, stop.clone()));
    } else {
        let (context, engine_context) = (context.clone(), engine_context.clone());
        engines.spawn(old_urls::run(
            config.engines.clone(),
            context,
            engine_context,
            stop.clone(),
        ));
    }
    for (engine, http) in config.engines.into_iter().zip(clients) {
        let run = engine::run(
            engine,
            http,
            context.clone(),
            engine_context.clone(),
            claims.clone(),
            stop.clone(),
        );
        engines.spawn(async move {
            run.await;
        });
    }
    for (directory, questions) in directories {
        engines.spawn(directory::run(
            directory,
            questions,
            context.clone(),
            engine_context.clone(),
            stop.child_token(),
        ));
    }
    for store in config.stores {
        let (context, engine_context) = (context.clone(), engine_context.clone());
        engines.spawn(store::run(store, context, engine_context, !has_engines, stop.clone()));
    }
    tracing::info!(agent = %agent_id, metrics = %ops.addr, "agent started");
    Ok(Running {
        ops: ops.addr,
        agent_id,
        registry,
        board,
        stop,
        engines,
        uplink,
        _member_sync: AbortOnDropHandle::new(tokio::spawn(nodes.sync_members())),
        _ops: ops,
        _data_dir: data_dir,
    })
}

async fn open_metrics_port(
    address: SocketAddr,
    credentials: &Credentials,
    registry: &SharedRegistry,
    board: &StatusBoard,
    uplink: &Uplink,
) -> Result<OpsServer, StartError> {
    let (ready_board, ready_uplink) = (board.clone(), uplink.state());
    let (status_board, status_uplink) = (board.clone(), uplink.clone());
    let state = OpsState {
        ready_without_engines: None,
        registry: registry.clone(),
        ready: Box::new(move || ready_board.ready(ready_uplink.borrow().up)),
        status: Some(Box::new(move || {
            let up = status_uplink.state().borrow().up;
            status_board.json(status_uplink.node(), up)
        })),
        before_scrape: None,
    };
    let guard = credentials.operators_guard(address)?.map(OpsGuard::from);
    serve_ops(address, state, guard)
        .await
        .map_err(|source| StartError::Listen { address, source })
}

impl Running {
    /// The agent's metrics.
    #[must_use]
    pub fn registry(&self) -> &SharedRegistry {
        &self.registry
    }

    /// State of all sources by name.
    #[must_use]
    pub fn sources(&self) -> BTreeMap<String, SourceStatus> {
        self.board.sources()
    }

    /// State of all engines by URL.
    #[must_use]
    pub fn engines(&self) -> BTreeMap<String, EngineStatus> {
        self.board.engines()
    }

    /// State of all stores by URL.
    #[must_use]
    pub fn stores(&self) -> BTreeMap<String, StoreStatus> {
        self.board.stores()
    }

    /// Checks that the agent is connected to the index and every source is registered.
    ///
    /// # Errors
    /// Names the first condition that isn't met.
    pub fn ready(&self) -> Result<(), String> {
        self.board.ready(self.uplink.state().borrow().up)
    }

    /// Waits until an engine's task panics. Without a bug in the agent this never returns.
    pub async fn wait(&mut self) {
        while let Some(result) = self.engines.join_next().await {
            if let Err(error) = result {
                tracing::error!(%error, "engine task panicked");
                return;
            }
        }
        std::future::pending().await
    }

    /// Stops all tasks after the last checkpoints are written, and closes the metrics port.
    pub async fn stop(mut self) {
        self.stop.cancel();
        while self.engines.join_next().await.is_some() {}
    }
}
