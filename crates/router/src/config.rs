//! The router's configuration: fields, defaults and validation.

mod picker;
mod queue;

use std::net::SocketAddr;
use std::path::PathBuf;

use cairn_index::Role;
use cairn_routing::PolicyConfig;
use cairn_telemetry::{ConfigWarning, TelemetryConfig};
use cairn_tokens::ContentFormatOption;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::runtime::io_threads::{self, IO_THREADS_MAX};
pub use picker::{PickerConfig, PickerTls};
pub use queue::{QueueConfig, TargetsConfig};

/// The configuration of a router.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Config {
    /// Address for client connections.
    pub listen: String,
    /// Address of the metrics port (`/metrics`, `/status`, `/livez`, `/readyz`); empty for none. `listen` serves all but
    /// `/status`, too.
    #[serde(alias = "ops_listen")]
    pub metrics_listen: String,
    /// Name of this router in logs and reservations; empty for a random one.
    pub name: String,
    /// Name of the cluster that the index nodes must belong to; empty accepts any.
    pub cluster: String,
    /// Addresses of index nodes, `http://host:port` or `host:port`. If empty, the router uses `engine` only.
    pub index: Vec<String>,
    /// Engines that get requests even if they aren't registered in the index.
    pub engine: Vec<EngineConfig>,
    /// File with the API key of engines without one under `engine`; empty for none. The router uses it for its own requests and
    /// those of tenants. Other clients send the engines' key themselves.
    pub engine_api_key_file: String,
    /// File with SGLang's `--admin-api-key`, which it requires for loading and unloading adapters; empty for none.
    pub engine_admin_key_file: String,
    /// Settings of single pools. Those for chat templates change the tokens of a chat, so they must equal the engines' flags.
    pub pool: Vec<PoolConfig>,
    /// Tenants. The router replaces the `cache_salt` of their requests by one that no other tenant can get. If there are none,
    /// it uses `cache_salt` as clients send it.
    pub tenant: Vec<TenantConfig>,
    /// File with further `[[tenant]]` sections; empty for none. The router follows its changes without a restart.
    pub tenants_file: String,
    /// Tokenizer of pools without one under `pool`. Empty: that in the engines' model directory, if it exists on this host, or that
    /// of their model on Hugging Face.
    pub tokenizer: String,
    /// Whether to download missing tokenizers from Hugging Face, or from `HF_ENDPOINT`.
    pub download_tokenizers: bool,
    /// A header with a session id for the policy `session`, in addition to the usual ones; empty for none.
    pub session_header: String,
    /// Routing policy of pools for which neither `pool` nor the cluster sets one.
    pub policy: String,
    /// A policy that is evaluated and recorded for each request, but never used to route; empty for none. Options follow its
    /// name, as in `prefix:prefix_length=8192`.
    #[serde(alias = "shadow")]
    pub shadow_policy: String,
    /// Whether the header `x-cairn-policy` may select the policy of a request.
    pub allow_policy_header: bool,
    /// Directory for state that survives a restart (the last known engines, models and adapters); empty for none.
    pub data_dir: String,
    /// File with the operators' token for `/cairn/...` and `/metrics`. Empty: they need the cluster token, or a client on this host.
    pub operator_token_file: String,
    /// Whether operators get routing details in response headers if they send `x-cairn-debug: 1`.
    pub decision_headers: bool,
    /// Whether to log a line for each request, with its tokens, times and retries, in the format of `log_format`.
    pub access_log: bool,
    /// Largest accepted request body in bytes.
    pub max_body_bytes: usize,
    /// Maximum memory in bytes for all bodies that are being received or wait for an engine.
    pub body_memory_bytes: usize,
    /// Maximum time in ms for a request body to arrive.
    pub body_timeout_ms: u64,
    /// Maximum number of client connections; further ones wait to be accepted.
    pub max_connections: usize,
    /// Time in ms after which an idle client connection is closed. Keep it longer than the idle time of a load balancer before
    /// the router, which is 60 s for most.
    pub idle_timeout_ms: u64,
    /// Origins whose web pages may send requests, such as `https://chat.example`; `*` for all.
    pub cors_origins: Vec<String>,
    /// Number of I/O threads; 0 for one per core. Each has its own connections to clients and engines.
    #[serde(alias = "lanes")]
    pub io_threads: usize,
    /// Timeout in ms for connecting to an engine.
    pub connect_timeout_ms: u64,
    /// Time in ms between two health checks of an engine.
    #[serde(alias = "check_interval_ms")]
    pub health_check_interval_ms: u64,
    /// Time in ms without progress after which an engine that answers nothing, or has closed its port, is given up. Its open
    /// requests are then retried or ended. 0: only the limit for hung engines ends them.
    pub frozen_after_ms: u64,
    /// Time in ms for which a request is refused after it was on two engines when they died. 0: none is refused.
    pub quarantine_ms: u64,
    /// Whether another engine continues a streamed chat or completion if its vLLM engine fails. Engines then send the token ids
    /// of each prompt and answer. The router keeps them and the bodies in up to `body_memory_bytes` of further memory.
    pub continue_streams: bool,
    /// Maximum time in ms for tokenizing a request. After that, the router uses the tokens that are known so far.
    pub tokenize_budget_ms: u64,
    /// Additional time for tokenizing, in µs per KiB of text.
    pub tokenize_budget_us_per_kib: u64,
    /// Whether requests may be disaggregated: one engine computes the prompt (prefill), another one the output
    /// (decode).
    #[serde(alias = "split")]
    pub disaggregation: bool,
    /// Maximum time in ms for running requests to finish when the router is stopped.
    pub drain_grace_ms: u64,
    /// When requests wait in the router.
    pub queue: QueueConfig,
    /// The endpoint picker for gateways.
    pub picker: PickerConfig,
    /// Tokens and TLS. Required if `listen`, `metrics_listen` or an index node isn't on a loopback address.
    pub security: cairn_net::security::Security,
    /// Logs and traces.
    pub telemetry: TelemetryConfig,
}

