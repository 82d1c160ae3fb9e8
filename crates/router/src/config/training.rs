//! The settings of a router for a training job.

use std::net::IpAddr;

use ipnet::IpNet;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A router for a training job. Trainers send no credentials, so access is limited by network.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct TrainingConfig {
    /// Whether trainers may register engines and abort requests. The setting also raises the default limits for waits
    /// and connections.
    pub enabled: bool,
    /// Networks of the trainer's processes, such as `10.0.0.0/24`. Other remote hosts get status 403. Empty: loopback.
    pub caller_networks: Vec<String>,
    /// Networks in which engines may be registered. Empty: loopback.
    pub engine_networks: Vec<String>,
}

impl TrainingConfig {
    pub(crate) fn is_caller(&self, address: IpAddr) -> bool {
        contains(&self.caller_networks, address)
    }

    pub(crate) fn may_be_engine(&self, address: IpAddr) -> bool {
        let is_special = cairn_net::security::is_link_local(address) || address.to_canonical().is_unspecified();
        !is_special && contains(&self.engine_networks, address)
    }
}

pub(super) fn network(text: &str) -> Option<IpNet> {
    let text = text.trim();
    text.parse()
        .ok()
        .or_else(|| text.parse::<IpAddr>().ok().map(IpNet::from))
}

fn contains(networks: &[String], address: IpAddr) -> bool {
    let address = address.to_canonical();
    let mut parsed = networks.iter().filter_map(|text| network(text));
    (networks.is_empty() && address.is_loopback()) || parsed.any(|network| network.contains(&address))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn engines_are_only_in_the_named_networks() {
        let allows = |networks: &[&str], address: &str| {
            let engine_networks = networks.iter().map(|text| (*text).to_owned()).collect();
            TrainingConfig {
                engine_networks,
                ..TrainingConfig::default()
            }
            .may_be_engine(address.parse().unwrap())
        };
        assert!(allows(&[], "127.0.0.2") && allows(&[], "::1") && !allows(&[], "10.0.0.1"));
        for (address, is_allowed) in [
            ("10.0.0.9", true),
            ("::ffff:10.0.0.9", true),
            ("fd01::1", true),
            ("10.0.1.9", false),
            ("127.0.0.1", false),
        ] {
            assert_eq!(allows(&["10.0.0.0/24", " fd01::1"], address), is_allowed, "{address}");
        }
        for never in ["169.254.1.1", "::ffff:169.254.1.1", "fe80::1", "0.0.0.0", "::"] {
            assert!(!allows(&["0.0.0.0/0", "::/0"], never), "{never}");
        }
    }
}
