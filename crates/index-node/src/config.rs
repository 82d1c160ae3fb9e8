//! Configuration of an index node.

mod environment;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use cairn_blocks::ChunkRule;
use cairn_net::security::{Security, SecurityError};
use cairn_telemetry::{ConfigWarning, TelemetryConfig};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub use environment::KeySeed;

/// Maximum number of members that a configuration may list.
const MEMBERS_MAX: usize = 15;
/// Longest host name in an address in bytes, as in DNS.
const HOST_BYTES_MAX: usize = 253;
/// Longest name of a cluster in bytes.
const CLUSTER_BYTES_MAX: usize = 128;

/// A member of a new cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct InitialMember {
    /// The member's node id.
    #[schemars(example = 1)]
    pub id: u64,
    /// Address at which other nodes reach the member: `host:port`.
    #[schemars(example = "127.0.0.1:7400")]
    pub address: String,
}

/// Configuration of an index node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// Name of the cluster. A data directory belongs to one cluster forever.
    pub cluster: String,
    /// Id of this node, from 1. `CAIRN_NODE_ID` overrides it.
    pub node_id: u64,
    /// Take the id from the number at the end of the host name, plus 1: host `cairn-index-2` is node 3.
    pub node_id_from_hostname: bool,
    /// gRPC address for agents, routers, tools and other index nodes. `CAIRN_LISTEN` overrides it.
    pub listen: SocketAddr,
    /// Address at which others reach `listen`, `host:port`. Empty: the address of this node in `initial_members`, or the bound
    /// address if it isn't listed. `CAIRN_ADVERTISE` overrides it.
    pub advertise: String,
    /// Directory for log and snapshots.
    pub data_dir: PathBuf,
    /// Address of `/metrics`, `/livez` and `/readyz`. Unset: not served.
    #[schemars(example = "127.0.0.1:7401")]
    pub metrics_listen: Option<SocketAddr>,
    /// Address of the coordinator API for LMCache's servers. Unset: not served. Start them with `--coordinator-url
    /// http://127.0.0.1:9300 --coordinator-event-reporting`. With files under `[security]`, the URL is
    /// `https://lmcache:TOKEN@HOST:9300` with the agents' token.
    #[schemars(example = "127.0.0.1:9300")]
    pub lmcache_listen: Option<SocketAddr>,
    /// `--chunk-size` and `--hash-algorithm` of LMCache's servers.
    pub lmcache_chunks: String,
    /// The members of the cluster, including this node; empty for a cluster of one node. The members form the cluster
    /// in any order of starting, and find each other here if their addresses changed. A node that isn't a member yet
    /// joins the running cluster.
    pub initial_members: Vec<InitialMember>,
    /// A new node waits until `cairn members add` adds it to a running cluster, instead of forming or joining one.
    pub join: bool,
    /// Seed of the block keys of a new cluster, 16 hexadecimal digits. Unset: random. `cairn index snapshot status` prints the
    /// seed of a saved index; with it, a new cluster accepts the agents' mirrors.
    #[schemars(with = "Option<String>", example = "00c0ffee00c0ffee")]
    pub key_seed: Option<KeySeed>,
    /// The lease of an agent expires after this time without a message, in milliseconds.
    pub lease_ms: u32,
    /// Time between the expiry of a lease and the removal of the agent's blocks, in milliseconds.
    pub lease_grace_ms: u32,
    /// Longest time that the leader collects batches for one log entry, in milliseconds.
    pub batch_window_ms: u64,
    /// Interval of the leader's heartbeats, in milliseconds (20 to 250).
    pub heartbeat_interval_ms: u64,
    /// Time without a heartbeat after which a follower starts an election, in milliseconds. The actual timeout is
    /// random, between this value and twice this value.
    pub election_timeout_ms: u64,
    /// Log newer than this is kept after a snapshot, in seconds (at least 60).
    pub log_retention_s: u64,
    /// Above this size the oldest log is purged after a snapshot even if it is newer, in MiB.
    pub log_retention_max_mib: u64,
    /// A snapshot is taken after this much log, in MiB.
    pub snapshot_threshold_mib: u64,
    /// With less free disk space, the node doesn't start and accepts no writes, in MiB.
    pub min_free_disk_mib: u64,
    /// The node accepts no writes when its data directory has this size, in MiB; 0: no limit.
    pub disk_quota_mib: u64,
    /// The node is ready while its reads lag behind the committed log by at most this time, in milliseconds.
    pub max_read_lag_ms: u64,
    /// New formats are written once all members and routers have supported them for this long, in seconds. Until then, the
    /// previous release can be started again.
    pub feature_level_delay_s: u64,
    /// Tokens and TLS. Required outside loopback. All index nodes have the same cluster token.
    pub security: Security,
    /// Traces and logs.
    pub telemetry: TelemetryConfig,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            cluster: "cairn".to_owned(),
            node_id: 1,
            node_id_from_hostname: false,
            listen: SocketAddr::from(([127, 0, 0, 1], 7400)),
            advertise: String::new(),
            data_dir: PathBuf::from("cairn-index-data"),
            metrics_listen: None,
            lmcache_listen: None,
            lmcache_chunks: "chunk=256; hash=blake3".to_owned(),
            initial_members: Vec::new(),
            join: false,
            key_seed: None,
            lease_ms: 10_000,
            lease_grace_ms: 60_000,
            batch_window_ms: 5,
            heartbeat_interval_ms: 200,
            election_timeout_ms: 1_000,
            log_retention_s: 90,
            log_retention_max_mib: 1_024,
            snapshot_threshold_mib: 256,
            min_free_disk_mib: 64,
            disk_quota_mib: 0,
            max_read_lag_ms: 2_000,
            feature_level_delay_s: 60,
            security: Security::default(),
            telemetry: TelemetryConfig::default(),
        }
    }
}

