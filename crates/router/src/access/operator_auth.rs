//! Authorizes the operator endpoints. Clients need the operator token, or the cluster token if there is no such token.
//!
//! A router that has no credential at all also takes loopback clients for operators. A proxy on its host is a loopback
//! client too, and only some proxies can be recognised. So no other router trusts loopback.

use std::net::SocketAddr;
use std::sync::Arc;

use cairn_net::security::Credentials;
use http::{HeaderMap, HeaderName, header};

use super::tenants::Tenants;
use crate::headers::bearer_token;

/// Header for the operator token if the request needs `authorization` for the engine's API key.
const OPERATOR_HEADER: &str = "x-cairn-operator";
/// A browser's word on where a request comes from. Pages can't set it.
const FETCH_SITE: &str = "sec-fetch-site";
/// Headers that proxies add.
const PROXY_HEADERS: [HeaderName; 5] = [
    header::FORWARDED,
    header::VIA,
    HeaderName::from_static("x-forwarded-for"),
    HeaderName::from_static("x-forwarded-host"),
    HeaderName::from_static("x-real-ip"),
];

/// The check.
pub(crate) struct OperatorAuth {
    credentials: Credentials,
    tenants: Arc<Tenants>,
}

impl OperatorAuth {
    /// Checks requests against the current operator token.
    pub(crate) fn new(credentials: Credentials, tenants: Arc<Tenants>) -> Self {
        Self { credentials, tenants }
    }

    /// The router's credentials.
    pub(crate) fn credentials(&self) -> &Credentials {
        &self.credentials
    }

    /// Whether there is a token that admits operators.
    pub(crate) fn has_token(&self) -> bool {
        self.credentials.admits_operator(None).is_some()
    }

    /// Whether a request may read `/metrics`.
    pub(crate) fn allows_scrape(&self, headers: &HeaderMap, peer: SocketAddr) -> bool {
        bearer_token(headers).is_some_and(|sent| self.credentials.is_metrics_token(sent)) || self.allows(headers, peer)
    }

    /// Whether a request comes from an operator.
    pub(crate) fn allows(&self, headers: &HeaderMap, peer: SocketAddr) -> bool {
        let own = headers.get(OPERATOR_HEADER).map(|v| v.as_bytes());
        let mut sent = [bearer_token(headers), own].into_iter().flatten();
        if self.credentials.has_operator_token() {
            return sent.any(|sent| self.credentials.is_operator_token(sent));
        }
        let trusts_loopback = self.tenants.access().trusts_loopback;
        let is_local = peer.ip().to_canonical().is_loopback() && !is_proxied(headers) && names_loopback(headers);
        // The cluster token admits everything at the index nodes, so accepting the token gives no new right here.
        (trusts_loopback && is_local) || sent.any(|sent| self.credentials.is_cluster_token(sent))
    }
}

/// Whether a request has passed a proxy, so that the connection's address isn't the client's.
pub(crate) fn is_proxied(headers: &HeaderMap) -> bool {
    PROXY_HEADERS.iter().any(|name| headers.contains_key(name))
}

/// Whether a web page of another origin has sent a request.
pub(crate) fn is_from_foreign_page(headers: &HeaderMap) -> bool {
    let Some(origin) = headers.get(header::ORIGIN) else {
        return false;
    };
    // This also holds behind a proxy that changes `host`.
    if let Some(site) = headers.get(FETCH_SITE) {
        return site != "same-origin";
    }

    let origin = origin.to_str().ok().and_then(|origin| origin.split_once("://"));
    let host = headers.get(header::HOST).and_then(|host| host.to_str().ok());
    let is_own = origin
        .zip(host)
        .is_some_and(|((_, of_page), host)| of_page.eq_ignore_ascii_case(host));
    !is_own
}

/// Whether a browser sends such a request of another origin's page without asking the server first.
pub(crate) fn needs_no_preflight(method: &http::Method, headers: &HeaderMap) -> bool {
    let kind = headers.get(header::CONTENT_TYPE);
    let is_json = kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/json"));
    method == http::Method::POST && !is_json && bearer_token(headers).is_none()
}

/// Whether a request was sent to a loopback address. Also `false` for a web page whose name was made to resolve to
/// loopback.
fn names_loopback(headers: &HeaderMap) -> bool {
    let host = headers.get(header::HOST).and_then(|host| host.to_str().ok());
    let authority = host.and_then(|host| host.parse::<http::uri::Authority>().ok());
    authority.is_some_and(|authority| {
        let host = authority.host().trim_matches(['[', ']']);
        host.eq_ignore_ascii_case("localhost")
            || host
                .parse::<std::net::IpAddr>()
                .is_ok_and(|ip| ip.to_canonical().is_loopback())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open() -> Arc<Tenants> {
        crate::live::Live::new(crate::config::Config::default()).tenants
    }

    #[test]
    fn cluster_token_is_accepted_unless_operators_have_their_own() {
        let dir = tempfile::tempdir().unwrap();
        let file = |token: &str| {
            std::fs::write(dir.path().join(token), token).unwrap();
            dir.path().join(token)
        };
        let cluster = "token-of-the-cluster-0123456789abcdef";
        let operator = "token-of-the-operators-0123456789abcdef";
        let allows = |has_own: bool, sent: &str| {
            let security = cairn_net::security::Security {
                cluster_token_file: Some(file(cluster)),
                operator_token_file: has_own.then(|| file(operator)),
                ..Default::default()
            };
            let mut headers = HeaderMap::new();
            headers.insert(OPERATOR_HEADER, sent.parse().unwrap());
            let auth = OperatorAuth::new(security.load().unwrap(), open());
            auth.allows(&headers, "10.0.0.1:9".parse().unwrap())
        };
        assert!(allows(false, cluster) && !allows(false, operator) && !allows(false, ""));
        assert!(allows(true, operator) && !allows(true, cluster));
    }

    #[test]
    fn without_a_token_only_direct_loopback_clients_are_operators() {
        let auth = OperatorAuth::new(Credentials::default(), open());
        let allows = |peer: &str, name: &'static str, value: &str| {
            let mut headers = HeaderMap::new();
            headers.insert(header::HOST, "127.0.0.1:8080".parse().unwrap());
            headers.insert(name, value.parse().unwrap());
            auth.allows(&headers, peer.parse().unwrap())
        };
        for host in ["127.0.0.1:8080", "localhost", "LOCALHOST:80", "[::1]:8080"] {
            assert!(allows("127.0.0.1:9", "host", host), "{host}");
            assert!(allows("[::1]:9", "host", host), "{host}");
            assert!(!allows("10.0.0.1:9", "host", host), "{host}");
        }
        assert!(!allows("127.0.0.1:9", "host", "api.example"));
        assert!(!allows("127.0.0.1:9", "x-forwarded-for", "10.0.0.1"));
        assert!(!allows("127.0.0.1:9", "via", "1.1 proxy"));
    }
}
