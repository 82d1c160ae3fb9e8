//! The `[[engine]]` section of the configuration.

use std::path::PathBuf;

use cairn_blocks::BlockSize;
use cairn_facts::MAX_RANKS;
use cairn_index::{EngineType, LockstepSetting, Role, check_transfer_domain};
use cairn_net::security::names_link_local;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::peer_address::PeerAddress;
use super::{ConfigError, field, is_host};
use crate::zmtp::Endpoint;

/// One engine.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct EngineConfig {
    /// Base URL of the engine's HTTP API.
    #[serde(default)]
    #[schemars(example = "http://127.0.0.1:8000")]
    pub url: String,
    /// Base URL at which routers reach the engine, if it isn't `url`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(example = "http://10.0.0.9:8000")]
    pub advertise: Option<String>,
    /// Engine type.
    #[serde(default)]
    #[schemars(with = "String", description = describe_kinds())]
    pub kind: EngineTypeConfig,
    /// Pool that the engine serves. Empty: the model's name.
    #[serde(default)]
    pub pool: String,
    /// `both`, `prefill`, `decode`, or `auto`: the role that the engine reports, otherwise `both`.
    #[serde(default)]
    #[schemars(with = "String")]
    pub role: RoleConfig,
    /// Where rank 0 publishes its KV events; rank `n` adds `n` to the ports. Instead of this table, write `events = "off"` for
    /// none, or `events = "auto"` (the default) for the sockets that the engine reports.
    #[serde(default)]
    #[schemars(with = "EventsAt")]
    pub events: EventsConfig,
    /// Block size of the pool in tokens, the same for all its engines.
    #[serde(default = "default_block_size")]
    pub block_size: u32,
    /// The engine's own block size in tokens, if it doesn't report one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(example = 16)]
    pub engine_block_size: Option<u32>,
    /// Number of data-parallel ranks, if the engine doesn't report it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(example = 1)]
    pub ranks: Option<u32>,
    /// Hosts of the data-parallel ranks, if the ranks run on several hosts: one entry per rank, or per equally large
    /// group of successive ranks. The ranks' event sockets are on these hosts. Empty: all ranks run on the host in
    /// `url`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(example = ["10.0.0.9", "10.0.0.10"])]
    pub rank_hosts: Vec<String>,
    /// Whether the engine's ranks are a data-parallel (DP) group, as in a mixture of experts (MoE): `true`, `false`, or
    /// the name of a group that has several API servers. `auto`: what the engine, the model and the Pod say.
    #[serde(default)]
    #[schemars(with = "serde_json::Value")]
    pub lockstep: LockstepSetting,
    /// The group of a `LeaderWorkerSet` that the engine's Pod belongs to; empty if there is none.
    #[serde(skip)]
    pub pod_group: String,
    /// Whether the engine's Pod is a follower in that group, and so may have no API server.
    #[serde(skip)]
    pub is_follower: bool,
    /// Whether prompts may contain images or other media.
    #[serde(default)]
    pub multimodal: bool,
    /// File with the engine's API key, if it requires one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(example = "/etc/cairn/engine-key")]
    pub api_key_file: Option<PathBuf>,
    /// PEM file with the CA certificate; required for an https engine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(example = "/etc/cairn/engine-ca.pem")]
    pub ca_file: Option<PathBuf>,
    /// Address (`host:port`) of a prefill engine's bootstrap server. SGLang reports it, and vLLM's `MooncakeConnector` doesn't.
    /// For other vLLM engines, it stands in for a missing `peer_address`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(example = "10.0.0.5:8998")]
    pub bootstrap: Option<String>,
    /// Turns on peer fetch: the `host` and `port` of the engine's `p2p` tier, exactly as in its flags. The host `*` is the host
    /// of each rank. Rank `n` adds `n` to the port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(example = "10.0.0.5:5710")]
    pub peer_address: Option<String>,
    /// Most requests that each rank runs at once: vLLM's `--max-num-seqs`. If unset, SGLang reports the limit, and
    /// routers learn vLLM's limit when an engine first reaches it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(example = 256)]
    pub max_num_seqs: Option<u32>,
    /// Pipeline stages: vLLM's `--pipeline-parallel-size`. SGLang reports the number.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(example = 4)]
    pub stages: Option<u32>,
    /// Whether the engine loads blocks from a store that Cairn doesn't follow. Routers then infer its content, and salt each
    /// revision. SGLang's stores, Mooncake Store and 3FS need no setting, because the engines show them.
    #[serde(default)]
    pub unindexed_store: bool,
    /// A name for what the engine doesn't report, such as the commit of its weights. KV moves only between engines whose
    /// names, versions, models and KV layouts are equal.
    #[serde(default)]
    pub revision: String,
    /// If the engine has a `revision`, compare only that. For engines that can exchange KV although their versions or paths differ.
    #[serde(default)]
    pub revision_only: bool,
    /// A name for the engines that can reach each other, such as their zone. KV moves only within a domain. Empty: this engine may
    /// exchange KV with any other.
    #[serde(default)]
    pub transfer_domain: String,
    /// Allow a link-local address (169.254.0.0/16, fe80::/10) for the engine.
    #[serde(default)]
    pub allow_link_local: bool,
}

