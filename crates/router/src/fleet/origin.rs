//! The details of a request that are kept in case of a failure.

use std::sync::Arc;

use http::HeaderValue;

use crate::body::Endpoint;
use crate::config::TenantConfig;
use crate::fleet::engines::Engine;

/// A request's sender, kind and engines.
#[derive(Clone)]
pub(crate) struct Origin {
    pub request_id: HeaderValue,
    pub tenant: Option<Arc<TenantConfig>>,
    pub endpoint: Endpoint,
    pub is_streamed: bool,
    /// Whether a gateway carries the request, which hides the cause of an early end.
    pub has_gateway: bool,
    /// The engines of the prefill and of the response.
    pub engines: [Option<Arc<Engine>>; 2],
}

impl Origin {
    pub(crate) fn engines(&self) -> impl Iterator<Item = &Arc<Engine>> {
        self.engines.iter().flatten()
    }
}
