//! The client with which `cairn-facts` reads an engine.

use std::time::Duration;

use cairn_facts::{Api, Effort, Route};

use crate::fleet::engines::Engine;
use crate::fleet::own_requests::{NoResponse, get};
use crate::upstream::Upstream;

/// Longest wait for a route whose first response is slow. Health checks wait meanwhile.
const SLOW_ROUTE_TIMEOUT: Duration = Duration::from_secs(1);

/// One engine's routes.
pub(crate) struct EngineApi<'a> {
    engine: &'a Engine,
    upstream: &'a Upstream,
    /// Longest time for one request.
    timeout: Duration,
}

/// Why a route gave no document.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RouteError {
    #[error("GET {path}: {why}")]
    NoResponse { path: &'static str, why: String },
    #[error("GET {path}: status {status}")]
    Status { path: &'static str, status: u16 },
}

impl<'a> EngineApi<'a> {
    pub(crate) fn new(engine: &'a Engine, upstream: &'a Upstream, timeout: Duration) -> Self {
        Self {
            engine,
            upstream,
            timeout,
        }
    }
}

impl Api for EngineApi<'_> {
    type Error = RouteError;

    async fn get(&self, route: Route, take: &mut (dyn FnMut(&[u8]) + Send)) -> Result<(), RouteError> {
        let timeout = match route.effort {
            Effort::Small | Effort::Large | Effort::Scheduler => self.timeout,
            Effort::SlowAtFirst => self.timeout.min(SLOW_ROUTE_TIMEOUT),
        };
        let path = route.path;
        match get(self.engine, self.upstream, path, timeout).await {
            Ok((http::StatusCode::OK, body)) => {
                take(&body);
                Ok(())
            }
            Ok((status, _)) => Err(RouteError::Status {
                path,
                status: status.as_u16(),
            }),
            Err(NoResponse::Silence(why) | NoResponse::Refusal(why)) => Err(RouteError::NoResponse { path, why }),
        }
    }

    fn status(error: &RouteError) -> Option<u16> {
        match error {
            RouteError::NoResponse { .. } => None,
            RouteError::Status { status, .. } => Some(*status),
        }
    }
}
