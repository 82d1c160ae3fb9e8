//! One sibling's health, key filters and connections.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use cairn_net::cause_text;
use cairn_net::redis::Client;
use parking_lot::{Mutex, RwLock};
use tokio_util::sync::CancellationToken;

use crate::filter::Filter;
use crate::partition::UserId;

/// Unused connections that are kept.
const IDLE_MAX: usize = 16;

/// The state of a sibling from the first response until a failure.
pub struct Live {
    /// Filter and version by user.
    filters: Vec<RwLock<Option<(u64, Filter)>>>,
    idle: Mutex<Vec<(UserId, Client)>>,
    /// Cancelled when the sibling fails, to end all waits.
    pub failed: CancellationToken,
}

impl Live {
    /// A responsive sibling whose keys aren't known yet.
    pub fn new(users: usize) -> Arc<Self> {
        Arc::new(Self {
            filters: (0..users).map(|_| RwLock::default()).collect(),
            idle: Mutex::default(),
            failed: CancellationToken::new(),
        })
    }

    /// The version of a user's filter.
    pub fn version(&self, user: UserId) -> Option<u64> {
        self.filters[usize::from(user)]
            .read()
            .as_ref()
            .map(|(version, _)| *version)
    }

    /// Replaces a user's filter.
    pub fn set_filter(&self, user: UserId, version: u64, filter: Filter) {
        *self.filters[usize::from(user)].write() = Some((version, filter));
    }

    fn may_have(&self, user: UserId, name: &[u8]) -> bool {
        let filter = self.filters[usize::from(user)].read();
        filter.as_ref().is_some_and(|(_, filter)| filter.may_have(name))
    }

    /// An unused connection of a user.
    pub fn take_idle(&self, user: UserId) -> Option<Client> {
        let mut idle = self.idle.lock();
        let at = idle.iter().rposition(|(owner, _)| *owner == user)?;
        Some(idle.swap_remove(at).1)
    }

    /// Keeps a connection whose last reply is complete.
    pub fn keep_idle(&self, user: UserId, connection: Client) {
        let mut idle = self.idle.lock();
        if idle.len() >= IDLE_MAX {
            idle.remove(0);
        }
        idle.push((user, connection));
    }
}

/// A sibling.
pub struct Peer {
    /// The sibling's address.
    pub address: SocketAddr,
    /// The sibling's name in the configuration.
    pub host: String,
    live: RwLock<Option<Arc<Live>>>,
    problem: Mutex<Option<String>>,
    failures: AtomicU32,
}

impl Peer {
    /// A sibling that nobody has reached yet.
    pub fn new(address: SocketAddr, host: String) -> Self {
        Self {
            address,
            host,
            live: RwLock::new(None),
            problem: Mutex::new(None),
            failures: AtomicU32::new(0),
        }
    }

    /// The sibling's state; `None` while unresponsive.
    pub fn live(&self) -> Option<Arc<Live>> {
        self.live.read().clone()
    }

    /// The sibling's state, if the sibling responds and may have the key.
    pub fn live_with(&self, user: UserId, name: &[u8]) -> Option<Arc<Live>> {
        let live = self.live.read();
        live.as_ref().filter(|live| live.may_have(user, name)).cloned()
    }

    /// The sibling responds.
    pub fn set_live(&self, live: Arc<Live>) {
        if self.problem.lock().take().is_some() {
            tracing::info!(sibling = %self.address, "sibling responds again");
        }
        *self.live.write() = Some(live);
    }

    /// A value arrived.
    pub fn succeeded(&self) {
        self.failures.store(0, Ordering::Relaxed);
    }

    /// The sibling failed, and gets no queries until it responds again.
    pub fn fail(&self, failed: Option<&Arc<Live>>, error: &io::Error) {
        {
            let mut live = self.live.write();
            match (&*live, failed) {
                // Somebody else has noticed before.
                (Some(current), Some(failed)) if !Arc::ptr_eq(current, failed) => return,
                (None, Some(_)) => return,
                (_, _) => {}
            }
            if let Some(live) = live.take() {
                live.failed.cancel();
            }
        }
        self.failures.fetch_add(1, Ordering::Relaxed);
        let error = cause_text(error);
        if self.problem.lock().replace(error.clone()).is_none() {
            tracing::warn!(sibling = %self.address, error, "sibling failed; it gets no requests until it responds again");
        }
    }

    /// Failures since the last value.
    pub fn failures(&self) -> u32 {
        self.failures.load(Ordering::Relaxed)
    }

    /// Why the sibling doesn't respond.
    pub fn problem(&self) -> Option<String> {
        self.problem.lock().clone()
    }
}