/// An engine under `[[engine]]`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct EngineConfig {
    /// Base URL, `http://host:port`.
    #[schemars(example = "http://127.0.0.1:8000")]
    pub url: String,
    /// `both`, `prefill` or `decode`.
    #[serde(default = "both")]
    pub role: String,
    /// Number of data-parallel ranks.
    #[serde(default = "one")]
    pub ranks: u32,
    /// Name of its pool; empty for the name of its model.
    #[serde(default)]
    pub pool: String,
    /// Whether the URL may have a link-local or metadata address.
    #[serde(default)]
    pub allow_link_local: bool,
    /// File with its API key; empty for that of the router.
    #[serde(default)]
    pub api_key_file: String,
}

fn both() -> String {
    "both".into()
}

fn one() -> u32 {
    1
}

impl EngineConfig {
    /// The role; `None` if the text isn't a valid one.
    #[must_use]
    pub fn parsed_role(&self) -> Option<Role> {
        match self.role.as_str() {
            "both" => Some(Role::Both),
            "prefill" => Some(Role::Prefill),
            "decode" => Some(Role::Decode),
            _ => None,
        }
    }
}

/// Settings of one pool under `[[pool]]`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct PoolConfig {
    /// The pool's name.
    #[schemars(example = "my-model")]
    pub name: String,
    /// Directory with `tokenizer.json` and `tokenizer_config.json`, or `hf://owner/name` with an optional `@revision`; empty to
    /// search for it.
    pub tokenizer: String,
    /// Routing policy; empty for that of the cluster or the router.
    pub policy: String,
    /// Replaces `queue.target_ttft_ms` for this pool. 0: no target.
    #[schemars(example = 10_000)]
    pub target_ttft_ms: Option<u64>,
    /// Replaces `queue.target_tpot_ms` for this pool. 0: no target.
    #[schemars(example = 50)]
    pub target_tpot_ms: Option<u64>,
    /// File with the chat template of its engines (vLLM's `--chat-template`); empty for the model's own.
    pub chat_template: String,
    /// In which form its engines pass message content to the template (vLLM's `--chat-template-content-format`). `auto`,
    /// `string` or `openai`.
    #[schemars(with = "String")]
    pub chat_template_content_format: ContentFormatOption,
    /// Whether its engines accept a chat template in a request (vLLM's `--trust-request-chat-template`).
    pub trust_request_chat_template: bool,
    /// Template variables that its engines use for every request (vLLM's `--default-chat-template-kwargs`).
    pub default_chat_template_kwargs: serde_json::Map<String, serde_json::Value>,
    /// Whether its engines hide tools from the model if `tool_choice` is `none` (vLLM's
    /// `--exclude-tools-when-tool-choice-none`).
    pub exclude_tools_when_tool_choice_none: bool,
    /// Parameters of the policy, such as `{ prefix_length = 8192 }` for `prefix`.
    #[schemars(with = "serde_json::Value")]
    pub options: std::collections::BTreeMap<String, toml::Value>,
}

