//! The agent's configuration: engines, index nodes, intervals and limits.

mod directory;
mod engine;
mod kubernetes;
mod lenient;
pub(crate) mod peer_address;
mod store;

use std::net::SocketAddr;
use std::path::PathBuf;

use cairn_net::security::{Security, SecurityError};
use cairn_telemetry::TelemetryConfig;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub use directory::DirectoryConfig;
pub use engine::{EngineConfig, EngineTypeConfig, EventsAt, EventsConfig, RoleConfig};
pub use kubernetes::{KubernetesConfig, MAX_POD_PORTS};
pub use store::{MAX_STORES, StoreAddress, StoreConfig, StoreReach};

/// Maximum number of engines per agent. A host has a few engines; an agent that serves remote engines has some tens.
pub const MAX_ENGINES: usize = 256;
/// Maximum number of configured index nodes.
pub const MAX_INDEX_NODES: usize = 64;

/// The agent's configuration file.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// Directory for the agent's id and its checkpoints. Each agent needs its own.
    pub data_dir: PathBuf,
    /// Index nodes as `http://host:port`. The agent uses one at a time and switches to the next one if it fails.
    pub index: Vec<String>,
    /// File with the API key of all engines that have no `api_key_file` of their own.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(example = "/etc/cairn/engine-key")]
    pub engine_api_key_file: Option<PathBuf>,
    /// The agent's id and host name.
    pub agent: Identity,
    /// The engines whose events and load the agent reports. `url` is enough: the agent reads the rest from the engine.
    #[serde(rename = "engine")]
    pub engines: Vec<EngineConfig>,
    /// Directories in which the engines store KV blocks: vLLM's `fs` tier, or SGLang's HiCache storage. The agent keeps each within its
    /// size, and reports its files.
    #[serde(rename = "directory", skip_serializing_if = "Vec::is_empty")]
    pub directories: Vec<DirectoryConfig>,
    /// Stores of KV chunks that engines write to through LMCache: `cairn tier`, Redis or Valkey, also as a cluster. One
    /// agent is enough for each store. The agent needs the store's keyspace events: `notify-keyspace-events E$gxe`.
    #[serde(rename = "store", skip_serializing_if = "Vec::is_empty")]
    pub stores: Vec<StoreConfig>,
    /// Finds engines among the Pods of a Kubernetes cluster. The section alone is enough in a Pod whose service account may
    /// list and watch Pods. Only Pods that are ready get requests.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kubernetes: Option<KubernetesConfig>,
    /// Intervals in milliseconds.
    pub poll: Poll,
    /// Memory and disk limits.
    pub limits: Limits,
    /// Tokens and TLS. Required if the metrics port or an index node isn't on a loopback address.
    pub security: Security,
    /// Metrics port.
    pub metrics: MetricsConfig,
    /// Logs and traces.
    pub telemetry: TelemetryConfig,
}

/// The `[agent]` section.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Identity {
    /// Stable id. Empty: the host name plus a random part that is kept in `data_dir`.
    pub id: String,
    /// Host name under which workers are registered. Empty: the machine's host name.
    pub host: String,
    /// Address at which routers reach the engines whose `url` is a loopback address. Empty: the address from which this host
    /// reaches the index.
    pub advertise: String,
}

/// The `[poll]` section: intervals in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Poll {
    /// Interval at which each engine's metrics and health are read.
    pub load_interval_ms: u64,
    /// Interval at which a running engine's models, adapters and event sockets are read again.
    pub discovery_interval_ms: u64,
    /// Interval at which the agent compares its block counts and digests with the index.
    pub audit_interval_ms: u64,
    /// Minimum interval between two checkpoints of a source.
    pub checkpoint_interval_ms: u64,
}

impl Default for Poll {
    fn default() -> Self {
        Self {
            load_interval_ms: 500,
            discovery_interval_ms: 10_000,
            audit_interval_ms: 5_000,
            checkpoint_interval_ms: 2_000,
        }
    }
}

/// The `[limits]` section.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Limits {
    /// Maximum size of an event message in bytes. Larger ones are skipped and counted.
    pub max_message_bytes: usize,
    /// Maximum size in bytes of received messages that wait to be processed, per source. At the limit the agent stops
    /// reading from the socket, and messages wait in the engine's queue.
    pub max_queued_bytes: usize,
    /// Maximum size of a source's checkpoint in bytes. Larger ones are counted and not written.
    pub max_checkpoint_bytes: u64,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            max_message_bytes: 16 << 20,
            max_queued_bytes: 64 << 20,
            max_checkpoint_bytes: 4 << 30,
        }
    }
}

