//! Tells a frozen router from a slow router. A frozen router responds neither to probes nor to requests.

use std::sync::Arc;
use std::time::{Duration, Instant};

use http::{Method, Request, Uri, header};
use parking_lot::Mutex;

use crate::upstream::{Origin, RequestBody, Upstream, UpstreamError};

/// Time between two probes while a request waits. Probes overlap, because a load balancer may send a probe to a hung
/// engine.
const PROBE_INTERVAL: Duration = Duration::from_millis(500);
const PROBE_TIMEOUT: Duration = Duration::from_millis(4_500);

pub(crate) struct Liveness {
    origin: Origin,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    last_probe: Option<Instant>,
    last_response: Option<Instant>,
    is_frozen: bool,
}

impl Liveness {
    pub(super) fn new(origin: Origin) -> Self {
        Self {
            origin,
            state: Mutex::default(),
        }
    }

    /// Call for each response, whatever the status.
    pub(crate) fn responded(&self) {
        let mut state = self.state.lock();
        (state.last_response, state.is_frozen) = (Some(Instant::now()), false);
    }

    /// Returns once the router is frozen.
    pub(crate) async fn frozen(self: &Arc<Self>, upstream: &Upstream) {
        while !self.state.lock().is_frozen {
            tokio::time::sleep(PROBE_INTERVAL).await;
            self.probe(upstream);
        }
        self.probe(upstream);
    }

    /// Starts a probe when due. `OPTIONS *` addresses the server itself (RFC 9110, section 9.3.7), and matches no
    /// gateway's route.
    fn probe(self: &Arc<Self>, upstream: &Upstream) {
        let (mut state, began) = (self.state.lock(), Instant::now());
        let latest = state.last_probe.max(state.last_response);
        if latest.is_some_and(|at| began < at + PROBE_INTERVAL) {
            return;
        }
        state.last_probe = Some(began);
        let (this, upstream) = (Arc::clone(self), upstream.clone());
        tokio::spawn(async move {
            let mut request = Request::new(RequestBody::Whole(http_body_util::Full::default()));
            (*request.method_mut(), *request.uri_mut()) = (Method::OPTIONS, Uri::from_static("*"));
            request.headers_mut().insert(header::MAX_FORWARDS, 0.into());
            // Requests notice a failed connection themselves. A closed connection is a sign of life.
            match tokio::time::timeout(PROBE_TIMEOUT, upstream.send(&this.origin, request)).await {
                Ok(Err(UpstreamError::Connect(_))) => {}
                Ok(_) => this.responded(),
                Err(_) => {
                    let mut state = this.state.lock();
                    state.is_frozen |= state.last_response < Some(began);
                }
            }
        });
    }
}
