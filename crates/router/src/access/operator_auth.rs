//! Who may use the operator endpoints: clients with the operator token, or loopback clients if none is configured.
//!
//! A proxy on the router's host is a loopback client too, and anybody may be behind it. Its requests are recognised by
//! the headers that proxies add, and by a `host` that isn't a loopback address.

use std::net::SocketAddr;

use cairn_net::security::Credentials;
use http::{HeaderMap, HeaderName, header};

use crate::pipeline::send::headers::bearer_token;

/// Header for the operator token if the request needs `authorization` for the engine's API key.
const OPERATOR_HEADER: &str = "x-cairn-operator";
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
}

impl OperatorAuth {
    /// Checks requests against the current operator token.
    pub(crate) fn new(credentials: Credentials) -> Self {
        Self { credentials }
    }

    /// The router's credentials.
    pub(crate) fn credentials(&self) -> &Credentials {
        &self.credentials
    }

    /// Whether operators need a token.
    pub(crate) fn has_token(&self) -> bool {
        self.credentials.has_operator_token()
    }

    /// Whether a request comes from an operator.
    pub(crate) fn allows(&self, headers: &HeaderMap, peer: SocketAddr) -> bool {
        if !self.credentials.has_operator_token() {
            let proxied = PROXY_HEADERS.iter().any(|name| headers.contains_key(name));
            return peer.ip().to_canonical().is_loopback() && !proxied && names_loopback(headers);
        }
        let bearer = bearer_token(headers);
        let own = headers.get(OPERATOR_HEADER).map(|v| v.as_bytes());
        [bearer, own]
            .into_iter()
            .flatten()
            .any(|sent| self.credentials.is_operator_token(sent))
    }
}

/// Whether a request was sent to a loopback address. Also `false` for a web page whose name was made to resolve to one.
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

    #[test]
    fn without_a_token_only_direct_loopback_clients_are_operators() {
        let auth = OperatorAuth::new(Credentials::default());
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