/// The `[metrics]` section.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct MetricsConfig {
    /// Address of the HTTP port for `/metrics`, `/livez`, `/readyz` and `/status`. Port 0: any free port.
    pub listen: SocketAddr,
}

impl Default for MetricsConfig {
    fn default() -> Self {
        Self {
            listen: SocketAddr::from(([127, 0, 0, 1], 0)),
        }
    }
}

impl Default for Config {
    fn default() -> Self {
        Self {
            data_dir: PathBuf::from("cairn-agent"),
            index: vec!["http://127.0.0.1:7400".to_owned()],
            agent: Identity::default(),
            engine_api_key_file: None,
            engines: Vec::new(),
            directories: Vec::new(),
            stores: Vec::new(),
            kubernetes: None,
            poll: Poll::default(),
            limits: Limits::default(),
            security: Security::default(),
            metrics: MetricsConfig::default(),
            telemetry: TelemetryConfig::default(),
        }
    }
}

/// An invalid configuration. The message says what to change.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// A field has an invalid value.
    #[error("{field}: {fault}")]
    Field {
        /// Name of the field, as written in the file.
        field: String,
        /// What is wrong with the value, and what to write.
        fault: String,
    },
    /// The files in `[security]` are incomplete for the configured addresses.
    #[error("[security]: {0}")]
    Security(#[from] SecurityError),
}

impl Config {
    /// Checks all values. Opens no file and no connection.
    ///
    /// # Errors
    /// Names the first invalid field and the remedy.
    pub fn validate(&self) -> Result<(), ConfigError> {
        if self.data_dir.as_os_str().is_empty() {
            return Err(field(
                "data_dir",
                "is empty; name a directory that the agent can write to",
            ));
        }
        if self.index.is_empty() || self.index.len() > MAX_INDEX_NODES {
            return Err(field(
                "index",
                "must have 1 to 64 addresses such as \"http://127.0.0.1:7400\"",
            ));
        }
        for address in &self.index {
            let known = address.starts_with("http://") || address.starts_with("https://");
            if !known
                || url::Url::parse(address)
                    .ok()
                    .and_then(|u| u.port_or_known_default())
                    .is_none()
            {
                return Err(field(
                    "index",
                    &format!("{address:?} is invalid; write http://HOST:PORT"),
                ));
            }
        }
        for (name, text) in [("agent.id", &self.agent.id), ("agent.host", &self.agent.host)] {
            if text.len() > 256 || text.chars().any(char::is_control) {
                return Err(field(
                    name,
                    "must be at most 256 bytes long, without control characters",
                ));
            }
        }
        if !self.agent.advertise.is_empty() && !is_host(&self.agent.advertise) {
            return Err(field(
                "agent.advertise",
                &format!(
                    "{:?} isn't a host; write the address or name of this host without a port, such as \"10.0.0.9\"",
                    self.agent.advertise
                ),
            ));
        }
        if self.engines.len() > MAX_ENGINES {
            return Err(field(
                "engine",
                &format!("there are more than {MAX_ENGINES} engines; start a second agent for the others"),
            ));
        }
        let mut seen = std::collections::BTreeSet::new();
        for (i, engine) in self.engines.iter().enumerate() {
            engine.validate(&format!("engine[{i}]"))?;
            if !seen.insert(engine.url.trim_end_matches('/')) {
                return Err(field(
                    &format!("engine[{i}].url"),
                    &format!("{:?} is listed twice", engine.url),
                ));
            }
        }
        self.validate_stores()?;
        DirectoryConfig::validate_all(&self.directories)?;
        if let Some(kubernetes) = &self.kubernetes {
            kubernetes.validate()?;
        }
        self.validate_bound_topics()?;
        self.validate_numbers()?;
        self.security.validate()?;
        self.security.check_metrics_bind(self.metrics.listen)?;
        Ok(())
    }