impl PoolConfig {
    /// The policy called `name` with the options of this pool. A policy without options ignores them, so that they don't
    /// prevent the cluster from changing to it.
    ///
    /// # Errors
    /// The name or an option is unknown or invalid.
    pub(crate) fn with_options(&self, name: &str) -> Result<PolicyConfig, String> {
        if self.options.is_empty() {
            return PolicyConfig::by_name(name).map_err(|e| e.to_string());
        }
        let mut table: toml::Table = self.options.clone().into_iter().collect();
        table.insert("name".into(), toml::Value::String(name.into()));
        let policy: PolicyConfig = table.try_into().map_err(|e: toml::de::Error| e.to_string())?;
        policy.build().map_err(|e| e.to_string())?;
        Ok(policy)
    }

    /// Why `options` have no effect, if they have none. `default` is the router's policy.
    fn options_problem(&self, default: &str) -> Option<String> {
        let uses_all = |name: &str| {
            let parameters = self
                .with_options(name)
                .ok()
                .and_then(|policy| toml::Table::try_from(policy).ok());
            parameters.is_some_and(|parameters| self.options.keys().all(|key| parameters.contains_key(key)))
        };
        // Without a policy of its own, the pool has that of the cluster, which may be any.
        let (name, are_used) = match self.policy.as_str() {
            "" => (default, PolicyConfig::NAMES.into_iter().any(uses_all)),
            own => (own, uses_all(own)),
        };
        match self.with_options(name) {
            Err(error) => Some(format!(
                "the policy {name} rejects them ({}), so the pool uses kv instead",
                error.trim().replace('\n', " ")
            )),
            Ok(_) if are_used => None,
            Ok(_) => Some(format!("the policy {name} has no such options, so they are ignored")),
        }
    }
}

/// A tenant under `[[tenant]]`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct TenantConfig {
    /// Unique name, used in error messages.
    #[schemars(example = "team-a")]
    pub name: String,
    /// File with the API key that its clients send as `Authorization: Bearer` or `x-api-key`; several during a rotation, one
    /// a line.
    #[schemars(example = "/etc/cairn/team-a.key")]
    pub api_key_file: PathBuf,
    /// File with the secret that its cache salts are derived with. Without it, the secret is derived from the first API key.
    #[serde(default)]
    #[schemars(example = "/etc/cairn/team-a.secret")]
    pub secret_file: Option<PathBuf>,
    /// Its share of the engines' time while requests wait, relative to other tenants.
    #[serde(default = "one")]
    pub weight: u32,
    /// The highest number of a class that its requests get (see `queue.classes`).
    #[serde(default)]
    pub highest_class: i32,
}

impl TenantConfig {
    /// The warnings about the sections of one file, if they have settings that don't do what they say.
    pub(crate) fn warnings(sections: &[Self]) -> impl Iterator<Item = ConfigWarning> {
        let remedy = "give the other tenants higher weights, or this one a lower highest_class";
        let has_no_weight = sections.iter().any(|tenant| tenant.weight == 0);
        let weight = has_no_weight.then(|| ConfigWarning::new("tenant.weight", "0 counts as 1", remedy));
        let has_no_name = sections.iter().any(|tenant| tenant.name.trim().is_empty());
        let problem = "is empty, so logs and reports can't tell this tenant from requests without one";
        weight
            .into_iter()
            .chain(has_no_name.then(|| ConfigWarning::new("tenant.name", problem, "write a name")))
    }
}

