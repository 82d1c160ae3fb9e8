//! The constraints on a request that a gateway carries to the engine.

use std::net::{IpAddr, SocketAddr};

use crate::error::ApiError;
use crate::fleet::pool::Worker;
use crate::fleet::target::Target;

/// The conditions of a gateway.
pub(crate) struct Gateway {
    /// The only endpoints that the gateway allows.
    pub subset: Option<Subset>,
    /// Whether the gateway buffers the whole response, so that the first token can't be seen.
    pub buffers_response: bool,
}

/// Addresses, each with or without a port. Sorted.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Subset(Vec<(IpAddr, Option<u16>)>);

impl Gateway {
    /// Whether the gateway can send the request to a worker.
    pub(crate) fn reaches(&self, worker: &Worker) -> bool {
        let is_allowed = |address| self.subset.as_ref().is_none_or(|subset| subset.has(address));
        worker.engine.origin.address().is_some_and(is_allowed)
    }

    /// Says why, if the gateway reaches none of the engines that a model has.
    pub(crate) fn check(&self, target: &Target<'_>) -> Result<(), ApiError> {
        let workers = || target.pools().flat_map(|pool| &pool.workers);
        if workers().next().is_none() || workers().any(|worker| self.reaches(worker)) {
            return Ok(());
        }
        let message = if workers().any(|worker| worker.engine.origin.address().is_some()) {
            "the gateway's subset of endpoints has no engine of this model; correct the subset hint"
        } else {
            "a gateway needs the IP address and port of an engine; write the engines' URLs without host names and paths"
        };
        Err(ApiError::unavailable("no_endpoint", message))
    }
}

impl Subset {
    /// Reads addresses that are separated by commas. Other entries match no engine.
    pub(crate) fn parse(list: &str) -> Self {
        let entry = |text: &str| match text.parse::<SocketAddr>() {
            Ok(address) => Some((address.ip(), Some(address.port()))),
            Err(_) => Some((text.trim_matches(['[', ']']).parse().ok()?, None)),
        };
        let mut entries: Vec<_> = list.split(',').map(str::trim).filter_map(entry).collect();
        entries.sort_unstable();
        Self(entries)
    }

    fn has(&self, address: SocketAddr) -> bool {
        let ports = [None, Some(address.port())];
        ports
            .iter()
            .any(|port| self.0.binary_search(&(address.ip(), *port)).is_ok())
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    #[test]
    fn subset_has_exactly_the_listed_endpoints() {
        let mut rng = SmallRng::seed_from_u64(1);
        let ips = ["10.0.0.1", "10.0.0.11", "[fd00::1]", "[fd00::1:80]"];
        let all = ips.iter().flat_map(|ip| [80, 8000].map(|port| format!("{ip}:{port}")));
        let all: Vec<String> = all.collect();
        for _ in 0..2_000 {
            let mut entries = Vec::new();
            let mut expected = Vec::new();
            for _ in 0..rng.random_range(0..5) {
                let endpoint = &all[rng.random_range(0..all.len())];
                let ip = endpoint.rsplit_once(':').unwrap().0;
                let (entry, start) = match rng.random_range(0..5) {
                    0 => (format!(" {ip} "), Some(format!("{ip}:"))),
                    1 => (ip.trim_matches(['[', ']']).to_owned(), Some(format!("{ip}:"))),
                    2 => (
                        ["", "pod-1:80", "10.0.0.1:", "ü["][rng.random_range(0..4)].to_owned(),
                        None,
                    ),
                    _ => (endpoint.clone(), Some(format!("{endpoint}$"))),
                };
                entries.push(entry);
                expected.extend(start);
            }
            let subset = Subset::parse(&entries.join(","));
            for endpoint in &all {
                let is_listed = expected.iter().any(|start| format!("{endpoint}$").starts_with(start));
                assert_eq!(
                    subset.has(endpoint.parse().unwrap()),
                    is_listed,
                    "{endpoint} in {entries:?}"
                );
            }
        }
    }
}