    fn validate_stores(&self) -> Result<(), ConfigError> {
        if self.stores.len() > MAX_STORES {
            return Err(field("store", &format!("there are more than {MAX_STORES} stores")));
        }
        let mut seen = std::collections::BTreeSet::new();
        for (i, store) in self.stores.iter().enumerate() {
            store.validate(&format!("store[{i}]"))?;
            if !seen.insert(store.url.trim_end_matches('/')) {
                return Err(field(
                    &format!("store[{i}].url"),
                    &format!("{:?} is listed twice", store.url),
                ));
            }
        }
        Ok(())
    }

    /// Checks that the files of stores and Pods can be read. A running agent needs these files only later, and tries
    /// again.
    pub(crate) fn check_late_files(&self) -> Result<(), ConfigError> {
        let stores = self.stores.iter().flat_map(|store| {
            [
                ("store.password_file", &store.password_file),
                ("store.ca_file", &store.ca_file),
            ]
        });
        let pods = self.kubernetes.iter().flat_map(|pods| {
            [
                ("kubernetes.engine.api_key_file", &pods.engine.api_key_file),
                ("kubernetes.engine.ca_file", &pods.engine.ca_file),
            ]
        });
        for (name, file) in stores.chain(pods) {
            if let Some(file) = file {
                std::fs::File::open(file)
                    .map_err(|error| field(name, &format!("can't read {}: {error}", file.display())))?;
            }
        }
        Ok(())
    }

    /// Gives the common API key to the engines without a key.
    pub(crate) fn apply_engine_api_key(&mut self) {
        let pods = self.kubernetes.iter_mut().map(|kubernetes| &mut kubernetes.engine);
        for engine in self.engines.iter_mut().chain(pods) {
            if engine.api_key_file.is_none() {
                engine.api_key_file.clone_from(&self.engine_api_key_file);
            }
        }
    }

    /// Engines that connect to the same endpoint of the agent need different topics: nothing else identifies an engine.
    fn validate_bound_topics(&self) -> Result<(), ConfigError> {
        let mut taken = std::collections::BTreeSet::new();
        for (i, engine) in self.engines.iter().enumerate() {
            let EventsConfig::At(at) = &engine.events else { continue };
            if at.bind && !taken.insert((at.endpoint.as_str(), at.topic.as_str())) {
                let fault = format!(
                    "another engine publishes to {} with the same topic {:?}; give each engine its own topic (vLLM: \"topic\" \
                     in --kv-events-config)",
                    at.endpoint, at.topic
                );
                return Err(field(&format!("engine[{i}].events.topic"), &fault));
            }
        }
        Ok(())
    }

    fn validate_numbers(&self) -> Result<(), ConfigError> {
        let Poll {
            load_interval_ms,
            discovery_interval_ms,
            audit_interval_ms,
            checkpoint_interval_ms,
        } = self.poll;
        for (name, value, low, high) in [
            ("poll.load_interval_ms", load_interval_ms, 50, 10_000),
            ("poll.discovery_interval_ms", discovery_interval_ms, 200, 3_600_000),
            ("poll.audit_interval_ms", audit_interval_ms, 100, 600_000),
            ("poll.checkpoint_interval_ms", checkpoint_interval_ms, 50, 600_000),
            (
                "limits.max_message_bytes",
                self.limits.max_message_bytes as u64,
                64 << 10,
                256 << 20,
            ),
            (
                "limits.max_queued_bytes",
                self.limits.max_queued_bytes as u64,
                64 << 10,
                4 << 30,
            ),
            (
                "limits.max_checkpoint_bytes",
                self.limits.max_checkpoint_bytes,
                1 << 20,
                64 << 30,
            ),
        ] {
            if !(low..=high).contains(&value) {
                return Err(field(
                    name,
                    &format!("is {value}; the value must be from {low} to {high}"),
                ));
            }
        }
        if self.limits.max_queued_bytes < self.limits.max_message_bytes {
            return Err(field(
                "limits.max_queued_bytes",
                "must not be below limits.max_message_bytes",
            ));
        }
        Ok(())
    }
}

/// Whether `text` is a host name or an IP address, without a port.
fn is_host(text: &str) -> bool {
    text.parse::<std::net::IpAddr>().is_ok() || (!text.contains(':') && url::Host::parse(text).is_ok())
}