/// Why a configuration is invalid.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// An invalid value.
    #[error("`{field}`: {problem}")]
    Invalid {
        /// The setting.
        field: &'static str,
        /// The problem and the remedy.
        problem: String,
    },
    /// Invalid security settings, or an address that needs such settings.
    #[error(transparent)]
    Security(#[from] SecurityError),
}

fn invalid(field: &'static str, problem: impl Into<String>) -> ConfigError {
    ConfigError::Invalid {
        field,
        problem: problem.into(),
    }
}

/// Removes the scheme and a trailing slash from an address.
pub(crate) fn bare_address(address: &str) -> &str {
    let bare = address
        .strip_prefix("http://")
        .or_else(|| address.strip_prefix("https://"))
        .unwrap_or(address);
    bare.trim_end_matches('/')
}

/// The host of an address, without brackets.
fn host(address: &str) -> &str {
    let host = bare_address(address).rsplit_once(':').map_or("", |(host, _)| host);
    host.trim_start_matches('[').trim_end_matches(']')
}

/// Whether the host of an address is `0.0.0.0` or `::`. Such a wildcard doesn't lead from one host to another.
pub(crate) fn is_unspecified(address: &str) -> bool {
    host(address).parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified())
}

/// Whether an address always leads to the local host.
pub(crate) fn is_on_this_host(address: &str) -> bool {
    let host = host(address);
    let is_local = |ip: IpAddr| ip.is_loopback() || ip.is_unspecified();
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(is_local)
}

pub(crate) fn check_address(field: &'static str, address: &str) -> Result<(), ConfigError> {
    match bare_address(address).rsplit_once(':') {
        Some((host, _)) if host.len() > HOST_BYTES_MAX => Err(invalid(
            field,
            format!(
                "the host has {} bytes; at most {HOST_BYTES_MAX} are allowed",
                host.len()
            ),
        )),
        Some((host, port)) if !host.is_empty() && port.parse::<u16>().is_ok_and(|port| port != 0) => Ok(()),
        Some(_) | None => Err(invalid(
            field,
            format!("`{address}` is not an address; write host:port with a port from 1 to 65535"),
        )),
    }
}

impl Config {
    /// Checks the configuration without access to disk or network.
    ///
    /// # Errors
    /// [`ConfigError`], with the setting and the remedy.
    pub fn validate(&self) -> Result<(), ConfigError> {
        if self.cluster.is_empty() || self.cluster.len() > CLUSTER_BYTES_MAX {
            return Err(invalid(
                "cluster",
                format!("the name must have 1 to {CLUSTER_BYTES_MAX} bytes"),
            ));
        }
        if self.cluster.chars().any(char::is_control) {
            return Err(invalid("cluster", "the name must not have control characters"));
        }
        if self.node_id == 0 {
            return Err(invalid("node_id", "0 is not a valid id; use 1 or more"));
        }
        if self.data_dir.as_os_str().is_empty() {
            return Err(invalid("data_dir", "the directory is missing"));
        }
        self.check_members()?;
        self.check_times()?;
        self.security.validate()?;
        self.security.check_bind(self.listen)?;
        for address in [self.metrics_listen, self.lmcache_listen].into_iter().flatten() {
            self.security.check_bind(address)?;
        }
        self.lmcache_rule()?;
        Ok(())
    }