impl Default for Config {
    fn default() -> Self {
        Self {
            listen: "127.0.0.1:8080".into(),
            metrics_listen: String::new(),
            name: String::new(),
            cluster: String::new(),
            index: Vec::new(),
            engine: Vec::new(),
            engine_api_key_file: String::new(),
            engine_admin_key_file: String::new(),
            pool: Vec::new(),
            tenant: Vec::new(),
            tenants_file: String::new(),
            queue: QueueConfig::default(),
            picker: PickerConfig::default(),
            tokenizer: String::new(),
            download_tokenizers: true,
            session_header: String::new(),
            policy: "kv".into(),
            shadow_policy: String::new(),
            allow_policy_header: false,
            data_dir: String::new(),
            operator_token_file: String::new(),
            decision_headers: true,
            access_log: false,
            max_body_bytes: 64 << 20,
            body_memory_bytes: 512 << 20,
            body_timeout_ms: 30_000,
            max_connections: 8_192,
            idle_timeout_ms: 75_000,
            cors_origins: Vec::new(),
            io_threads: 0,
            connect_timeout_ms: 1_000,
            health_check_interval_ms: 1_000,
            frozen_after_ms: 15_000,
            quarantine_ms: 600_000,
            continue_streams: false,
            tokenize_budget_ms: 50,
            tokenize_budget_us_per_kib: 400,
            disaggregation: true,
            drain_grace_ms: 30_000,
            security: cairn_net::security::Security::default(),
            telemetry: TelemetryConfig::default(),
        }
    }
}

/// An invalid field.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {problem}")]
pub struct ConfigError {
    /// The field's path.
    pub field: String,
    /// What is wrong and what to write instead.
    pub problem: String,
}

impl ConfigError {
    pub(crate) fn new(field: &str, problem: String) -> Self {
        Self {
            field: field.into(),
            problem,
        }
    }
}

impl Config {
    /// The targets that a pool has of its own.
    pub(crate) fn own_targets(&self, pool: &str) -> TargetsConfig {
        let own = self.pool.iter().find(|own| own.name == pool);
        TargetsConfig {
            target_ttft_ms: own.and_then(|own| own.target_ttft_ms),
            target_tpot_ms: own.and_then(|own| own.target_tpot_ms),
        }
    }

    pub(crate) fn targets_of(&self, pool: &str) -> cairn_routing::Targets {
        self.own_targets(pool).over(self.queue.targets())
    }

    /// The number of I/O threads on this machine.
    #[must_use]
    pub fn io_thread_count(&self) -> usize {
        io_threads::count(self.io_threads)
    }

    /// Warns of wrong settings with which the router runs.
    pub fn tolerate(&mut self) {
        for (i, pool) in self.pool.iter_mut().enumerate() {
            if pool.options.is_empty() || PolicyConfig::by_name(&pool.policy).is_err() {
                continue;
            }
            let Some(problem) = pool.options_problem(&self.policy) else {
                continue;
            };
            ConfigWarning::new(format!("pool[{i}].options"), problem, "correct or remove them")
                .costly()
                .report();
            if !pool.policy.is_empty() && pool.with_options(&pool.policy).is_err() {
                pool.policy = "kv".into();
                pool.options.clear();
            }
        }
    }

    /// Two settings whose addresses can't both be bound.
    fn shared_port(&self) -> Option<(&'static str, &'static str)> {
        let all = [
            ("listen", &self.listen),
            ("metrics_listen", &self.metrics_listen),
            ("picker.listen", &self.picker.listen),
            ("picker.health_listen", &self.picker.health_listen),
        ];
        let all = all.map(|(field, text)| (field, text.parse::<SocketAddr>().ok().filter(|at| at.port() != 0)));
        let overlap = |(a, b): (SocketAddr, SocketAddr)| {
            let is_any = a.is_ipv4() == b.is_ipv4() && (a.ip().is_unspecified() || b.ip().is_unspecified());
            a.port() == b.port() && (a.ip() == b.ip() || is_any)
        };
        all.iter().enumerate().find_map(|(at, (field, address))| {
            let (other, _) = all[..at]
                .iter()
                .find(|(_, other)| address.zip(*other).is_some_and(overlap))?;
            Some((*field, *other))
        })
    }