fn default_block_size() -> u32 {
    BlockSize::DEFAULT.tokens()
}

/// Configured engine type: `auto` or the name of an [`EngineType`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum EngineTypeConfig {
    /// Detect the type from the engine's API.
    #[default]
    Auto,
    /// This type.
    Fixed(EngineType),
}

const AUTO: &str = "auto";

/// The setting's text in the schema and in the reference.
fn describe_kinds() -> String {
    let mut names = Vec::from_iter(EngineType::configurable().map(|known| format!("`{}`", known.as_str())));
    let last = names.pop().unwrap_or_default();
    let untested = EngineType::configurable().filter_map(|known| cairn_facts::dialect(known).advice.as_ref()?.untested);
    let untested = String::from_iter(untested.flat_map(|sentence| [" ", sentence, "."]));
    format!(
        "Engine type: `{AUTO}` (detect it), {} or {last}.{untested}",
        names.join(", ")
    )
}

impl Serialize for EngineTypeConfig {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(match self {
            Self::Auto => AUTO,
            Self::Fixed(engine_type) => engine_type.as_str(),
        })
    }
}

impl<'de> Deserialize<'de> for EngineTypeConfig {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let name = String::deserialize(deserializer)?;
        if name == AUTO {
            return Ok(Self::Auto);
        }
        let known = EngineType::configurable().find(|known| known.as_str() == name);
        known.map(Self::Fixed).ok_or_else(|| {
            let names = Vec::from_iter(EngineType::configurable().map(EngineType::as_str)).join(", ");
            serde::de::Error::custom(format!("unknown engine type {name:?}; write {AUTO}, {names}"))
        })
    }
}

/// Configured role.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RoleConfig {
    /// The role that the engine reports, otherwise `both`.
    #[default]
    Auto,
    /// Prefill and decode.
    Both,
    /// Prefill only.
    Prefill,
    /// Decode only.
    Decode,
}

impl RoleConfig {
    /// The role to register for an engine that reports the role `reported`.
    #[must_use]
    pub fn resolve(self, reported: Option<Role>) -> Role {
        match self {
            Self::Auto => reported.unwrap_or(Role::Both),
            Self::Both => Role::Both,
            Self::Prefill => Role::Prefill,
            // llm-d labels engines as decode also where nothing is split. Routers would send such an engine nothing.
            Self::Decode if reported == Some(Role::Both) => Role::Both,
            Self::Decode => Role::Decode,
        }
    }
}

/// Where an engine publishes KV events.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum EventsConfig {
    /// The engine's API reports the event sockets.
    #[default]
    Auto,
    /// The agent reads no events. Routers then estimate what the worker has cached.
    Off,
    /// At this endpoint.
    At(EventsAt),
}