/// Error for an invalid value of the field `name`.
pub(crate) fn field(name: &str, fault: &str) -> ConfigError {
    ConfigError::Field {
        field: name.to_owned(),
        fault: fault.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks that `text` is rejected with a message that contains `part`.
    fn check_rejected(text: &str, part: &str) {
        let message = match toml::from_str::<Config>(text) {
            Ok(config) => config.validate().expect_err(text).to_string(),
            Err(error) => error.to_string(),
        };
        assert!(message.contains(part), "{text}: {message}");
    }

    #[test]
    fn engine_sections_are_read() {
        let config: Config = toml::from_str(
            r#"
            data_dir = "/tmp/x"
            index = ["http://127.0.0.1:1", "http://127.0.0.1:2"]
            [agent]
            id = "a"
            [[engine]]
            url = "http://127.0.0.1:8000"
            kind = "vllm"
            role = "prefill"
            pool = "p"
            events = { endpoint = "tcp://127.0.0.1:5557", replay_endpoint = "tcp://127.0.0.1:5558" }
            [[engine]]
            url = "http://127.0.0.1:8001"
            events = "auto"
            [[engine]]
            url = "http://127.0.0.1:8002"
            events = "off"
            "#,
        )
        .unwrap();
        config.validate().unwrap();
        assert!(matches!(&config.engines[0].events, EventsConfig::At(at) if !at.bind));
        assert_eq!(config.engines[1].events, EventsConfig::Auto);
        assert_eq!(config.engines[2].events, EventsConfig::Off);
    }

    #[test]
    fn common_api_key_is_for_engines_without_their_own() {
        let text = r#"
            engine_api_key_file = "/common"
            [[engine]]
            url = "http://127.0.0.1:8000"
            [[engine]]
            url = "http://127.0.0.1:8001"
            api_key_file = "/own"
            [kubernetes]
        "#;
        let mut config: Config = toml::from_str(text).unwrap();
        config.apply_engine_api_key();
        let pods = &config.kubernetes.as_ref().unwrap().engine;
        let files = config
            .engines
            .iter()
            .chain([pods])
            .map(|engine| engine.api_key_file.as_deref());
        let expected = ["/common", "/own", "/common"].map(|path| Some(std::path::Path::new(path)));
        assert_eq!(files.collect::<Vec<_>>(), expected);
    }

    #[test]
    fn invalid_values_are_rejected_by_field_name() {
        check_rejected("index = []", "index");
        check_rejected("index = [\"ftp://x\"]", "index");
        check_rejected("colour = 1", "colour");
        check_rejected("[agent]\nadvertise = \"10.0.0.9:8000\"", "agent.advertise");
        check_rejected("[agent]\nadvertise = \"http://x\"", "agent.advertise");
        check_rejected("[[engine]]\nurl = \"ftp://x\"", "engine[0].url");
        check_rejected(
            "[[engine]]\nurl = \"http://x:1\"\n[[engine]]\nurl = \"http://x:1/\"",
            "listed twice",
        );
        check_rejected("[[engine]]\nurl = \"http://169.254.169.254\"", "link-local");
        check_rejected(
            "[[engine]]\nurl = \"http://x:1\"\nadvertise = \"10.0.0.9\"",
            "engine[0].advertise",
        );
        check_rejected(
            "[[engine]]\nurl = \"http://x:1\"\nrank_hosts = [\"tcp://x\"]",
            "engine[0].rank_hosts",
        );
        check_rejected(
            "[[engine]]\nurl = \"http://x:1\"\nblock_size = 0",
            "engine[0].block_size",
        );
        check_rejected("[[engine]]\nurl = \"http://x:1\"\nevents = \"maybe\"", "events");
        check_rejected(
            "[[engine]]\nurl = \"http://x:1\"\nevents = { endpoint = \"x\" }",
            "engine[0].events.endpoint",
        );
        check_rejected(
            "[[engine]]\nurl = \"http://x:1\"\nevents = { endpoint = \"tcp://0.0.0.0:1\", bind = true }",
            "loopback",
        );
        check_rejected("[poll]\nload_interval_ms = 1", "poll.load_interval_ms");
        check_rejected("[metrics]\nlisten = \"0.0.0.0:1\"", "security");
        let shared = "events = { endpoint = \"tcp://127.0.0.1:1\", bind = true, topic = \"t\" }";
        check_rejected(
            &format!("[[engine]]\nurl = \"http://x:1\"\n{shared}\n[[engine]]\nurl = \"http://y:1\"\n{shared}"),
            "engine[1].events.topic",
        );
    }
}