    /// Checks all fields without using the network or reading files.
    ///
    /// # Errors
    /// The first invalid field.
    pub fn validate(&self) -> Result<(), ConfigError> {
        let wrong = |field: &str, problem: String| {
            Err(ConfigError {
                field: field.into(),
                problem,
            })
        };
        if self.listen.parse::<SocketAddr>().is_err() {
            return wrong(
                "listen",
                format!(
                    "{:?} is not an IP address with a port; write one such as \"127.0.0.1:8080\"",
                    self.listen
                ),
            );
        }
        if !self.metrics_listen.is_empty() && self.metrics_listen.parse::<SocketAddr>().is_err() {
            return wrong(
                "metrics_listen",
                format!(
                    "{:?} is not an IP address with a port; write one such as \"127.0.0.1:9090\", or \"\" for none",
                    self.metrics_listen
                ),
            );
        }
        if let Some((field, problem)) = self.picker.problem(self.security.tls_cert_file.is_some()) {
            return wrong(field, problem);
        }
        if let Some((field, other)) = self.shared_port() {
            return wrong(field, format!("has the same port as {other}; choose another one"));
        }
        if let Err(error) = PolicyConfig::by_name(&self.policy) {
            return wrong("policy", error.to_string());
        }
        if let Err(error) = PolicyConfig::from_label(&self.shadow_policy) {
            return wrong("shadow_policy", error.to_string());
        }
        if !self.session_header.is_empty() && http::HeaderName::try_from(&self.session_header).is_err() {
            return wrong(
                "session_header",
                "is not the name of a header; write one such as \"x-thread-id\"".into(),
            );
        }
        for (i, index) in self.index.iter().enumerate() {
            let with_scheme = if index.contains("://") {
                index.clone()
            } else {
                format!("http://{index}")
            };
            check_url(&format!("index[{i}]"), &with_scheme)?;
        }
        for (i, engine) in self.engine.iter().enumerate() {
            check_url(&format!("engine[{i}].url"), &engine.url)?;
            let host = url::Url::parse(&engine.url).ok();
            let host = host.as_ref().and_then(url::Url::host_str);
            if !engine.allow_link_local && host.is_some_and(cairn_net::security::names_link_local) {
                let problem =
                    "is a link-local or metadata address; if an engine has this address, set allow_link_local = true";
                return wrong(&format!("engine[{i}].url"), problem.into());
            }
            if engine.parsed_role().is_none() {
                return wrong(
                    &format!("engine[{i}].role"),
                    format!(
                        "{:?} is not a role; write \"both\", \"prefill\" or \"decode\"",
                        engine.role
                    ),
                );
            }
            if engine.ranks == 0 || engine.ranks > RANKS_MAX {
                return wrong(&format!("engine[{i}].ranks"), format!("must be 1 to {RANKS_MAX}"));
            }
            if self.engine[..i].iter().any(|other| other.url == engine.url) {
                return wrong(
                    &format!("engine[{i}].url"),
                    format!("{} is listed twice; remove one", engine.url),
                );
            }
        }
        for (i, origin) in self.cors_origins.iter().enumerate() {
            let parsed = url::Url::parse(origin);
            if origin != "*" && !parsed.is_ok_and(|url| url.origin().ascii_serialization() == *origin) {
                return wrong(
                    &format!("cors_origins[{i}]"),
                    format!(
                        "{origin:?} is not an origin; write scheme and host such as \"https://chat.example\", or \"*\""
                    ),
                );
            }
        }
        for (i, pool) in self.pool.iter().enumerate() {
            if pool.name.is_empty() {
                return wrong(
                    &format!("pool[{i}].name"),
                    "is missing; write the name of the pool to configure".into(),
                );
            }
            if let Err(error) = PolicyConfig::by_name(&pool.policy) {
                return wrong(&format!("pool[{i}].policy"), error.to_string());
            }
        }
        for (field, value, min) in [
            ("max_body_bytes", self.max_body_bytes as u64, 1_024),
            (
                "body_memory_bytes",
                self.body_memory_bytes as u64,
                self.max_body_bytes as u64,
            ),
            ("body_timeout_ms", self.body_timeout_ms, 1),
            ("max_connections", self.max_connections as u64, 1),
            ("idle_timeout_ms", self.idle_timeout_ms, 1_000),
            ("connect_timeout_ms", self.connect_timeout_ms, 1),
            ("health_check_interval_ms", self.health_check_interval_ms, 50),
        ] {
            if value < min {
                return wrong(field, format!("{value} is too small; write at least {min}"));
            }
        }
        if self.io_threads > IO_THREADS_MAX {
            return wrong(
                "io_threads",
                format!(
                    "{} is too large; write at most {IO_THREADS_MAX}, or 0 for one thread per core",
                    self.io_threads
                ),
            );
        }
        Ok(())
    }
}

