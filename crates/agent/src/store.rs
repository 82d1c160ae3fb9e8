//! Follows the KV chunks in one store, which engines write to through LMCache: `cairn tier`, Redis or Valkey.
//!
//! A session (`session`) passes on the store's keyspace events, and a listing of all keys. `pools` finds the pool of
//! each key: `key` reads the model's name from the key, and `ModelPools` has the pools of the agent's engines. The
//! chunks of a pool are one source of the index (`reports`). After a lost connection, a new session lists all keys
//! again, and the index gets the difference. Regular listings find the changes that no event announced.
//!
//! If several agents follow the same store, the first agent to register a source does the reporting. The others close
//! their session and wait until that agent's lease expires.

mod cluster;
mod connection;
pub mod key;
mod pools;
pub(crate) mod reports;
mod session;

use std::time::Duration;

use cairn_ingest::ChunkSource;
use cairn_net::security::Reloaded;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::access::AccessFiles;
use crate::clock::Backoff;
use crate::config::{EngineConfig, StoreAddress, StoreConfig};
use crate::engine_context::EngineContext;
use crate::source::SourceContext;
use crate::status::UnsafeClients;

use cluster::KnownNodes;
use connection::{Access, Connection, StoreError};
use pools::StorePools;
use session::{Message, Session};

/// Delays between sessions.
const RETRY_FIRST: Duration = Duration::from_millis(200);
const RETRY_LAST: Duration = Duration::from_secs(5);
/// A store that can't be reached for this long counts as empty: engines can't read the store either.
const GONE_AFTER: Duration = Duration::from_secs(10);
/// The number of keys is checked regularly. After this many consecutive checks that find too few, all keys are listed
/// again. One check isn't enough, because events of removed keys may be in flight.
const SHORT_CHECKS: u32 = 2;
/// Keys per second that regular listings read on average: two pages, whatever the size of the store.
const LISTED_KEYS_PER_S: u64 = 2_000;
/// Directory for the checkpoints of stores. The directory is separate, because checkpoints of engines are deleted with
/// their Pods.
const CHECKPOINTS: &str = "stores";
const PARTIAL: &str = "only one node of the cluster is followed, because it rejects CLUSTER SLOTS; allow the agent's user that \
                       command, and restart the agent";

/// Reads the unsafe clients of a tier once; `None` if the store doesn't count such clients.
///
/// # Errors
/// Why the store can't be read.
pub async fn read_unsafe_clients(config: &StoreConfig) -> Result<Option<UnsafeClients>, String> {
    let address = config.address()?;
    let read = async {
        let access = Access::clone(&Access::load(config, &address)?.current());
        let mut connection = Connection::open(&access, &address.host, address.port).await?;
        connection.unsafe_clients().await
    };
    read.await.map_err(|error| error.to_string())
}

/// Runs the task of one store until `stop` is cancelled. With `only_stores`, the agent has no engines, and a pool is
/// named after the model.
pub async fn run(
    config: StoreConfig,
    context: SourceContext,
    engine_context: EngineContext,
    only_stores: bool,
    stop: CancellationToken,
) {
    let (Ok(address), Ok(rule)) = (config.address(), config.rule()) else {
        return;
    };
    let contexts = (context.clone(), engine_context.clone());
    let directory = context.checkpoints.join(CHECKPOINTS);
    if let Err(error) = std::fs::create_dir_all(&directory) {
        tracing::warn!(path = %directory.display(), %error, "can't create the directory for checkpoints of stores");
    }
    let mut follower = Follower {
        nodes: KnownNodes::read(&directory, &config.url),
        name: config.url.trim_end_matches('/').to_owned(),
        address,
        pools: StorePools::new(config.clone(), rule, contexts, only_stores, stop.clone()),
        lost_at: None,
        files: None,
        config,
        context,
        engine_context,
    };
    tokio::select! {
        () = stop.cancelled() => {}
        () = follower.follow() => {}
    }
    follower.pools.ended().await;
    follower.context.board.drop_store(&follower.name);
}

struct Follower {
    config: StoreConfig,
    context: SourceContext,
    engine_context: EngineContext,
    /// The store's name in status and logs.
    name: String,
    address: StoreAddress,
    nodes: KnownNodes,
    /// The password and certificate authorities, once read.
    files: Option<Reloaded<AccessFiles<Access>>>,
    pools: StorePools,
    /// When the last session ended.
    lost_at: Option<Instant>,
}

