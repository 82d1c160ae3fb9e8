//! The state that all endpoints share: the ranks of the current incarnation, adapters and injected faults.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU8, AtomicUsize, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

use cairn_fleet::Link;
use cairn_fleet::engine_model::InvalidModel;
use cairn_net::security::Credentials;
use cairn_tokens::ModelTokens;
use parking_lot::{Mutex, RwLock};
use tokio_util::sync::CancellationToken;

use crate::config::{ADAPTERS_MAX, AdapterConfig, Config};
use crate::directory::Directory;
use crate::events::{AdmittedHosts, Encoder, Losses, Publisher, PublisherSetup};
use crate::rank::{self, Command, Rank, RankSetup, RequestIds};
use crate::text_generator::TextGenerator;

/// The state that a simulated restart replaces.
pub(crate) struct Incarnation {
    pub(crate) ranks: Vec<Rank>,
    /// Identifies this incarnation on the side channel.
    pub(crate) engine_id: String,
    /// Start time in Unix seconds.
    pub(crate) started: f64,
    shutdown: CancellationToken,
}

/// Why the ranks failed to start.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StartRanksError {
    #[error("can't open the event socket: {0}")]
    Events(String),
    #[error("can't write to cache.directory: {0}")]
    Directory(std::io::Error),
    #[error(transparent)]
    Model(#[from] InvalidModel),
}

/// Which part of the engine hangs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub(crate) enum Hang {
    /// Nothing hangs.
    None = 0,
    /// The scheduler hangs. Endpoints that need no computation still respond.
    Core = 1,
    /// The whole engine hangs: connections are accepted, but get no response.
    All = 2,
}

/// Faults injected through `/sim/...`.
#[derive(Default)]
pub(crate) struct Faults {
    /// Number of requests still to reject with status 503. Negative: all, until changed.
    pub(crate) unavailable: AtomicI64,
    /// Number of requests still to reject as SGLang does when the queue is full. Negative: all, until changed.
    pub(crate) queue_full: AtomicI64,
    /// Time in ms by which health checks are answered late.
    pub(crate) health_delay_ms: AtomicUsize,
    /// Number of response streams still to abort. Negative: all, until changed.
    pub(crate) cut_streams: AtomicI64,
    /// Number of chunks that an aborted stream still sends.
    pub(crate) cut_after: AtomicUsize,
    /// Whether connections are closed without a response, as if the process were down.
    pub(crate) down: AtomicBool,
    /// The faulty transfer paths, by the port of the prefill engine's side channel; `None` stands for all others.
    pub(crate) paths: Mutex<BTreeMap<Option<u16>, Link>>,
    hang: AtomicU8,
}

impl Faults {
    pub(crate) fn hang(&self) -> Hang {
        match self.hang.load(Ordering::Relaxed) {
            0 => Hang::None,
            1 => Hang::Core,
            _ => Hang::All,
        }
    }

    /// The path from the prefill engine whose side channel has this port.
    pub(crate) fn path(&self, port: u16) -> Link {
        let paths = self.paths.lock();
        paths.get(&Some(port)).or(paths.get(&None)).copied().unwrap_or_default()
    }

    pub(crate) fn set_hang(&self, hang: Hang) {
        self.hang.store(hang as u8, Ordering::Relaxed);
    }

    /// Decrements a fault counter and returns whether the fault applies. Negative counters always apply.
    pub(crate) fn consume(counter: &AtomicI64) -> bool {
        let take = |left: i64| (left > 0).then(|| left - 1);
        match counter.try_update(Ordering::Relaxed, Ordering::Relaxed, take) {
            Ok(_) => true,
            Err(left) => left < 0,
        }
    }
}

/// The state that all endpoints share.
pub(crate) struct Engine {
    pub(crate) config: Config,
    pub(crate) credentials: Credentials,
    /// The hosts that may connect to the event sockets.
    pub(crate) hosts: AdmittedHosts,
    pub(crate) tokens: Arc<ModelTokens>,
    pub(crate) converter: crate::Converter,
    pub(crate) generator: TextGenerator,
    pub(crate) ids: RequestIds,
    pub(crate) faults: Faults,
    pub(crate) losses: Vec<Arc<Losses>>,
    pub(crate) sleeping: AtomicBool,
    /// Whether the scheduler was paused by a client.
    pub(crate) paused: AtomicBool,
    /// Number of requests in progress.
    pub(crate) load: AtomicUsize,
    pub(crate) side_channel: Option<SocketAddr>,
    /// Start time of the process in Unix seconds.
    pub(crate) created: u64,
    adapters: RwLock<Vec<AdapterConfig>>,
    incarnation: RwLock<Arc<Incarnation>>,
    restarting: tokio::sync::Mutex<()>,
}

impl Engine {
    /// Starts the ranks.
    pub(crate) async fn new(
        config: Config,
        credentials: Credentials,
        (tokens, converter): (Arc<ModelTokens>, crate::Converter),
        generator: TextGenerator,
        side_channel: Option<SocketAddr>,
    ) -> Result<Self, StartRanksError> {
        let losses: Vec<Arc<Losses>> = (0..config.ranks()).map(|_| Arc::default()).collect();
        let hosts = AdmittedHosts::default();
        let incarnation = start_ranks(&config, &losses, &hosts, None).await?;
        Ok(Self {
            adapters: RwLock::new(config.adapters.clone()),
            incarnation: RwLock::new(Arc::new(incarnation)),
            faults: Faults::default(),
            ids: RequestIds::default(),
            sleeping: AtomicBool::new(false),
            paused: AtomicBool::new(false),
            load: AtomicUsize::new(0),
            created: unix_seconds() as u64,
            restarting: tokio::sync::Mutex::default(),
            losses,
            config,
            credentials,
            hosts,
            tokens,
            converter,
            generator,
            side_channel,
        })
    }