/// Maximum number of ranks of an engine; more than any has.
const RANKS_MAX: u32 = 1_024;

fn check_url(field: &str, text: &str) -> Result<(), ConfigError> {
    let valid = url::Url::parse(text)
        .is_ok_and(|url| matches!(url.scheme(), "http" | "https") && url.host().is_some() && url.username().is_empty());
    if valid {
        return Ok(());
    }
    Err(ConfigError {
        field: field.into(),
        problem: format!("{text:?} is not a base URL; write one such as \"http://127.0.0.1:8000\""),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_names_load_to_the_same_config() {
        let renamed = [
            ("ops_listen", "metrics_listen", "\"127.0.0.1:1\""),
            ("shadow", "shadow_policy", "\"prefix\""),
            ("lanes", "io_threads", "3"),
            ("check_interval_ms", "health_check_interval_ms", "70"),
            ("split", "disaggregation", "false"),
        ];
        for (old, new, value) in renamed {
            let load = |name: &str| toml::from_str::<Config>(&format!("{name} = {value}")).unwrap();
            assert_eq!(load(old), load(new), "{old}");
            assert_ne!(load(new), Config::default(), "{new}");
        }
    }

    #[test]
    fn errors_name_the_field() {
        let check = |text: &str, field: &str| {
            let error = toml::from_str::<Config>(text).unwrap().validate().unwrap_err();
            assert_eq!(error.field, field, "{error}");
        };
        check("listen = \"nowhere\"", "listen");
        check("index = [\"nowhere at all\"]", "index[0]");
        check("[[engine]]\nurl = \"http://a\"\nrole = \"x\"", "engine[0].role");
        check(
            "[[engine]]\nurl = \"http://a:1\"\n[[engine]]\nurl = \"http://a:1\"",
            "engine[1].url",
        );
        for url in [
            "http://169.254.169.254",
            "http://[fe80::1]:8000",
            "http://metadata.google.internal.",
        ] {
            check(&format!("[[engine]]\nurl = \"{url}\""), "engine[0].url");
        }
        check("policy = \"fastest\"", "policy");
        check("[[pool]]\nname = \"p\"\npolicy = \"bogus\"", "pool[0].policy");
        check("max_body_bytes = 3", "max_body_bytes");
        check(
            "cors_origins = [\"https://a.example\", \"a.example\"]",
            "cors_origins[1]",
        );
        check("cors_origins = [\"https://a.example/\"]", "cors_origins[0]");
        check("shadow_policy = \"prefix:length=8192\"", "shadow_policy");
        check("shadow_policy = \"prefix:prefix_length=1\"", "shadow_policy");
        check("shadow_policy = \"prefix:prefix_length\"", "shadow_policy");
        check("shadow_policy = \"kv:prefix_length=8192\"", "shadow_policy");
        check("body_memory_bytes = 3", "body_memory_bytes");
        assert!(
            toml::from_str::<Config>("lisen = 1")
                .unwrap_err()
                .to_string()
                .contains("lisen")
        );
    }
}
