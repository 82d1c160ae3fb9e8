//! The routers of other makers to which pools can pass their requests through. Only the configuration names them.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use http::{HeaderMap, HeaderValue, Method, Request, Uri, header};
use parking_lot::Mutex;

use crate::config::Config;
use crate::proxy::upstream::{Origin, RequestBody, Upstream};

/// A failure is shown for this time.
const FAILURE_SHOWN_FOR: Duration = Duration::from_secs(60);
/// A router is probed at this interval while a request waits for it, and is frozen if it doesn't respond in time.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const PROBE_TIMEOUT: Duration = Duration::from_secs(4);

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
    /// See [`base_url`].
    pub url: String,
    pub origin: Origin,
    failure: Mutex<Option<(Instant, String)>>,
    is_probed: AtomicBool,
    is_frozen: AtomicBool,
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

/// The URL without a slash or `/v1` at its end. People copy it from a client's settings.
pub(crate) fn base_url(url: &str) -> &str {
    let url = url.trim_end_matches('/');
    url.strip_suffix("/v1").unwrap_or(url)
}

impl OtherRouter {
    fn at(url: &str) -> Option<Arc<Self>> {
        let url = base_url(url);
        Some(Arc::new(Self {
            url: url.to_owned(),
            origin: Origin::of_url(url)?,
            failure: Mutex::default(),
            is_probed: AtomicBool::new(false),
            is_frozen: AtomicBool::new(false),
            in_flight: Mutex::default(),
        }))
    }

    /// Returns once it is frozen: at once if it is known to be. A slow response alone doesn't show that.
    pub(crate) async fn frozen(self: &Arc<Self>, upstream: &Upstream) {
        while !self.is_frozen.load(Ordering::Relaxed) {
            tokio::time::sleep(PROBE_INTERVAL).await;
            self.probe(upstream);
        }
        self.probe(upstream);
    }

    /// Starts a probe, unless one is under way. Routers answer `OPTIONS` without asking an engine, if only with an error.
    fn probe(self: &Arc<Self>, upstream: &Upstream) {
        if self.is_probed.swap(true, Ordering::Relaxed) {
            return;
        }
        let (router, upstream) = (Arc::clone(self), upstream.clone());
        tokio::spawn(async move {
            let mut request = Request::new(RequestBody::Whole(http_body_util::Full::default()));
            (*request.method_mut(), *request.uri_mut()) = (Method::OPTIONS, Uri::from_static("/health"));
            match tokio::time::timeout(PROBE_TIMEOUT, upstream.send(&router.origin, request)).await {
                Ok(Ok(_)) => router.is_frozen.store(false, Ordering::Relaxed),
                // Requests notice such errors themselves.
                Ok(Err(_)) => {}
                Err(_) => router.is_frozen.store(true, Ordering::Relaxed),
            }
            tokio::time::sleep(PROBE_INTERVAL).await;
            router.is_probed.store(false, Ordering::Relaxed);
        });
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
