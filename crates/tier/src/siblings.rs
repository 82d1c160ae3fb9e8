//! The tiers of other hosts. A value that is missing here is taken from a sibling that has it.
//!
//! Each sibling publishes a filter of its keys, so only siblings that may have a key get a request. An unresponsive
//! sibling is skipped until it responds again.

mod peer;

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use cairn_net::redis::{Client, Value as Reply};
use cairn_net::security::{Credentials, is_link_local};
use parking_lot::RwLock;
use serde_json::{Value as Json, json};
use tokio::task::JoinSet;
use tokio::time::Instant;

use self::peer::{Live, Peer};
use crate::config::{Config, host_and_port};
use crate::filter::{FILTER_BYTES_MAX, Filter};
use crate::memory::{Memory, VALUE_BYTES_MAX, Value};
use crate::partition::UserId;
use crate::users::Users;

/// Maximum number of siblings. Each sibling reads the filters of all others.
const PEERS_MAX: usize = 1_024;
/// Longest wait for the addresses of a name.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(5);
/// Largest backoff exponent: a failing sibling is retried after at most 2^`BACKOFF_MAX` intervals.
const BACKOFF_MAX: u32 = 3;

/// All siblings.
pub struct Siblings {
    addresses: Vec<String>,
    refresh: Duration,
    timeout: Duration,
    tls: bool,
    credentials: Credentials,
    users: Arc<Users>,
    memory: Arc<Memory>,
    /// Identifies this process, so that a tier doesn't query itself.
    instance: String,
    peers: RwLock<Vec<Arc<Peer>>>,
    /// Configured siblings whose name has never had an address, with the reason.
    unresolved: RwLock<BTreeMap<String, String>>,
}

impl Siblings {
    /// The siblings of a configuration. `instance` identifies this process.
    pub fn new(
        config: &Config,
        credentials: Credentials,
        users: Arc<Users>,
        memory: Arc<Memory>,
        instance: &str,
    ) -> Self {
        Self {
            addresses: config.siblings.clone(),
            refresh: Duration::from_millis(config.sibling_refresh_ms),
            timeout: Duration::from_millis(config.sibling_timeout_ms),
            tls: config.uses_tls(),
            credentials,
            users,
            memory,
            instance: instance.to_owned(),
            peers: RwLock::default(),
            unresolved: RwLock::default(),
        }
    }

    /// Number of known siblings, and of responsive siblings.
    pub fn count(&self) -> (usize, usize) {
        let (peers, unresolved) = (self.peers.read(), self.unresolved.read().len());
        let up = peers.iter().filter(|peer| peer.live().is_some()).count();
        (peers.len() + unresolved, up)
    }

    /// The state of all siblings.
    pub fn status(&self) -> Json {
        let peers = self.peers.read();
        let peers = peers.iter().map(|peer| {
            json!({"address": peer.address.to_string(), "up": peer.live().is_some(), "last_error": peer.problem()})
        });
        let unresolved = self.unresolved.read();
        let unresolved = unresolved
            .iter()
            .map(|(name, problem)| json!({"address": name, "up": false, "last_error": problem}));
        peers.chain(unresolved).collect()
    }

    /// Gets a value from a sibling that has it. Takes at most the configured time.
    pub async fn fetch(&self, user: UserId, name: &[u8]) -> Option<Value> {
        let mut peers: Vec<(Arc<Peer>, Arc<Live>)> = {
            let all = self.peers.read();
            all.iter()
                .filter_map(|peer| Some((peer.clone(), peer.live_with(user, name)?)))
                .collect()
        };
        if peers.is_empty() {
            return None;
        }
        // Spreads the load over the siblings that have the key.
        let first = rand::random_range(0..peers.len());
        peers.rotate_left(first);
        let deadline = Instant::now() + self.timeout;
        for (peer, live) in peers {
            let got = tokio::select! {
                () = live.failed.cancelled() => continue,
                got = tokio::time::timeout_at(deadline, self.get(&peer, &live, user, name)) => got,
            };
            match got {
                Ok(Ok(Some(value))) => {
                    peer.succeeded();
                    return Some(value);
                }
                Ok(Ok(None)) => {}
                // The sibling works, but this tier has no memory for the value.
                Ok(Err(error)) if error.kind() == io::ErrorKind::OutOfMemory => return None,
                Ok(Err(error)) => peer.fail(Some(&live), &error),
                Err(_) => {
                    peer.fail(Some(&live), &io::ErrorKind::TimedOut.into());
                    return None;
                }
            }
        }
        None
    }

    /// Gets a value that the sibling itself has. The error is [`io::ErrorKind::OutOfMemory`] if this tier has no space.
    async fn get(&self, peer: &Peer, live: &Live, user: UserId, name: &[u8]) -> io::Result<Option<Value>> {
        let mut connection = self.connection(peer, live, user).await?;
        connection.send(&[b"CAIRN.GET", name]).await?;
        let mut value = None;
        if let Some(len) = connection.value_length(VALUE_BYTES_MAX).await? {
            let buffer = self.memory.reserve_within(len, self.timeout / 2).await;
            let mut buffer = buffer.ok_or(io::ErrorKind::OutOfMemory)?;
            while buffer.missing() > 0 {
                let received = connection.value_part(&mut buffer.free_slices()).await?;
                buffer.advance(received);
            }
            connection.value_end().await?;
            value = buffer.finish();
        }
        live.keep_idle(user, connection);
        Ok(value)
    }