    /// Warns of wrong settings with which the node runs.
    pub fn tolerate(&self) {
        // If all members have such an address, all are on one host.
        let has_hosts = self
            .initial_members
            .iter()
            .any(|member| !is_unspecified(&member.address));
        for (i, member) in self.initial_members.iter().enumerate() {
            if has_hosts && is_unspecified(&member.address) {
                let problem = format!("other hosts can't reach node {} at {}", member.id, member.address);
                ConfigWarning::new(
                    format!("initial_members[{i}]"),
                    problem,
                    "write the address of its host",
                )
                .report();
            }
        }
        let listen = self.listen.to_string();
        let at_listen = self
            .initial_members
            .iter()
            .find(|member| bare_address(&member.address) == listen);
        if let Some(other) = at_listen.filter(|other| !self.join && other.id != self.node_id) {
            let (own, other) = (self.node_id, other.id);
            let problem = format!("is {own}, but initial_members has node {other} at this node's address {listen}");
            ConfigWarning::new("node_id", problem, "give every node its own node_id")
                .costly()
                .report();
        }
    }

    /// The rule in `lmcache_chunks`.
    pub(crate) fn lmcache_rule(&self) -> Result<ChunkRule, ConfigError> {
        let rule = self.lmcache_chunks.parse::<ChunkRule>();
        rule.map_err(|error| invalid("lmcache_chunks", error.to_string()))
    }

    fn check_members(&self) -> Result<(), ConfigError> {
        if self.initial_members.len() > MEMBERS_MAX {
            return Err(invalid(
                "initial_members",
                format!(
                    "{} members; at most {MEMBERS_MAX} are allowed",
                    self.initial_members.len()
                ),
            ));
        }
        let mut by_id = BTreeMap::new();
        let mut by_address = BTreeMap::new();
        for member in &self.initial_members {
            if member.id == 0 {
                return Err(invalid("initial_members", "0 is not a valid id; use 1 or more"));
            }
            check_address("initial_members", &member.address)?;
            if let Some(other) = by_id.insert(member.id, &member.address) {
                return Err(invalid(
                    "initial_members",
                    format!(
                        "id {} is used twice, for {other} and for {}; every node needs its own",
                        member.id, member.address
                    ),
                ));
            }
            if let Some(other) = by_address.insert(bare_address(&member.address), member.id) {
                return Err(invalid(
                    "initial_members",
                    format!(
                        "address {} is used twice, for ids {other} and {}; correct one of them",
                        member.address, member.id
                    ),
                ));
            }
        }
        if !self.initial_members.is_empty() && !self.join && !by_id.contains_key(&self.node_id) {
            let problem = format!(
                "node_id {} isn't listed; list every member of the new cluster, including this node, or set join = true to join a \
                 running cluster",
                self.node_id
            );
            return Err(invalid("initial_members", problem));
        }
        if !self.advertise.is_empty() {
            check_address("advertise", &self.advertise)?;
            let listed = by_id.get(&self.node_id).map(|address| bare_address(address));
            if listed.is_some_and(|listed| listed != bare_address(&self.advertise)) && !self.join {
                let problem = format!(
                    "`{}` differs from the address of this node in initial_members; use the same",
                    self.advertise
                );
                return Err(invalid("advertise", problem));
            }
        }
        Ok(())
    }

