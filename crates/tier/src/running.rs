//! Starts and stops a tier.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use cairn_net::security::{Caller, Credentials, SecurityError};
use cairn_net::why_not_listening;
use cairn_telemetry::{OpsGuard, OpsServer, OpsState, SharedRegistry, credential_metrics, serve_ops};
use serde_json::json;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::config::{Config, ConfigError, is_loopback};
use crate::filter::PublishedFilter;
use crate::host_memory;
use crate::metrics::Metrics;
use crate::session::Session;
use crate::siblings::Siblings;
use crate::store::Store;
use crate::tier::Tier;
use crate::users::Users;
use crate::wire::Socket;

/// Maximum number of clients. An engine has some ten connections per GPU.
const CONNECTIONS_MAX: usize = 10_000;
/// Memory that the process needs in addition to the values.
const OVERHEAD_MIB: u64 = 100;
/// Maximum time for a TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause after a failed accept, for example without free file descriptors, so that the loop doesn't spin.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// Idle time after which a client's host is probed.
const KEEPALIVE: Duration = Duration::from_secs(60);
/// How long a shutdown waits for commands that are running.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

/// Why the tier couldn't start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The configuration or a password file is invalid.
    #[error("{0}")]
    Config(#[from] ConfigError),
    /// The token or certificate files are invalid.
    #[error("{0}")]
    Security(#[from] SecurityError),
    /// A port can't be opened.
    #[error("can't listen on {address}: {}", why_not_listening(source, field))]
    Listen {
        /// The configured address.
        address: SocketAddr,
        /// The configuration field that holds the address.
        field: &'static str,
        /// The cause.
        source: io::Error,
    },
}

/// A running tier.
pub struct Running {
    /// Address for engines.
    pub address: SocketAddr,
    /// Address of the metrics port.
    pub ops: SocketAddr,
    stop: CancellationToken,
    tasks: TaskTracker,
    ops_server: OpsServer,
}

/// Starts a tier.
///
/// # Errors
/// When the configuration is invalid, or a file or a port can't be used.
pub fn start(config: Config) -> Pin<Box<dyn Future<Output = Result<Running, StartError>> + Send>> {
    // The box makes the compiler generate the tier's code in this crate, not in every binary that calls this function.
    Box::pin(open(config))
}

/// Checks a configuration and the referenced files. Opens no port and writes nothing.
///
/// # Errors
/// As [`start`].
pub fn check(config: &Config) -> Result<(), StartError> {
    config.validate()?;
    let credentials = config.security.load_for(Caller::Operator)?;
    credentials.operators_guard(config.metrics.listen)?;
    Users::load(&config.users, &credentials)?;
    Ok(())
}

async fn open(config: Config) -> Result<Running, StartError> {
    config.validate()?;
    let credentials = config.security.load_for(Caller::Operator)?;
    let users = Users::load(&config.users, &credentials)?;
    let registry = SharedRegistry::new();
    credentials.watch(credential_metrics(&registry));
    let failed = |address, field| move |source| StartError::Listen { address, field, source };
    let listener = TcpListener::bind(config.listen)
        .await
        .map_err(failed(config.listen, "listen"))?;
    let address = listener.local_addr().map_err(failed(config.listen, "listen"))?;
    let store = Store::new(&config);
    let instance = format!("{:032x}", rand::random::<u128>());
    let siblings = Siblings::new(
        &config,
        credentials.clone(),
        users.clone(),
        store.memory.clone(),
        &instance,
    );
    let filter_age = Duration::from_millis(config.sibling_refresh_ms / 2);
    let tier = Arc::new(Tier {
        instance,
        metrics: Metrics::register(&registry, &users.names(), config.memory_mib << 20),
        filters: (0..users.count()).map(|_| PublishedFilter::new(filter_age)).collect(),
        store,
        users,
        tls: config.uses_tls().then(|| credentials.clone()),
        siblings: Arc::new(siblings),
        port: address.port(),
    });
    let ops = open_metrics_port(&config, &credentials, registry, tier.clone()).await?;
    if !is_loopback(address.ip()) && !config.uses_tls() {
        tracing::warn!(%address, "clients of other hosts send passwords and values without TLS; restrict who can reach this port");
    }
    let memory_mib = config.memory_mib;
    if let Some(limit_mib) = host_memory::limit_mib().filter(|limit| memory_mib + OVERHEAD_MIB > *limit) {
        let problem =
            format!("this process may use only {limit_mib} MiB, so the system ends it when the tier fills up");
        cairn_telemetry::ConfigWarning::new("memory_mib", problem, "lower it")
            .costly()
            .report();
    }
    let (stop, tasks) = (CancellationToken::new(), TaskTracker::new());
    if !config.siblings.is_empty() {
        tasks.spawn(stop.clone().run_until_cancelled_owned(tier.siblings.clone().run()));
    }
    let accepting = accept(tier, listener, stop.clone(), tasks.clone());
    tasks.spawn(stop.clone().run_until_cancelled_owned(accepting));
    tracing::info!(%address, metrics = %ops.addr, memory_mib = config.memory_mib, "tier started");
    Ok(Running {
        address,
        ops: ops.addr,
        stop,
        tasks,
        ops_server: ops,
    })
}

async fn open_metrics_port(
    config: &Config,
    credentials: &Credentials,
    registry: SharedRegistry,
    tier: Arc<Tier>,
) -> Result<OpsServer, StartError> {
    let address = config.metrics.listen;
    let for_status = tier.clone();
    let state = OpsState {
        ready_without_engines: None,
        registry,
        // The port for engines is open by now, and the tier needs nothing else.
        ready: Box::new(|| Ok(())),
        status: Some(Box::new(move || status(&for_status).to_string())),
        before_scrape: Some(Box::new(move || tier.metrics.update(&tier.store, &tier.siblings))),
    };
    let guard = credentials.operators_guard(address)?.map(OpsGuard::from);
    serve_ops(address, state, guard)
        .await
        .map_err(|source| StartError::Listen {
            address,
            field: "metrics.listen",
            source,
        })
}

fn status(tier: &Tier) -> serde_json::Value {
    let users = (0..).zip(tier.users.names()).map(|(user, name)| {
        let (values, usage) = (tier.values(user), tier.values(user).usage(user));
        json!({
            "name": name,
            "keys": usage.keys,
            "bytes": usage.bytes,
            "capacity_bytes": values.capacity(),
            "capacity_is_shared": !tier.store.has_quota(user),
            "evictions": usage.evictions,
        })
    });
    json!({"users": users.collect::<Vec<_>>(), "siblings": tier.siblings.status(),
           "config_warnings": cairn_telemetry::ConfigWarning::all()})
}

async fn accept(tier: Arc<Tier>, listener: TcpListener, stop: CancellationToken, tasks: TaskTracker) {
    let slots = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    for id in 1.. {
        // More clients wait in the listener's queue.
        let Ok(slot) = slots.clone().acquire_owned().await else {
            return;
        };
        let stream = loop {
            match listener.accept().await {
                Ok((stream, _)) => break stream,
                Err(error) => {
                    tracing::debug!(%error, "accepting a connection failed");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        };
        let (tier, stop) = (tier.clone(), stop.clone());
        tasks.spawn(async move {
            tier.metrics.connections.inc();
            match stop.run_until_cancelled(serve(tier.clone(), stream, id)).await {
                Some(Ok(())) | None => {}
                Some(Err(error)) => tracing::debug!(client = id, %error, "connection closed"),
            }
            tier.metrics.connections.dec();
            drop(slot);
        });
    }
}

async fn serve(tier: Arc<Tier>, stream: TcpStream, id: i64) -> io::Result<()> {
    stream.set_nodelay(true)?;
    SockRef::from(&stream).set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE))?;
    let socket = match tier.tls.as_ref().and_then(Credentials::http_server_tls) {
        None => Socket::Plain(stream),
        Some(tls) => match tokio::time::timeout(HANDSHAKE_TIMEOUT, TlsAcceptor::from(tls).accept(stream)).await {
            Ok(stream) => Socket::Tls(Box::new(stream?.into())),
            Err(_) => return Err(io::ErrorKind::TimedOut.into()),
        },
    };
    Session::run(tier, socket, id).await
}

impl Running {
    /// Waits until the tier is stopped. The tier never stops on its own.
    pub async fn wait(&mut self) {
        self.stop.cancelled().await;
    }

    /// Closes the ports, then all connections.
    pub async fn stop(self) {
        drop(self.ops_server);
        self.stop.cancel();
        self.tasks.close();
        // Tasks end at their next wait, so this is quick.
        let _ = tokio::time::timeout(STOP_TIMEOUT, self.tasks.wait()).await;
    }
}
