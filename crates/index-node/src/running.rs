//! Starts and stops an index node.

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use cairn_index::IndexState;
use cairn_net::security::{Credentials, SecurityError};
use cairn_net::why_not_listening;
use cairn_proto::v1;
use cairn_raft_store::{Consensus, DiskLimits, OpenError, Options, Retention};
use cairn_telemetry::{OpsGuard, OpsServer, OpsState, SharedRegistry, credential_metrics, serve_ops};
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::addresses;
use crate::batcher::Batcher;
use crate::bootstrap::{self, BootstrapError};
use crate::config::{Config, ConfigError, bare_address, is_unspecified};
use crate::disk_alarm;
use crate::feature_levels::{self, Subscribers};
use crate::feed_log::FeedLog;
use crate::feed_snapshot::FeedSnapshots;
use crate::leadership;
use crate::leases::{self, Leases};
use crate::lmcache;
use crate::load_relay;
use crate::load_sync::LoadHub;
use crate::metrics::Metrics;
use crate::node::Node;
use crate::peers::Peers;
use crate::recovery;
use crate::service;

/// How long a stop waits for open streams.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);
const MIB: u64 = 1 << 20;

/// Why an index node didn't start, or can't continue.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The configuration is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// A security file is invalid.
    #[error(transparent)]
    Security(#[from] SecurityError),
    /// The address is in use, or belongs to another host.
    #[error("can't listen on {address}: {}", why_not_listening(source, field))]
    Bind {
        /// The address to listen on.
        address: SocketAddr,
        /// The setting.
        field: &'static str,
        /// The error of the operating system.
        #[source]
        source: std::io::Error,
    },
    /// The data directory, the log or the snapshot can't be used.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The node can't become a member of the cluster.
    #[error(transparent)]
    Bootstrap(#[from] BootstrapError),
    /// The gRPC server ended.
    #[error("the gRPC server ended: {0}")]
    Server(String),
    /// Raft ended, or the node can't become a member.
    #[error("the node can't continue: {0}")]
    Core(String),
}

/// A running index node.
pub struct Running {
    /// gRPC address.
    pub address: SocketAddr,
    /// Address of `/metrics`, `/livez` and `/readyz`.
    pub ops_address: Option<SocketAddr>,
    /// Address of the coordinator API for LMCache's servers.
    pub lmcache_address: Option<SocketAddr>,
    node: Arc<Node>,
    stopping: CancellationToken,
    server: JoinHandle<Result<(), tonic::transport::Error>>,
    fatal: watch::Receiver<Option<String>>,
    _ops: Option<OpsServer>,
}

/// Starts an index node. The node accepts connections when this returns, and is ready once a leader is known.
///
/// # Errors
/// [`StartError`], with cause and remedy.
pub fn start(config: Config) -> Pin<Box<dyn Future<Output = Result<Running, StartError>> + Send>> {
    // Boxed, so that the future is compiled in this crate and not again in each binary that starts a node.
    Box::pin(open(config))
}

async fn open(config: Config) -> Result<Running, StartError> {
    config.validate()?;
    let address = config.listen;
    let bound = TcpListener::bind(address).await;
    let listener = bound.map_err(|source| StartError::Bind {
        address,
        field: "listen",
        source,
    })?;
    start_on(config, listener).await
}

/// Makes a stopped node the only member of the cluster and keeps the data. For clusters that lost a majority for good:
/// the other members are queried first.
///
/// # Errors
/// [`StartError`], with cause and remedy.
pub async fn recover(config: Config) -> Result<(), StartError> {
    config.validate()?;
    let advertise = advertised(&config, config.listen);
    let peers = Peers::new(Arc::new(config.security.load()?));
    let check = |members| recovery::check_majority_is_lost(&config, &peers, members);
    cairn_raft_store::force_new_cluster_if(options(&config), &advertise, check).await?;
    Ok(())
}

/// Writes a saved state into the empty data directory of a node, which is then the only member of a new cluster.
///
/// # Errors
/// [`StartError`], with cause and remedy.
pub async fn restore(config: Config, mut state: IndexState) -> Result<(), StartError> {
    config.validate()?;
    let saved = &state.registry().cluster;
    if *saved != config.cluster {
        let problem = format!("the snapshot is of cluster `{saved}`; use the same name");
        return Err(ConfigError::Invalid {
            field: "cluster",
            problem,
        }
        .into());
    }
    let advertise = advertised(&config, config.listen);
    crate::lmcache::restored::mark_gap(&mut state);
    crate::history::mark_restored(&mut state);
    cairn_raft_store::restore(options(&config), &advertise, state).await?;
    Ok(())
}

/// Like [`start`], on a bound listener.
///
/// # Errors
/// As [`start`].
pub async fn start_on(mut config: Config, listener: TcpListener) -> Result<Running, StartError> {
    config.validate()?;
    let credentials = Arc::new(config.security.load()?);
    let unknown = |source| StartError::Bind {
        address: config.listen,
        field: "listen",
        source,
    };
    let address = listener.local_addr().map_err(unknown)?;
    let has_configured_address = configured_address(&config).is_some();
    config.advertise = advertised(&config, address);

    let registry = SharedRegistry::new();
    credentials.watch(credential_metrics(&registry));
    let metrics = Metrics::new(&registry);
    let peers = Peers::new(credentials.clone());
    let feed = Arc::new(FeedLog::default());
    let consensus = Consensus::open(options(&config), Arc::new(peers.clone()), feed.clone()).await?;
    let election = Duration::from_millis(config.election_timeout_ms);
    let leadership = leadership::watch(consensus.clone(), peers.clone(), election);
    let stopping = CancellationToken::new();
    let window = Duration::from_millis(config.batch_window_ms);
    let node = Arc::new(Node {
        batcher: Batcher::start(consensus.clone(), window, metrics.clone()),
        consensus,
        leadership,
        peers,
        feed,
        snapshots: FeedSnapshots::default(),
        subscribers: Subscribers::default(),
        loads: Arc::new(LoadHub::open(&config.data_dir)),
        leases: Leases::default(),
        changing: tokio::sync::Mutex::default(),
        started: std::time::Instant::now(),
        metrics,
        has_configured_address,
        starvation: Mutex::default(),
        waits_for: Mutex::default(),
        other_directory: OnceLock::new(),
        stopping: stopping.clone(),
        config,
    });
    let router = service::router(credentials.server_builder(), node.clone(), &credentials);
    let incoming = credentials.incoming(listener);
    let stopped = stopping.clone().cancelled_owned();
    let server = tokio::spawn(router.serve_with_incoming_shutdown(incoming, stopped));

    let (fatal_sender, fatal) = watch::channel(None);
    tokio::spawn(watch_raft(node.clone(), fatal_sender.clone()));
    tokio::spawn(leases::run(Arc::downgrade(&node)));
    tokio::spawn(load_relay::run(Arc::downgrade(&node)));
    tokio::spawn(bootstrap::init_cluster(Arc::downgrade(&node)));
    tokio::spawn(feature_levels::run(Arc::downgrade(&node)));
    tokio::spawn(crate::router_census::run(Arc::downgrade(&node)));
    tokio::spawn(crate::chronicle::run(Arc::downgrade(&node)));
    tokio::spawn(disk_alarm::run(Arc::downgrade(&node)));
    tokio::spawn(crate::starvation::run(Arc::downgrade(&node)));
    tokio::spawn(watch_addresses(Arc::downgrade(&node), fatal_sender.clone()));
    tokio::spawn(become_member(node.clone(), fatal_sender));

    let ops = match node.config.metrics_listen {
        Some(address) => Some(serve_metrics(address, registry, &node, &credentials).await?),
        None => None,
    };
    let lmcache_address = match node.config.lmcache_listen {
        Some(address) => {
            let rule = node.config.lmcache_rule()?;
            let started = lmcache::start(address, rule, node.clone(), (*credentials).clone()).await;
            Some(started.map_err(|source| StartError::Bind {
                address,
                field: "lmcache_listen",
                source,
            })?)
        }
        None => None,
    };
    tracing::info!(node = node.config.node_id, cluster = node.config.cluster, %address, "index node started");
    let ops_address = ops.as_ref().map(|ops| ops.addr);
    Ok(Running {
        address,
        ops_address,
        lmcache_address,
        node,
        stopping,
        server,
        fatal,
        _ops: ops,
    })
}

/// The address at which others reach this node, if the configuration has one.
fn configured_address(config: &Config) -> Option<&str> {
    let listed = config.initial_members.iter().find(|member| member.id == config.node_id);
    let address = match config.advertise.as_str() {
        "" => listed?.address.as_str(),
        given => given,
    };
    Some(bare_address(address)).filter(|address| !is_unspecified(address))
}

fn advertised(config: &Config, bound: SocketAddr) -> String {
    configured_address(config).map_or_else(|| bound.to_string(), str::to_owned)
}

fn options(config: &Config) -> Options {
    let store = rand::random::<u64>();
    Options {
        heartbeat: Duration::from_millis(config.heartbeat_interval_ms),
        election: Duration::from_millis(config.election_timeout_ms),
        retention: Retention {
            snapshot_after_bytes: config.snapshot_threshold_mib * MIB,
            keep_log_for: Duration::from_secs(config.log_retention_s),
            keep_log_bytes_max: config.log_retention_max_mib * MIB,
            ..Retention::default()
        },
        disk: DiskLimits {
            free_bytes_min: config.min_free_disk_mib * MIB,
            quota_bytes: (config.disk_quota_mib > 0).then_some(config.disk_quota_mib * MIB),
        },
        ..Options::new(config.data_dir.clone(), &config.cluster, config.node_id, store)
    }
}

async fn serve_metrics(
    address: SocketAddr,
    registry: SharedRegistry,
    node: &Arc<Node>,
    credentials: &Credentials,
) -> Result<OpsServer, StartError> {
    let guard = credentials.operators_guard(address)?.map(OpsGuard::from);
    let (ready, scraped) = (Arc::downgrade(node), Arc::downgrade(node));
    let state = OpsState {
        ready_without_engines: None,
        registry,
        ready: Box::new(move || match ready.upgrade() {
            Some(node) => node.ready(),
            None => Err("stopped".to_owned()),
        }),
        status: None,
        before_scrape: Some(Box::new(move || {
            if let Some(node) = scraped.upgrade() {
                node.refresh_metrics();
            }
        })),
    };
    serve_ops(address, state, guard)
        .await
        .map_err(|source| StartError::Bind {
            address,
            field: "metrics_listen",
            source,
        })
}

async fn become_member(node: Arc<Node>, fatal: watch::Sender<Option<String>>) {
    let joined = tokio::select! {
        () = node.stopping.cancelled() => return,
        joined = bootstrap::run(&node) => joined,
    };
    if let Err(error) = joined {
        tracing::error!(%error, "can't become a member of the cluster");
        fatal.send_replace(Some(error.to_string()));
    }
}

async fn watch_addresses(node: Weak<Node>, fatal: watch::Sender<Option<String>>) {
    if let Err(error) = addresses::run(node).await {
        tracing::error!(%error, "this node can't continue");
        fatal.send_replace(Some(error.to_string()));
    }
}

/// Reports the end of Raft, unless the node is being stopped.
async fn watch_raft(node: Arc<Node>, fatal: watch::Sender<Option<String>>) {
    let mut leadership = node.leadership.clone();
    let stopped = async {
        match leadership.wait_for(|now| now.stopped.is_some()).await {
            Ok(now) => now.stopped.clone().unwrap_or_default(),
            Err(_) => "Raft has ended".to_owned(),
        }
    };
    tokio::select! {
        () = node.stopping.cancelled() => {}
        reason = stopped => {
            tracing::error!(reason, "Raft has ended");
            fatal.send_replace(Some(reason));
        }
    }
}

impl Running {
    /// Returns only when the node can't continue.
    ///
    /// # Errors
    /// Always, with the reason.
    pub async fn wait(&mut self) -> Result<(), StartError> {
        tokio::select! {
            ended = &mut self.server => {
                let reason = match ended {
                    Ok(Ok(())) => "it was stopped".to_owned(),
                    Ok(Err(error)) => error.to_string(),
                    Err(error) => error.to_string(),
                };
                Err(StartError::Server(reason))
            }
            fatal = self.fatal.wait_for(Option::is_some) => {
                let reason = fatal.map(|reason| reason.clone().unwrap_or_default());
                Err(StartError::Core(reason.unwrap_or_else(|_| "Raft has ended".to_owned())))
            }
        }
    }

    /// Whether the node can serve agents and routers.
    ///
    /// # Errors
    /// The reason why the node isn't ready.
    pub fn ready(&self) -> Result<(), String> {
        self.node.ready()
    }

    /// State of this node as a member.
    #[must_use]
    pub fn member(&self) -> v1::Member {
        self.node.own_member()
    }

    /// Hands leadership over if this node leads, ends open streams, stops Raft and closes the data directory.
    pub async fn stop(mut self) {
        self.node.consensus.hand_over(|_| true).await;
        self.stopping.cancel();
        if tokio::time::timeout(STOP_TIMEOUT, &mut self.server).await.is_err() {
            self.server.abort();
        }
        let consensus = self.node.consensus.clone();
        drop(self);
        if !consensus.close().await {
            tracing::warn!("the data directory is still in use; its lock is released when this process exits");
        }
    }
}