/// Configured event sockets of rank 0. Rank `n` uses the same endpoints with `n` added to the ports.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct EventsAt {
    /// Endpoint on which the engine publishes, or on which the agent listens if `bind` is set.
    #[schemars(example = "tcp://127.0.0.1:5557")]
    pub endpoint: String,
    /// The engine's replay socket.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(example = "tcp://127.0.0.1:5657")]
    pub replay_endpoint: Option<String>,
    /// Topic of the engine's messages. The topic identifies the engine if several connect to the same endpoint.
    #[serde(default)]
    pub topic: String,
    /// The agent listens and the engine connects.
    #[serde(default)]
    pub bind: bool,
    /// Allow `bind` on an address that isn't loopback. Event sockets have no authentication.
    #[serde(default)]
    pub allow_remote: bool,
}

#[derive(Serialize, Deserialize)]
#[serde(
    untagged,
    expecting = "events must be \"auto\", \"off\" or { endpoint = \"tcp://HOST:PORT\", ... }"
)]
enum EventsValue {
    Mode(EventsMode),
    At(EventsAt),
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum EventsMode {
    Auto,
    Off,
}

impl Serialize for EventsConfig {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Auto => EventsMode::Auto.serialize(serializer),
            Self::Off => EventsMode::Off.serialize(serializer),
            Self::At(at) => at.serialize(serializer),
        }
    }
}

impl<'de> Deserialize<'de> for EventsConfig {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(match EventsValue::deserialize(deserializer)? {
            EventsValue::Mode(EventsMode::Auto) => Self::Auto,
            EventsValue::Mode(EventsMode::Off) => Self::Off,
            EventsValue::At(at) => Self::At(at),
        })
    }
}

impl EngineConfig {
    /// The engine at `url`, with default settings.
    #[must_use]
    pub fn at(url: &str) -> Self {
        Self {
            url: url.to_owned(),
            advertise: None,
            kind: EngineTypeConfig::Auto,
            pool: String::new(),
            role: RoleConfig::Auto,
            events: EventsConfig::Auto,
            block_size: default_block_size(),
            engine_block_size: None,
            ranks: None,
            rank_hosts: Vec::new(),
            lockstep: LockstepSetting::Auto,
            pod_group: String::new(),
            is_follower: false,
            multimodal: false,
            api_key_file: None,
            ca_file: None,
            bootstrap: None,
            peer_address: None,
            max_num_seqs: None,
            stages: None,
            unindexed_store: false,
            revision: String::new(),
            revision_only: false,
            transfer_domain: String::new(),
            allow_link_local: false,
        }
    }

    /// Checks all values. `section` is where the engine is configured, for error messages.
    pub(crate) fn validate(&self, section: &str) -> Result<(), ConfigError> {
        let name = |part: &str| format!("{section}.{part}");
        let url = http_url(&name("url"), &self.url)?;
        if let Some(advertised) = &self.advertise {
            let advertised = http_url(&name("advertise"), advertised)?;
            self.check_link_local(&name("advertise"), advertised.host_str())?;
        }
        if url.scheme() == "https" && self.ca_file.is_none() {
            return Err(field(
                &name("ca_file"),
                "is required for an https engine; name the PEM file with the CA certificate",
            ));
        }
        self.check_link_local(&name("url"), url.host_str())?;
        self.validate_rank_hosts(&name("rank_hosts"))?;
        if let Some(text) = &self.peer_address {
            let address = PeerAddress::parse(text).map_err(|fault| field(&name("peer_address"), &fault))?;
            self.check_link_local(&name("peer_address"), address.host)?;
        }
        check_transfer_domain(&self.transfer_domain).map_err(|fault| field(&name("transfer_domain"), &fault))?;
        if let Err(error) = BlockSize::new(self.block_size) {
            return Err(field(&name("block_size"), &error.to_string()));
        }
        if self.engine_block_size.is_some_and(|size| BlockSize::new(size).is_err()) {
            return Err(field(&name("engine_block_size"), "must be from 1 to 4096 tokens"));
        }
        if self.ranks.is_some_and(|ranks| ranks == 0 || ranks > MAX_RANKS) {
            return Err(field(&name("ranks"), &format!("must be from 1 to {MAX_RANKS}")));
        }
        match &self.events {
            EventsConfig::At(at) => at.validate(&name("events")),
            EventsConfig::Auto | EventsConfig::Off => Ok(()),
        }
    }

