//! What is kept of a request in case it fails.

use std::sync::Arc;

use http::HeaderValue;

use crate::body::Endpoint;
use crate::config::TenantConfig;
use crate::fleet::engines::Engine;

/// Who sent a request, of which kind it is, and which engines it went to.
#[derive(Clone)]
pub(crate) struct Origin {
    pub request_id: HeaderValue,
    pub tenant: Option<Arc<TenantConfig>>,
    pub endpoint: Endpoint,
    pub is_streamed: bool,
    /// Whether a gateway carries it, which hides who ends it early.
    pub has_gateway: bool,
    /// The engines of the prefill and of the response.
    pub engines: [Option<Arc<Engine>>; 2],
}

impl Origin {
    pub(crate) fn engines(&self) -> impl Iterator<Item = &Arc<Engine>> {
        self.engines.iter().flatten()
    }
}
