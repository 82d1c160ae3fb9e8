//! Other vendors' routers, to which pools can pass requests through. The addresses come only from the configuration.

pub(crate) mod approvals;
pub(crate) mod caller;
pub(crate) mod duties;
mod generations;
pub(crate) mod id_headers;
mod liveness;
pub(crate) mod loops;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::config::Config;
use crate::fleet::pool::Pool;
use crate::upstream::Origin;
use approvals::Approvals;
use duties::Duties;
use id_headers::IdHeaders;
use liveness::Liveness;
use loops::Loops;

/// A failure is shown for this time.
const FAILURE_SHOWN_FOR: Duration = Duration::from_secs(60);

/// The other router of each pool.
pub(crate) struct OtherRouters {
    /// The routers of single pools, by their `pass_through_url`.
    by_url: HashMap<String, Arc<OtherRouter>>,
    /// The router for pools that set no `pass_through_url`.
    default: Option<Arc<OtherRouter>>,
    pub loops: Loops,
}

/// Another router, and this process's observations of that router.
pub(crate) struct OtherRouter {
    /// See [`base_url`].
    pub url: String,
    pub origin: Origin,
    pub approvals: Approvals,
    pub id_headers: IdHeaders,
    pub duties: Duties,
    pub liveness: Arc<Liveness>,
    /// The `host` header with which requests have succeeded; `None` before the first success.
    pub host: Mutex<Option<HostHeader>>,
    failure: Mutex<Option<(Instant, String)>>,
    /// The sequences that this process has passed through and that haven't ended, by pool.
    in_flight: Mutex<HashMap<String, u64>>,
}

/// Where the `host` header of a passed request comes from.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum HostHeader {
    Configured,
    OfClient,
}

/// Counts a request as in flight until dropped.
pub(crate) struct InFlight {
    router: Arc<OtherRouter>,
    pool: String,
    sequences: u64,
}

impl OtherRouters {
    /// The configuration must be valid.
    pub(crate) fn new(config: &Config) -> Self {
        let of_pools = config.pool.iter();
        let of_pools =
            of_pools.filter_map(|pool| Some((pool.pass_through_url.clone(), OtherRouter::at(&pool.pass_through_url)?)));
        Self {
            by_url: of_pools.collect(),
            default: OtherRouter::at(&config.pass_through_url),
            loops: Loops::default(),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.default.is_none() && self.by_url.is_empty()
    }

    /// A pool's other router, or the default.
    pub(crate) fn of(&self, pool: Option<&Pool>) -> Option<&Arc<OtherRouter>> {
        pool.and_then(|pool| self.by_url.get(&pool.settings.pass_through_url))
            .or(self.default.as_ref())
    }
}

/// The URL without a final slash or `/v1`. People copy the URL from a client's settings.
pub(crate) fn base_url(url: &str) -> &str {
    let url = url.trim_end_matches('/');
    url.strip_suffix("/v1").unwrap_or(url)
}

impl OtherRouter {
    fn at(url: &str) -> Option<Arc<Self>> {
        let url = base_url(url);
        let origin = Origin::of_url(url)?.trusting_the_system();
        Some(Arc::new(Self {
            url: url.to_owned(),
            approvals: Approvals::default(),
            id_headers: IdHeaders::default(),
            duties: Duties::default(),
            liveness: Arc::new(Liveness::new(origin.clone())),
            origin,
            host: Mutex::default(),
            failure: Mutex::default(),
            in_flight: Mutex::default(),
        }))
    }

    /// Equal for routers with the same URL.
    pub(crate) fn id(&self) -> u64 {
        xxhash_rust::xxh3::xxh3_64(self.url.as_bytes())
    }

    /// Notes why the router couldn't take a request. Returns whether the failure is the first in a while.
    pub(crate) fn fail(&self, reason: &str) -> bool {
        let is_new = self.failure().is_none();
        *self.failure.lock() = Some((Instant::now(), reason.to_owned()));
        is_new
    }

    /// Why the router couldn't take a request lately.
    pub(crate) fn failure(&self) -> Option<String> {
        let failure = self.failure.lock().clone();
        failure.and_then(|(at, reason)| (at.elapsed() < FAILURE_SHOWN_FOR).then_some(reason))
    }

    pub(crate) fn count(self: &Arc<Self>, pool: &str, sequences: u32) -> InFlight {
        *self.in_flight.lock().entry(pool.to_owned()).or_default() += u64::from(sequences);
        InFlight {
            router: Arc::clone(self),
            pool: pool.to_owned(),
            sequences: sequences.into(),
        }
    }

    pub(crate) fn in_flight(&self, pool: &str) -> u64 {
        self.in_flight.lock().get(pool).copied().unwrap_or(0)
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        if let Some(sequences) = self.router.in_flight.lock().get_mut(&self.pool) {
            *sequences -= self.sequences;
        }
    }
}