    fn check_link_local(&self, name: &str, host: Option<&str>) -> Result<(), ConfigError> {
        if self.allow_link_local || !host.is_some_and(names_link_local) {
            return Ok(());
        }
        Err(field(
            name,
            "is a link-local or cloud metadata address; set allow_link_local = true if an engine listens there",
        ))
    }

    fn validate_rank_hosts(&self, name: &str) -> Result<(), ConfigError> {
        if self.rank_hosts.len() > MAX_RANKS as usize {
            return Err(field(name, &format!("must have at most {MAX_RANKS} hosts")));
        }
        for host in &self.rank_hosts {
            if !is_host(host) {
                let fault =
                    format!("{host:?} isn't a host; write addresses or names without a port, such as \"10.0.0.9\"");
                return Err(field(name, &fault));
            }
            self.check_link_local(name, Some(host))?;
        }
        Ok(())
    }
}

/// Parses the http or https URL in the field `name`.
fn http_url(name: &str, text: &str) -> Result<url::Url, ConfigError> {
    let invalid = |fault: String| {
        field(
            name,
            &format!("{text:?} is not a valid URL ({fault}); write http://HOST:PORT"),
        )
    };
    let url = url::Url::parse(text).map_err(|error| invalid(error.to_string()))?;
    if !matches!(url.scheme(), "http" | "https") {
        return Err(invalid("it must begin with http:// or https://".to_owned()));
    }
    Ok(url)
}

impl EventsAt {
    fn validate(&self, name: &str) -> Result<(), ConfigError> {
        let endpoint =
            Endpoint::parse(&self.endpoint).map_err(|e| field(&format!("{name}.endpoint"), &e.to_string()))?;
        if let Some(replay) = &self.replay_endpoint {
            Endpoint::parse(replay).map_err(|e| field(&format!("{name}.replay_endpoint"), &e.to_string()))?;
        }
        if self.topic.len() > 1024 {
            return Err(field(&format!("{name}.topic"), "must be at most 1024 bytes long"));
        }
        if self.bind && !self.allow_remote && !endpoint.is_loopback() {
            return Err(field(
                &format!("{name}.endpoint"),
                "is not a loopback address, and event sockets have no authentication; bind 127.0.0.1, or set \
                 allow_remote = true if you trust the network",
            ));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lockstep_is_a_boolean_or_a_name() {
        let read = |value: &str| toml::from_str::<EngineConfig>(&format!("url = \"http://x:1\"\nlockstep = {value}"));
        for (value, expected) in [
            ("true", LockstepSetting::Fixed(true)),
            ("\"false\"", LockstepSetting::Fixed(false)),
            ("\"auto\"", LockstepSetting::Auto),
            ("\"wide-0\"", LockstepSetting::Named("wide-0".into())),
        ] {
            let config = read(value).unwrap();
            assert_eq!(config.lockstep, expected);
            assert_eq!(
                toml::from_str::<EngineConfig>(&toml::to_string(&config).unwrap()).unwrap(),
                config
            );
        }
        for value in [
            "8",
            "\"\"",
            "\"yes\"",
            "\"a; leaving\"",
            &format!("\"{}\"", "x".repeat(121)),
        ] {
            let error = read(value).unwrap_err().to_string();
            assert!(error.contains("true"), "{error}");
        }
    }

    #[test]
    fn every_engine_type_is_a_valid_kind() {
        let read = |kind: &str| toml::from_str::<EngineConfig>(&format!("url = \"http://x:1\"\nkind = \"{kind}\""));
        assert_eq!(read("auto").unwrap().kind, EngineTypeConfig::Auto);
        for known in EngineType::configurable() {
            let config = read(known.as_str()).unwrap();
            assert_eq!(config.kind, EngineTypeConfig::Fixed(known));
            let written = toml::to_string(&config).unwrap();
            assert_eq!(toml::from_str::<EngineConfig>(&written).unwrap(), config);
        }
        let error = read("tgi").unwrap_err().to_string();
        assert!(error.contains("auto, vllm, sglang"), "{error}");
    }
}