    /// The current incarnation.
    pub(crate) fn incarnation(&self) -> Arc<Incarnation> {
        self.incarnation.read().clone()
    }

    /// Stops all ranks.
    pub(crate) fn stop(&self) {
        self.incarnation().shutdown.cancel();
    }

    /// Simulates a restart: aborts all requests, waits for `down`, and starts with an empty cache on the same ports.
    pub(crate) async fn restart(&self, down: std::time::Duration) -> Result<(), StartRanksError> {
        let _one_at_a_time = self.restarting.lock().await;
        let old = self.incarnation();
        self.faults.down.store(true, Ordering::Relaxed);
        old.shutdown.cancel();
        tokio::time::sleep(down).await;
        let started = start_ranks(&self.config, &self.losses, &self.hosts, Some(&old)).await;
        self.faults.down.store(false, Ordering::Relaxed);
        self.sleeping.store(false, Ordering::Relaxed);
        self.paused.store(false, Ordering::Relaxed);
        self.faults.set_hang(Hang::None);
        *self.incarnation.write() = Arc::new(started?);
        *self.adapters.write() = self.config.adapters.clone();
        Ok(())
    }

    /// Sends a command to every rank.
    pub(crate) async fn broadcast(&self, command: impl Fn() -> Command) {
        for rank in &self.incarnation().ranks {
            // Sending fails only if a restart replaced the rank; the new rank starts with the defaults.
            let _ = rank.send(command()).await;
        }
    }

    /// The loaded adapters.
    pub(crate) fn adapters(&self) -> Vec<AdapterConfig> {
        self.adapters.read().clone()
    }

    /// Whether an adapter is loaded.
    pub(crate) fn has_adapter(&self, name: &str) -> bool {
        self.adapters.read().iter().any(|adapter| adapter.name == name)
    }

    /// Loads an adapter. The error is a message for the client.
    pub(crate) fn load_adapter(&self, adapter: AdapterConfig) -> Result<(), String> {
        let mut adapters = self.adapters.write();
        if adapter.name == self.config.model || adapters.iter().any(|known| known.name == adapter.name) {
            return Err(format!("the adapter `{}` is already loaded", adapter.name));
        }
        if adapters.len() >= ADAPTERS_MAX {
            return Err(format!(
                "the limit of {ADAPTERS_MAX} adapters is reached; unload one first"
            ));
        }
        adapters.push(adapter);
        Ok(())
    }

    /// Unloads an adapter. Returns `false` if the adapter isn't loaded.
    pub(crate) fn unload_adapter(&self, name: &str) -> bool {
        let mut adapters = self.adapters.write();
        let before = adapters.len();
        adapters.retain(|adapter| adapter.name != name);
        adapters.len() < before
    }
}

async fn start_ranks(
    config: &Config,
    losses: &[Arc<Losses>],
    hosts: &AdmittedHosts,
    before: Option<&Incarnation>,
) -> Result<Incarnation, StartRanksError> {
    let shutdown = CancellationToken::new();
    let seed = if config.seed == 0 { rand::random() } else { config.seed };
    let directory = Directory::open(config).map_err(StartRanksError::Directory)?;
    let mut setups = Vec::with_capacity(losses.len());
    for (index, losses) in losses.iter().enumerate() {
        let number = config.first_rank + index as u32;
        let old = before.and_then(|incarnation| incarnation.ranks.get(index));
        let events = if config.events.enabled {
            let events = &config.events;
            let endpoint = old.and_then(|rank| rank.endpoint.clone());
            let replay = old.and_then(|rank| rank.replay_endpoint.clone());
            let replay_enabled = !events.replay_endpoint.is_empty();
            let encoder = Encoder::new(
                events.event_format,
                events.hashes,
                events.self_describing,
                config.cache.block_size,
                number,
            )
            .with_groups(config.cache.sliding_window, config.cache.cpu_chunk_blocks);
            let setup = PublisherSetup {
                endpoint: endpoint.unwrap_or_else(|| rank_endpoint(&events.endpoint, number as u16)),
                replay_endpoint: replay_enabled
                    .then(|| replay.unwrap_or_else(|| rank_endpoint(&events.replay_endpoint, number as u16))),
                encoder,
                losses: losses.clone(),
                hosts: hosts.clone(),
            };
            Some(Publisher::open(events, setup).await.map_err(StartRanksError::Events)?)
        } else {
            None
        };
        setups.push(RankSetup {
            model: config.model_config(seed),
            events,
            bind_events: config.events.bind,
            losses: losses.clone(),
            directory: directory.clone(),
            recomputes: config.transfer.recompute,
        });
    }
    let (mut ranks, together) = (Vec::new(), if config.is_lockstep() { setups.len() } else { 1 });
    while !setups.is_empty() {
        let group = setups.drain(..together).collect();
        ranks.extend(rank::spawn(group, config.timing.speed, shutdown.clone())?);
    }
    let engine_id = uuid::Uuid::new_v4().to_string();
    Ok(Incarnation {
        ranks,
        engine_id,
        started: unix_seconds(),
        shutdown,
    })
}

/// The endpoint of a rank: the configured port plus the rank. Port 0 stays 0, so each rank gets a free port.
fn rank_endpoint(endpoint: &str, rank: u16) -> String {
    match endpoint
        .rsplit_once(':')
        .and_then(|(host, port)| Some((host, port.parse::<u16>().ok()?)))
    {
        Some((host, port)) if port != 0 => format!("{host}:{}", port.saturating_add(rank)),
        Some(_) | None => endpoint.to_owned(),
    }
}

/// The current time in Unix seconds.
pub(crate) fn unix_seconds() -> f64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0.0, |since| since.as_secs_f64())
}
