//! The settings of a router for a training job.

use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Config, ConfigError};

/// A trainer has no timeout, and some end the job at the first error.
const WAIT_MS: u64 = 3_600_000;

/// A trainer opens a connection for each rollout.
const ROLLOUTS_MAX: usize = 100_000;

/// A router for a training job. Trainers send no credentials, so networks take their place.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct TrainingConfig {
    /// Whether trainers may register engines and abort requests. It also raises the default limits for waits and connections.
    pub enabled: bool,
    /// Networks of the trainer's processes, such as `10.0.0.0/24`. Other hosts get status 403. Empty: loopback.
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

fn network(text: &str) -> Option<IpNet> {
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

impl Config {
    /// Raises the limits that have their default values, if the router is for a training job.
    pub(crate) fn with_training_defaults(mut self) -> Self {
        fn raise<T: PartialEq>(value: &mut T, default: T, raised: T) {
            if *value == default {
                *value = raised;
            }
        }
        if self.training.enabled {
            let (usual, queue) = (Self::default(), &mut self.queue);
            raise(&mut queue.wait_for_engine_ms, usual.queue.wait_for_engine_ms, WAIT_MS);
            raise(&mut queue.wait_for_pause_ms, usual.queue.wait_for_pause_ms, WAIT_MS);
            raise(&mut queue.max_silent_wait_ms, usual.queue.max_silent_wait_ms, WAIT_MS);
            raise(&mut queue.max_requests, usual.queue.max_requests, ROLLOUTS_MAX);
            raise(&mut self.max_connections, usual.max_connections, ROLLOUTS_MAX);
            raise(
                &mut self.body_memory_bytes,
                usual.body_memory_bytes,
                usual.body_memory_bytes.saturating_mul(8),
            );
        }
        self
    }

    pub(super) fn validate_training(&self) -> Result<(), ConfigError> {
        let training = &self.training;
        let is_local = self
            .listen
            .parse()
            .is_ok_and(|at: SocketAddr| at.ip().to_canonical().is_loopback());
        for (field, networks) in [
            ("training.caller_networks (--caller-network)", &training.caller_networks),
            ("training.engine_networks (--engine-network)", &training.engine_networks),
        ] {
            let problem = match networks.iter().find(|text| network(text).is_none()) {
                Some(text) => format!("{text:?} is not a network"),
                None if training.enabled && !is_local && networks.is_empty() => {
                    "a network is required beyond loopback, because trainers send no credentials".to_owned()
                }
                None if !training.enabled && !networks.is_empty() => {
                    return Err(ConfigError::new(
                        field,
                        "restricts nothing without training.enabled; set that, or remove the networks".into(),
                    ));
                }
                None => continue,
            };
            return Err(ConfigError::new(
                field,
                format!("{problem}; write one such as \"10.0.0.0/24\""),
            ));
        }
        if training.enabled
            && !(self.tenant.is_empty() && self.tenants_file.is_empty() && self.picker.listen.is_empty())
        {
            let problem =
                "a trainer could read and abort the requests of tenants and gateways; start a separate router for it";
            return Err(ConfigError::new("training.enabled", problem.into()));
        }
        Ok(())
    }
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
