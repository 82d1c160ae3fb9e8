//! The routers of other makers to which pools can pass their requests through. Only the configuration names them.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use http::{HeaderMap, HeaderValue, header};
use parking_lot::Mutex;

use crate::config::Config;
use crate::proxy::upstream::Origin;

/// A failure is shown for this time.
const FAILURE_SHOWN_FOR: Duration = Duration::from_secs(60);

/// The other router of each pool.
pub(crate) struct OtherRouters {
    by_pool: HashMap<String, Arc<OtherRouter>>,
    /// For pools without one of their own.
    default: Option<Arc<OtherRouter>>,
    /// Marks the requests that this process has passed on (RFC 9110, section 7.6.3).
    pub via: HeaderValue,
}

/// One of them.
pub(crate) struct OtherRouter {
    /// Without a trailing slash.
    pub url: String,
    pub origin: Origin,
    failure: Mutex<Option<(Instant, String)>>,
    /// The sequences that it has from this router, by pool.
    in_flight: Mutex<HashMap<String, u64>>,
}

/// Counts a request as in flight until it is dropped.
pub(crate) struct InFlight {
    router: Arc<OtherRouter>,
    pool: String,
    sequences: u64,
}

impl OtherRouters {
    /// The configuration must be valid.
    pub(crate) fn new(config: &Config) -> Self {
        let of_pools = config.pool.iter();
        let of_pools = of_pools.filter_map(|pool| Some((pool.name.clone(), OtherRouter::at(&pool.pass_through_url)?)));
        let via = format!("1.1 cairn-{:016x}", rand::random::<u64>());
        Self {
            by_pool: of_pools.collect(),
            default: OtherRouter::at(&config.pass_through_url),
            via: HeaderValue::try_from(via).expect("hex digits are a valid header value"),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.default.is_none() && self.by_pool.is_empty()
    }

    /// That of a pool, or the default one.
    pub(crate) fn of(&self, pool: Option<&str>) -> Option<&Arc<OtherRouter>> {
        pool.and_then(|pool| self.by_pool.get(pool)).or(self.default.as_ref())
    }

    /// Whether this process has already passed a request on.
    pub(crate) fn has_looped(&self, headers: &HeaderMap) -> bool {
        let is_own = |via: &HeaderValue| memchr::memmem::find(via.as_bytes(), self.via.as_bytes()).is_some();
        headers.get_all(header::VIA).iter().any(is_own)
    }
}

impl OtherRouter {
    fn at(url: &str) -> Option<Arc<Self>> {
        let url = url.trim_end_matches('/');
        Some(Arc::new(Self {
            url: url.to_owned(),
            origin: Origin::of_url(url)?,
            failure: Mutex::default(),
            in_flight: Mutex::default(),
        }))
    }

    /// Notes why it couldn't take a request. Returns whether that is news.
    pub(crate) fn fail(&self, reason: &str) -> bool {
        let is_new = self.failure().is_none();
        *self.failure.lock() = Some((Instant::now(), reason.to_owned()));
        is_new
    }

    /// Why it couldn't take a request lately.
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
