//! A request to one engine, as a value: address, header edits and body.

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Uri, header};

use crate::fleet::engines::Engine;
use crate::upstream::Origin;

/// A request to one engine.
#[derive(Clone)]
pub(crate) struct EngineRequest {
    /// The engine's address.
    pub origin: Origin,
    /// The method.
    pub method: Method,
    /// The path on the engine.
    pub path: Uri,
    /// Headers of the client to remove, in addition to the headers that are never forwarded.
    pub remove: Vec<HeaderName>,
    /// Headers to set.
    pub set: HeaderMap,
    /// The body.
    pub body: Bytes,
}

impl EngineRequest {
    /// The router's own request with a JSON body.
    pub(crate) fn own(engine: &Engine, path: &'static str, body: Bytes) -> Self {
        let mut set = HeaderMap::new();
        set.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
        set.extend(engine.key.header().map(|key| (header::AUTHORIZATION, key)));
        Self {
            origin: engine.origin.clone(),
            method: Method::POST,
            path: Uri::from_static(path),
            remove: Vec::new(),
            set,
            body,
        }
    }
}
