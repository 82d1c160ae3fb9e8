//! Decides whether the operators' token may go to an address that a router or the index has named.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};

use cairn_net::security::names_link_local;
use url::Url;

use super::AccessArgs;

/// The base URLs that a command follows, each with the host of the server that has named it.
#[derive(Clone, Debug, Default)]
pub(super) struct Vouched(Arc<Mutex<BTreeMap<String, String>>>);

impl Vouched {
    /// The name for which the certificate at `url` may be valid too. Routers name each other by IP address, while their
    /// certificate may have only the name of their load balancer.
    pub(super) fn voucher_of(&self, url: &str) -> Option<String> {
        let origin = Url::parse(url).ok()?.origin().ascii_serialization();
        let vouchers = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        vouchers.get(&origin).cloned()
    }
}

impl AccessArgs {
    /// Whether requests may go to a URL that the server at `source` has named. If so, they accept a certificate for `source`.
    pub fn follow(&self, source: &str, named: &str) -> bool {
        let voucher = self.vouched.voucher_of(source);
        let (Ok(source), Ok(named)) = (Url::parse(source), Url::parse(named)) else {
            return false;
        };
        if !may_follow(&source, &named) {
            return false;
        }
        let mut vouchers = self.vouched.0.lock().unwrap_or_else(PoisonError::into_inner);
        let voucher = voucher.unwrap_or_else(|| host(&source).to_owned());
        vouchers.entry(named.origin().ascii_serialization()).or_insert(voucher);
        true
    }
}

fn host(url: &Url) -> &str {
    url.host_str().unwrap_or_default().trim_matches(['[', ']'])
}

/// A loopback address means the host of the source. A token that went over TLS never crosses a network without.
fn may_follow(source: &Url, named: &Url) -> bool {
    let ip = |url: &Url| host(url).parse::<IpAddr>().ok();
    let is_local = |url: &Url| host(url) == "localhost" || ip(url).is_some_and(|ip| ip.is_loopback());
    let is_protected = match named.scheme() {
        "https" => true,
        "http" => source.scheme() == "http" || is_local(named),
        _ => false,
    };
    is_protected
        && ip(named).is_some_and(|ip| !ip.is_unspecified() && !names_link_local(&ip.to_string()))
        && (is_local(source) || !is_local(named))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_follows_only_to_plausible_routers() {
        for (source, named, expected) in [
            ("http://localhost:8080", "http://127.0.0.1:8081", true),
            ("https://localhost:7400", "http://127.0.0.1:8081", true),
            ("https://router:8080", "https://10.0.0.2:8080", true),
            ("https://router:8080", "http://10.0.0.2:8080", false),
            ("https://localhost:8080", "http://10.0.0.2:8080", false),
            ("http://router:8080", "http://[::1]:8080", false),
            ("http://router:8080", "http://169.254.169.254", false),
            ("http://router:8080", "http://example.org", false),
            ("http://router:8080", "ftp://10.0.0.2", false),
        ] {
            let [from, to] = [source, named].map(|url| Url::parse(url).unwrap());
            assert_eq!(may_follow(&from, &to), expected, "{source} {named}");
        }
    }
}