    fn check_times(&self) -> Result<(), ConfigError> {
        if self.max_read_lag_ms < self.heartbeat_interval_ms * 3 {
            let problem = format!(
                "{}; use at least three times heartbeat_interval_ms ({})",
                self.max_read_lag_ms, self.heartbeat_interval_ms
            );
            return Err(invalid("max_read_lag_ms", problem));
        }
        if self.lease_ms < 500 {
            return Err(invalid(
                "lease_ms",
                format!("{}; use at least 500, or leases expire between renewals", self.lease_ms),
            ));
        }
        if self.heartbeat_interval_ms < 20 || self.heartbeat_interval_ms > 250 {
            return Err(invalid(
                "heartbeat_interval_ms",
                format!("{}; use 20 to 250", self.heartbeat_interval_ms),
            ));
        }
        if self.election_timeout_ms < self.heartbeat_interval_ms * 3 {
            let problem = format!(
                "{}; use at least three times heartbeat_interval_ms ({})",
                self.election_timeout_ms, self.heartbeat_interval_ms
            );
            return Err(invalid("election_timeout_ms", problem));
        }
        if self.batch_window_ms > 1_000 {
            return Err(invalid(
                "batch_window_ms",
                format!("{}; use 0 to 1000", self.batch_window_ms),
            ));
        }
        if self.log_retention_s < 60 {
            return Err(invalid(
                "log_retention_s",
                format!("{}; use at least 60", self.log_retention_s),
            ));
        }
        if self.snapshot_threshold_mib == 0 || self.log_retention_max_mib == 0 {
            return Err(invalid(
                "snapshot_threshold_mib",
                "use at least 1 here and for log_retention_max_mib",
            ));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn three() -> Config {
        let initial_members = (1..=3)
            .map(|id| InitialMember {
                id,
                address: format!("127.0.0.1:740{id}"),
            })
            .collect();
        Config {
            initial_members,
            ..Config::default()
        }
    }

    fn check_rejected(change: impl FnOnce(&mut Config), words: &[&str]) {
        let mut config = three();
        config.validate().unwrap();
        change(&mut config);
        let message = config.validate().unwrap_err().to_string();
        for word in words {
            assert!(message.contains(word), "{message} should contain {word}");
        }
    }

    #[test]
    fn contradictions_are_rejected_with_setting_and_remedy() {
        check_rejected(|c| c.node_id = 0, &["node_id", "1"]);
        check_rejected(|c| c.cluster.clear(), &["cluster"]);
        check_rejected(
            |c| c.initial_members[2].id = 2,
            &["initial_members", "id 2", "twice", "127.0.0.1:7402", "127.0.0.1:7403"],
        );
        check_rejected(
            |c| c.initial_members[2].address = "http://127.0.0.1:7401/".to_owned(),
            &["initial_members", "twice", "1", "3"],
        );
        check_rejected(
            |c| c.initial_members[1].address = "host".to_owned(),
            &["initial_members", "host:port"],
        );
        check_rejected(|c| c.node_id = 9, &["initial_members", "9", "join"]);
        check_rejected(|c| c.advertise = "10.0.0.1:7401".to_owned(), &["advertise"]);
        check_rejected(
            |c| c.initial_members[1].address = format!("{}:1", "x".repeat(300)),
            &["initial_members", "253"],
        );
        check_rejected(
            |c| c.listen = "0.0.0.0:7400".parse().unwrap(),
            &["cluster_token_file", "tls_cert_file"],
        );
        check_rejected(
            |c| c.metrics_listen = Some("0.0.0.0:1".parse().unwrap()),
            &["cluster_token_file"],
        );
        check_rejected(|c| c.lease_ms = 1, &["lease_ms"]);
        check_rejected(
            |c| c.election_timeout_ms = 300,
            &["election_timeout_ms", "heartbeat_interval_ms"],
        );
        check_rejected(|c| c.log_retention_s = 5, &["log_retention_s", "60"]);
    }

    #[test]
    fn addresses_of_every_host_are_recognised() {
        for address in ["0.0.0.0:7400", "https://0.0.0.0:7400/", "[::]:7400"] {
            assert!(is_unspecified(address), "{address}");
        }
        for address in ["10.0.0.1:7400", "[::1]:7400", "index-1:7400", ""] {
            assert!(!is_unspecified(address), "{address}");
        }
        for address in ["0.0.0.0:7400", "127.0.0.1:7400", "[::1]:7400", "localhost:7400"] {
            assert!(is_on_this_host(address), "{address}");
        }
        assert!(!is_on_this_host("10.0.0.1:7400") && !is_on_this_host("index-1:7400"));
    }

    #[test]
    fn unknown_setting_is_rejected() {
        let error = toml::from_str::<Config>("node = 3").unwrap_err().to_string();
        assert!(error.contains("node_id"), "{error}");
    }
}
