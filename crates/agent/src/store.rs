//! Follows the KV chunks in one store, which engines write to through LMCache: `cairn tier`, Redis or Valkey.
//!
//! A session (`session`) passes on the store's keyspace events, and a listing of all keys. `pools` finds the pool of each key:
//! `key` reads the model's name in it, and [`ModelPools`] has the pools of the agent's engines. The chunks of a pool are one
//! source of the index (`reports`). After a lost connection, a new session lists all keys again, and the index gets the difference.
//!
//! If several agents follow the same store, the first one that registers a source reports it. The others close their session and
//! wait until its lease expires.

mod connection;
pub mod key;
mod models;
mod pools;
mod reports;
mod session;

use std::time::Duration;

use cairn_ingest::ChunkSource;
use cairn_net::security::Reloaded;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::access::AccessFiles;
use crate::clock::Backoff;
use crate::config::{EngineConfig, StoreAddress, StoreConfig};
use crate::engine::EngineContext;
use crate::source::SourceContext;

use connection::{Access, StoreError};
pub use models::ModelPools;
use pools::StorePools;
use session::{Message, Session};

/// Delays between sessions.
const RETRY_FIRST: Duration = Duration::from_millis(200);
const RETRY_LAST: Duration = Duration::from_secs(5);
/// A store that can't be reached for this long counts as empty: engines can't read it either.
const GONE_AFTER: Duration = Duration::from_secs(10);
/// The number of keys is checked regularly. After this many consecutive checks that find too few, all keys are listed again. One
/// isn't enough, because events of removed keys may be on their way.
const SHORT_CHECKS: u32 = 2;

/// Runs the task of one store until `stop` is cancelled. With `only_stores`, the agent has no engines, and a pool has the name of
/// its model.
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
    let mut follower = Follower {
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
    /// The password and certificate authorities, once they could be read.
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
            let error = match self.follow_session(&mut backoff).await {
                Ok(()) => {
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

    /// Follows the store until the connection fails. Returns `Ok` once other agents report all its pools.
    async fn follow_session(&mut self, backoff: &mut Backoff) -> Result<(), StoreError> {
        self.advertise().await?;
        let access = self.access()?;
        let mut session = Session::open(&access, &self.address).await?;
        let mut model_changes = self.context.models.changes();
        tracing::info!(store = %self.name, nodes = session.nodes(), "following a store");
        self.context.board.store(&self.name, |status| {
            status.up = true;
            status.nodes = session.nodes();
            status.last_error = None;
        });
        self.lost_at = None;
        self.pools.begin_listing();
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
                        }
                    }
                    Message::Size { node, keys } => {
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
            if short_checks >= SHORT_CHECKS {
                // Commands such as FLUSHALL remove keys without an event.
                tracing::info!(store = %self.name, "the store has fewer keys than its events said; listing them again");
                must_list = true;
            }
            if must_list {
                short_checks = 0;
                self.pools.begin_listing();
                session.list_again();
                unlisted = session.nodes();
            }
            if unlisted == 0 && self.pools.is_held() {
                return Ok(());
            }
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
