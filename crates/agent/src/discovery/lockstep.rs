//! Finds out which data-parallel ranks of an engine make each step together.

use cairn_index::Lockstep;
use serde_json::Value;

use super::EngineFacts;
use crate::advertise;
use crate::config::{EngineConfig, EventsConfig};

/// What an engine says about the steps of its ranks.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Stepping {
    /// It doesn't say.
    Unknown,
    /// It didn't answer in time, so its previous answer holds.
    Unanswered,
    /// Each so many successive ranks step together. 1: all are independent.
    Together(u32),
    /// Its ranks step together with those of all API servers that have this coordinator.
    Part {
        /// Address of the coordinator; `None` if it is on the engine's own host.
        host: Option<String>,
        /// Port of the coordinator.
        port: u64,
    },
}

impl Stepping {
    /// From `/server_info?config_format=json` of vLLM's development mode. The API server has `ranks`.
    pub(super) fn of_vllm(info: &Value, ranks: u32) -> Self {
        let parallel = &info["vllm_config"]["parallel_config"];
        let (Some(size), Some(has_experts)) = (
            parallel["data_parallel_size"].as_u64(),
            parallel["is_moe_model"].as_bool(),
        ) else {
            return Self::Unknown;
        };
        if !has_experts {
            return Self::Together(1);
        }
        if size <= u64::from(ranks) {
            return Self::Together(ranks);
        }
        let is_local = |host: &str| {
            let address = host.parse::<std::net::IpAddr>();
            host == "localhost" || address.is_ok_and(|address| address.is_loopback() || address.is_unspecified())
        };
        let host = parallel["data_parallel_master_ip"].as_str();
        Self::Part {
            host: host.filter(|host| !is_local(host)).map(str::to_owned),
            port: parallel["data_parallel_rpc_port"].as_u64().unwrap_or(0),
        }
    }
}

impl EngineFacts {
    /// What is registered for one rank, as requests number it. `advertised` is the engine's URL for routers.
    #[must_use]
    pub fn lockstep(&self, config: &EngineConfig, advertised: &str, rank: u32) -> Lockstep {
        let found = match &self.stepping {
            Stepping::Unknown | Stepping::Unanswered => Lockstep {
                group: config.pod_group.clone(),
                ..Lockstep::default()
            },
            Stepping::Together(together) => Lockstep::of_rank(advertised, rank, self.ranks(), *together),
            Stepping::Part { host, port } => Lockstep {
                is_on: Some(true),
                group: match (config.pod_group.as_str(), host) {
                    ("", Some(host)) => format!("{host}:{port}"),
                    ("", None) => format!("{}:{port}", advertise::host(advertised).unwrap_or_default()),
                    (name, _) => name.to_owned(),
                },
                ..Lockstep::default()
            },
        };
        let lists_sockets = config.events == EventsConfig::Auto && self.events.values().any(Option::is_some);
        config.lockstep.apply(Lockstep {
            first_rank: self.first_rank(),
            is_numbered: lists_sockets || self.first_rank_seen == Some(self.first_rank()),
            ..found
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn development_route_of_vllm_names_the_group() {
        let read = |size: u32, has_experts: Value, master: &str| {
            let parallel = json!({"data_parallel_size": size, "is_moe_model": has_experts,
                "data_parallel_master_ip": master, "data_parallel_rpc_port": 29550});
            Stepping::of_vllm(&json!({"vllm_config": {"parallel_config": parallel}}), 4)
        };
        let part = |host: Option<&str>| Stepping::Part {
            host: host.map(str::to_owned),
            port: 29550,
        };
        assert_eq!(read(4, json!(true), "127.0.0.1"), Stepping::Together(4));
        assert_eq!(read(8, json!(false), "10.0.0.9"), Stepping::Together(1));
        assert_eq!(read(8, json!(true), "10.0.0.9"), part(Some("10.0.0.9")));
        assert_eq!(read(8, json!(true), "127.0.0.1"), part(None));
        assert_eq!(read(8, Value::Null, "10.0.0.9"), Stepping::Unknown);
        let text = json!({"vllm_config": "model='m', data_parallel_size=4"});
        assert_eq!(Stepping::of_vllm(&text, 4), Stepping::Unknown);
    }
}
