//! The defaults that a training job changes, and the settings that conflict with training.

use super::training::network;
use super::{Config, ConfigError};

/// A trainer has no timeout, and some end the job at the first error.
const WAIT_MS: u64 = 3_600_000;

/// A trainer opens a connection for each rollout.
const ROLLOUTS_MAX: usize = 100_000;

impl Config {
    /// Raises the limits that have default values, if the router is for a training job.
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
        let is_local = self.is_local();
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
