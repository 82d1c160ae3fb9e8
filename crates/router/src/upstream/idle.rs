//! Idle connections, kept for the next request to the same engine.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::connection::Connection;
use super::origin::{ByOrigin, Origin};

/// The router closes idle connections before uvicorn, the engines' server, does so after 5 s.
const IDLE_TIMEOUT: Duration = Duration::from_secs(4);
/// Time between two searches for expired connections.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum number of idle connections per engine and I/O thread; an engine runs a few hundred sequences at once.
const IDLE_PER_ENGINE_MAX: usize = 512;

struct Idle {
    connection: Connection,
    since: Instant,
}

/// The idle connections of one I/O thread by engine. The most recently used connection is the last of each list.
#[derive(Default)]
pub(super) struct IdleConnections {
    by_origin: Mutex<ByOrigin<Vec<Idle>>>,
}

impl IdleConnections {
    /// Takes an open connection to `origin`, if available.
    pub(super) fn take(&self, origin: &Origin) -> Option<Connection> {
        loop {
            let mut idle = self.by_origin.lock().get_mut(origin)?.pop()?;
            if idle.since.elapsed() < IDLE_TIMEOUT && idle.connection.is_idle() {
                return Some(idle.connection);
            }
        }
    }

    /// Keeps an idle connection for the next request.
    pub(super) fn put(&self, origin: &Origin, connection: Connection) {
        let idle = Idle {
            connection,
            since: Instant::now(),
        };
        let mut by_origin = self.by_origin.lock();
        match by_origin.get_mut(origin) {
            Some(list) if list.len() >= IDLE_PER_ENGINE_MAX => {}
            Some(list) => list.push(idle),
            None => {
                by_origin.insert(origin.clone(), vec![idle]);
            }
        }
    }

    /// Closes the connections that were idle for too long.
    pub(super) fn close_expired(&self) {
        self.by_origin.lock().retain(|_, list| {
            list.retain(|idle| idle.since.elapsed() < IDLE_TIMEOUT);
            !list.is_empty()
        });
    }
}