impl Follower {
    /// Runs one session after the other.
    async fn follow(&mut self) {
        let mut backoff = Backoff::new(RETRY_FIRST, RETRY_LAST);
        loop {
            let ended = self.follow_session(&mut backoff).await;
            self.context
                .board
                .store(&self.name, |status| status.unsafe_clients = None);
            let error = match ended {
                Ok(()) => {
                    self.pools.lost(false);
                    self.pools.stand_by().await;
                    continue;
                }
                Err(error) => error.to_string(),
            };
            let is_known = self.context.board.store(&self.name, |status| {
                let is_known = status.last_error.as_ref() == Some(&error);
                status.up = false;
                status.last_error = Some(error.clone());
                is_known
            });
            if !is_known {
                tracing::warn!(store = %self.name, %error, "can't follow a store; retrying");
            }
            let lost_at = *self.lost_at.get_or_insert_with(Instant::now);
            self.pools.lost(lost_at.elapsed() >= GONE_AFTER);
            tokio::time::sleep(backoff.delay()).await;
        }
    }

    /// Follows the store until the connection fails. Returns `Ok` once other agents report all pools.
    async fn follow_session(&mut self, backoff: &mut Backoff) -> Result<(), StoreError> {
        self.advertise().await?;
        let access = self.access()?;
        let topology = self.nodes.topology(&access, &self.address).await?;
        let problem = topology.is_partial.then_some(PARTIAL);
        if let Some(problem) = problem {
            tracing::warn!(store = %self.name, "{problem}");
        }
        let mut session = Session::open(&access, topology).await?;
        let mut model_changes = self.context.models.changes();
        tracing::info!(store = %self.name, nodes = session.nodes(), "following a store");
        self.context.board.store(&self.name, |status| {
            status.up = true;
            status.nodes = session.nodes();
            status.last_error = problem.map(str::to_owned);
        });
        self.pools.begin_listing();
        self.pools.set_proof(session.proof());
        let mut listed_at = Instant::now();
        let (mut unlisted, mut short_checks) = (session.nodes(), 0);
        let mut sizes: Vec<Option<u64>> = vec![None; session.nodes()];
        loop {
            let (mut messages, mut must_list) = (Vec::new(), false);
            tokio::select! {
                arrived = session.next() => messages = arrived?,
                _ = model_changes.changed(), if unlisted == 0 => must_list = self.pools.knows_more_models(),
            }
            for message in messages {
                match message {
                    Message::Stored(key) => self.pools.apply(&key, ChunkSource::stored),
                    Message::Removed(key) => self.pools.apply(&key, ChunkSource::removed),
                    Message::Listed(keys) => keys.iter().for_each(|key| self.pools.apply(key, ChunkSource::listed)),
                    Message::ListingEnded => {
                        unlisted = unlisted.saturating_sub(1);
                        if unlisted == 0 {
                            self.pools.end_listing();
                            backoff.reset();
                            (self.lost_at, listed_at) = (None, Instant::now());
                        }
                    }
                    Message::FirstEvent(node) => {
                        session.has_event_of(node);
                        self.pools.set_proof(session.proof());
                    }
                    Message::Checked { node, keys, clients } => {
                        self.context
                            .board
                            .store(&self.name, |status| status.unsafe_clients = clients);
                        sizes[node] = Some(keys);
                        if unlisted == 0 && node == 0 {
                            short_checks = if self.pools.has_more_than(&sizes) {
                                short_checks + 1
                            } else {
                                0
                            };
                        }
                    }
                }
            }
            self.pools.notify();
            if unlisted > 0 {
                continue;
            }
            if self.pools.is_held() && !must_list {
                return Ok(());
            }
            let pause_s = sizes.iter().flatten().copied().fold(0, u64::saturating_add) / LISTED_KEYS_PER_S;
            if must_list {
                self.pools.begin_listing();
            } else if short_checks >= SHORT_CHECKS || listed_at.elapsed().as_secs() > pause_s {
                self.pools.begin_comparison();
            } else {
                continue;
            }
            session.list_again();
            (unlisted, short_checks) = (session.nodes(), 0);
        }
    }

    /// The current password and certificate authorities.
    fn access(&mut self) -> Result<Access, StoreError> {
        if let Some(files) = &self.files {
            files.read_again();
            return Ok(Access::clone(&files.current()));
        }
        let files = Access::load(&self.config, &self.address)?;
        let access = Access::clone(&files.current());
        self.files = Some(files);
        Ok(access)
    }

    /// Finds the URL under which the store is registered.
    async fn advertise(&mut self) -> Result<(), StoreError> {
        if self.pools.advertised.is_empty() {
            let engine = EngineConfig::at(&self.name);
            let advertised = self.engine_context.advertiser.url(&engine).await;
            self.pools.advertised = advertised.map_err(|error| StoreError::Protocol {
                node: self.name.clone(),
                fault: error.to_string(),
            })?;
        }
        Ok(())
    }
}
