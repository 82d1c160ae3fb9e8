//! The origin (scheme, host and port) of an engine, as a cheap hash key for connection pools.

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, DefaultHasher, Hash, Hasher};
use std::net::SocketAddr;
use std::sync::Arc;

use http::HeaderValue;
use http::uri::{Authority, Scheme};
use tokio_rustls::rustls::RootCertStore;

/// Scheme, host and port of an engine, and the `host` header for requests. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Origin(Arc<Parts>);

#[derive(Clone, Debug)]
struct Parts {
    scheme: Scheme,
    authority: Authority,
    host: HeaderValue,
    /// The path of the engine's URL, which precedes each request's path; may be empty.
    path: String,
    address: Option<SocketAddr>,
    /// Hash of host and port, computed once: every request looks up the engine's connections twice.
    hash: u64,
    /// Authorities that are trusted in addition to `tls_ca_file`.
    further_authorities: Option<RootCertStore>,
}

impl Origin {
    /// `None` unless `url` is a base URL.
    pub(crate) fn of_url(url: &str) -> Option<Self> {
        let parts = url.parse::<http::Uri>().ok()?.into_parts();
        let path = parts.path_and_query.as_ref().map_or("", |path| path.path());
        Self::with_path(parts.scheme?, parts.authority?, path)
    }

    /// `None` if the host isn't a valid header value.
    pub(crate) fn with_path(scheme: Scheme, authority: Authority, path: &str) -> Option<Self> {
        let default_port = match authority.port_u16() {
            Some(80) => scheme == Scheme::HTTP,
            Some(443) => scheme == Scheme::HTTPS,
            Some(_) | None => false,
        };
        let host = if default_port {
            authority.host()
        } else {
            authority.as_str()
        };
        let host = HeaderValue::from_str(host).ok()?;
        let mut hasher = DefaultHasher::new();
        authority.as_str().hash(&mut hasher);
        let port = authority
            .port_u16()
            .unwrap_or(if scheme == Scheme::HTTPS { 443 } else { 80 });
        let address = format!("{}:{port}", authority.host()).parse().ok();
        Some(Self(Arc::new(Parts {
            address: if path.trim_end_matches('/').is_empty() {
                address
            } else {
                None
            },
            scheme,
            authority,
            host,
            path: path.trim_end_matches('/').to_owned(),
            hash: hasher.finish(),
            further_authorities: None,
        })))
    }

    /// The same origin, whose certificate may also come from the system's authorities. Reads the system's certificate
    /// files.
    pub(crate) fn trusting_the_system(mut self) -> Self {
        if self.0.scheme == Scheme::HTTPS {
            let roots = Arc::make_mut(&mut self.0)
                .further_authorities
                .insert(RootCertStore::empty());
            roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        }
        self
    }

    pub(super) fn further_authorities(&self) -> Option<&RootCertStore> {
        self.0.further_authorities.as_ref()
    }

    /// Puts the path of the engine's URL before that of a request.
    pub(super) fn add_path(&self, target: &mut http::Uri) {
        if !self.0.path.is_empty()
            && target.path() != "*"
            && let Ok(whole) = format!("{}{target}", self.0.path).parse()
        {
            *target = whole;
        }
    }

    /// `http` or `https`.
    pub(super) fn scheme(&self) -> &Scheme {
        &self.0.scheme
    }

    /// Host and port.
    pub(super) fn authority(&self) -> &Authority {
        &self.0.authority
    }

    /// The host without the port.
    pub(crate) fn hostname(&self) -> &str {
        self.0.authority.host()
    }

    /// The address by which gateways know the engine; `None` if the URL has a host name or a path.
    pub(crate) fn address(&self) -> Option<SocketAddr> {
        self.0.address
    }

    /// The URL's explicit port, if any.
    pub(crate) fn port(&self) -> Option<u16> {
        self.0.authority.port_u16()
    }

    /// The `host` header of requests to this origin.
    pub(super) fn host(&self) -> &HeaderValue {
        &self.0.host
    }
}

impl PartialEq for Origin {
    fn eq(&self, other: &Self) -> bool {
        let a = &self.0;
        let b = &other.0;
        Arc::ptr_eq(a, b) || a.scheme == b.scheme && a.authority.as_str() == b.authority.as_str()
    }
}

impl Eq for Origin {}

impl Hash for Origin {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_u64(self.0.hash);
    }
}

/// A map by origin that uses the origins' precomputed hashes.
pub(super) type ByOrigin<T> = HashMap<Origin, T, BuildHasherDefault<PrecomputedHash>>;

/// A hasher that returns the written `u64` unchanged.
#[derive(Default)]
pub(super) struct PrecomputedHash(u64);

impl Hasher for PrecomputedHash {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        bytes
            .iter()
            .for_each(|&byte| self.0 = self.0.rotate_left(8) ^ u64::from(byte));
    }

    fn write_u64(&mut self, hash: u64) {
        self.0 = hash;
    }
}
