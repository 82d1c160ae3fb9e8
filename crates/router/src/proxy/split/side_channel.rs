//! Notices a prefill engine that names a side channel which its decode engine can't reach.
//!
//! NIXL's handshake goes to the `remote_host` of the transfer parameters, which is `localhost` by default. A decode
//! engine on another host then computes the prompt again, and its response often doesn't show that.

use std::net::IpAddr;

use serde::Deserialize;

use crate::fleet::pool::Worker;

#[derive(Deserialize)]
struct Params {
    remote_host: String,
}

/// Whether `params` of `prefill` lead `decode` to the wrong host. The prefill engine remembers the result for its finding.
pub(super) fn is_out_of_reach(params: &str, prefill: &Worker, decode: &Worker) -> bool {
    if !are_apart(prefill.engine.origin.hostname(), decode.engine.origin.hostname()) {
        return false;
    }
    let names_loopback = serde_json::from_str(params).is_ok_and(|params: Params| is_local(&params.remote_host));
    prefill.engine.transfers.set_names_loopback(names_loopback);
    names_loopback
}

fn are_apart(one: &str, other: &str) -> bool {
    !(one.eq_ignore_ascii_case(other) || (is_local(one) && is_local(other)))
}

/// Whether each host takes this name for itself.
fn is_local(host: &str) -> bool {
    let address = host.trim_matches(['[', ']']).parse::<IpAddr>();
    host.eq_ignore_ascii_case("localhost")
        || address.is_ok_and(|address| address.is_loopback() || address.is_unspecified())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_the_own_host_are_not_apart() {
        for (one, other, expected) in [
            ("10.0.0.5", "10.0.0.6", true),
            ("127.0.0.1", "gpu-2", true),
            ("gpu-1", "GPU-1", false),
            ("localhost", "127.0.0.2", false),
            ("[::1]", "0.0.0.0", false),
        ] {
            assert_eq!(are_apart(one, other), expected, "{one} {other}");
        }
    }
}