    async fn connection(&self, peer: &Peer, live: &Live, user: UserId) -> io::Result<Client> {
        if let Some(connection) = live.take_idle(user) {
            return Ok(connection);
        }
        let tls = self.tls.then(|| self.credentials.engine_tls());
        let mut connection = Client::connect(&[peer.address], &peer.host, tls, self.timeout / 2).await?;
        if let Some((name, password)) = self.users.credentials(user)
            && let Reply::Error(error) = connection.call(&[b"AUTH", name.as_bytes(), &password]).await?
        {
            let problem = format!("{error}; all tiers need the same users and passwords");
            return Err(io::Error::other(problem));
        }
        Ok(connection)
    }

    /// Finds siblings and follows their keys, until the future is dropped.
    pub async fn run(self: Arc<Self>) {
        let mut known: BTreeMap<String, Vec<SocketAddr>> = BTreeMap::new();
        let mut following: BTreeMap<SocketAddr, tokio::task::AbortHandle> = BTreeMap::new();
        let mut tasks = JoinSet::new();
        loop {
            for address in &self.addresses {
                match resolve(address).await {
                    Ok(found) => {
                        self.unresolved.write().remove(address);
                        known.insert(address.clone(), found);
                    }
                    // The addresses that were found before stay.
                    Err(error) if known.contains_key(address) => {
                        tracing::debug!(address, %error, "can't resolve the name of siblings");
                    }
                    Err(error) => {
                        let is_new = self
                            .unresolved
                            .write()
                            .insert(address.clone(), error.to_string())
                            .is_none();
                        if is_new {
                            tracing::warn!(address, %error, "a name in `siblings` has no address; trying again");
                        }
                    }
                }
            }
            let mut wanted: BTreeMap<SocketAddr, String> = BTreeMap::new();
            for (address, found) in &known {
                let host = host_and_port(address).map_or("", |(host, _)| host);
                wanted.extend(found.iter().map(|address| (*address, host.to_owned())));
            }
            while wanted.len() > PEERS_MAX {
                wanted.pop_last();
            }
            following.retain(|address, task| {
                let stays = wanted.contains_key(address);
                if !stays {
                    task.abort();
                }
                stays
            });
            self.peers.write().retain(|peer| wanted.contains_key(&peer.address));
            for (address, host) in wanted {
                following.entry(address).or_insert_with(|| {
                    let peer = Arc::new(Peer::new(address, host));
                    self.peers.write().push(peer.clone());
                    tasks.spawn(self.clone().follow(peer))
                });
            }
            tokio::time::sleep(self.refresh).await;
            while tasks.try_join_next().is_some() {}
        }
    }

    /// Reads a sibling's filters again and again. Returns if the sibling is this process.
    async fn follow(self: Arc<Self>, peer: Arc<Peer>) {
        loop {
            let known = peer.live();
            let live = known.clone().unwrap_or_else(|| Live::new(self.users.count()));
            match self.read_filters(&peer, &live).await {
                Ok(true) if known.is_some() => peer.succeeded(),
                Ok(true) => peer.set_live(live),
                Ok(false) => {
                    self.peers.write().retain(|other| !Arc::ptr_eq(other, &peer));
                    return;
                }
                Err(error) => peer.fail(None, &error),
            }
            tokio::time::sleep(self.refresh).await;
            if peer.live().is_none() {
                let more = (1 << peer.failures().saturating_sub(1).min(BACKOFF_MAX)) - 1;
                tokio::time::sleep(self.refresh * more).await;
            }
        }
    }

    /// Reads the filters of all users. `false`: the sibling is this process.
    async fn read_filters(&self, peer: &Peer, live: &Live) -> io::Result<bool> {
        for user in 0..self.users.count() {
            let user = UserId::try_from(user).unwrap_or_default();
            let mut connection = self.connection(peer, live, user).await?;
            let known = live.version(user);
            let (instance, version, bytes) = filter(&mut connection, known).await?;
            if instance == self.instance.as_bytes() {
                return Ok(false);
            }
            live.keep_idle(user, connection);
            if known != Some(version) {
                let filter = Filter::read(bytes)
                    .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "the filter of its keys is damaged"))?;
                live.set_filter(user, version, filter);
            }
        }
        Ok(true)
    }
}

/// What identifies a sibling's process, the filter's version, and the filter unless that version is `known`.
async fn filter(connection: &mut Client, known: Option<u64>) -> io::Result<(Vec<u8>, u64, Vec<u8>)> {
    let known = known.map(|version| version.to_string()).unwrap_or_default();
    connection.send(&[b"CAIRN.FILTER", known.as_bytes()]).await?;
    let mut reply = connection.reply(FILTER_BYTES_MAX).await?;
    if let Reply::List(parts) = &mut reply
        && let [Reply::Text(instance), Reply::Text(version), Reply::Text(bytes)] = &mut parts[..]
        && let Ok(version) = String::from_utf8_lossy(version).parse()
    {
        return Ok((std::mem::take(instance), version, std::mem::take(bytes)));
    }
    Err(reply.unexpected("a filter"))
}

async fn resolve(address: &str) -> io::Result<Vec<SocketAddr>> {
    let Some(target) = host_and_port(address) else {
        return Ok(Vec::new());
    };
    match tokio::time::timeout(RESOLVE_TIMEOUT, tokio::net::lookup_host(target)).await {
        Ok(found) => Ok(found?.filter(|address| !is_link_local(address.ip())).collect()),
        Err(_) => Err(io::ErrorKind::TimedOut.into()),
    }
}
