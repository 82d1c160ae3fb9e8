//! The router's configuration: fields, defaults and validation.

pub(crate) mod access;
pub(crate) mod follow;
pub(crate) mod for_training;
mod picker;
mod pool;
mod queue;
pub(crate) mod tenant;
mod training;
pub(crate) mod validate;
pub(crate) mod warnings;

use cairn_checks::Check;
use cairn_index::Role;
use cairn_telemetry::{ConfigWarning, TelemetryConfig};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::runtime::io_threads;
pub use picker::{PickerConfig, PickerTls};
pub use pool::{IgnoredSalt, PASS_THROUGH, PoolConfig};
pub(crate) use pool::{read_template, routing_policy};
pub use queue::{QueueConfig, TargetsConfig};
pub use tenant::{TenantConfig, key_entry};
pub use training::TrainingConfig;

/// The start of the subject of warnings about saved changes that aren't in effect.
pub const SAVED_FILE: &str = "saved configuration";

/// The check of the finding as which a router also reports a warning; `None` for most warnings.
#[must_use]
pub fn finding_of(warning: &ConfigWarning) -> Option<Check> {
    let checks = [
        (SAVED_FILE, Check::UnappliedChange),
        (cairn_net::security::INVALID_LINES, Check::Credentials),
    ];
    let found = checks.into_iter().find(|(start, _)| warning.setting.starts_with(start));
    found.map(|(_, check)| check)
}

/// The configuration of a router.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Config {
    /// Address for client connections.
    pub listen: String,
    /// Address of the metrics port (`/metrics`, `/status`, `/livez`, `/readyz`); empty for none. `listen` serves all but
    /// `/status`, too.
    pub metrics_listen: String,
    /// Name of this router in logs and reservations; empty for a random one.
    pub name: String,
    /// Name of the cluster that the index nodes must belong to; empty accepts any.
    pub cluster: String,
    /// Addresses of index nodes, `http://host:port` or `host:port`. If empty, the router uses `engine` only.
    pub index: Vec<String>,
    /// Engines that get requests even if they aren't registered in the index.
    pub engine: Vec<EngineConfig>,
    /// File with the API key of engines without one under `engine`; empty for none. The router uses it for its own requests, for
    /// tenants, and for clients that another router has approved. Other clients must send the engines' key themselves.
    pub engine_api_key_file: String,
    /// Whether the router passes on the requests of clients that lack the engines' key. Set it if its engines are other routers,
    /// which check keys of their own. vLLM serves some paths without its key.
    pub engines_check_keys: bool,
    /// Whether the router may serve clients without any credential. Required beyond loopback, and after the last tenant is deleted.
    /// Tenants, the engines' key and other credentials still apply.
    pub open: bool,
    /// File with SGLang's `--admin-api-key`, which it requires for loading and unloading adapters; empty for none.
    pub engine_admin_key_file: String,
    /// Where the tenants, pools and queue come from: `file`, or `cluster` for what `cairn apply` has stored. With `cluster`, this file
    /// has no such sections, except for a pool's pass-through.
    #[schemars(with = "String", extend("enum" = ["file", "cluster"]))]
    pub follow: Follow,
    /// Settings of single pools. Chat template settings must equal the engines' flags. Only changes of pass-through need a restart.
    pub pool: Vec<PoolConfig>,
    /// File whose `[[pool]]` sections have the aliases; empty for this file.
    pub aliases_file: String,
    /// File that this configuration is a copy of; empty for none. The router then follows that file's changes instead of this
    /// one's. `cairn up` sets it.
    pub source_file: String,
    /// Tenants. The router replaces the `cache_salt` of their requests by one that no other tenant can get. If there are none,
    /// it uses `cache_salt` as clients send it. Changes need no restart.
    pub tenant: Vec<TenantConfig>,
    /// File with further `[[tenant]]` sections; empty for none. The router follows its changes without a restart.
    pub tenants_file: String,
    /// File with further `[[tenant]]` and `[[pool]]` sections, and a `[queue]` that replaces this file's; empty for none. The router
    /// follows its changes, and starts even if it is invalid.
    pub fleet_file: String,
    /// File with one secret for the cache salts of all tenants that have `keys` and no `secret_file`; empty for none. Each
    /// tenant's salts also depend on its name.
    pub tenant_secret_file: String,
    /// Paths below `/v1/` that tenants may use although routers don't know them, such as `/v1/videos`, each with its subpaths.
    /// All tenants share whatever an engine keeps there.
    pub tenant_paths: Vec<String>,
    /// Tokenizer of pools without one under `pool`. Empty: that in the engines' model directory, if it exists on this host, or that
    /// of their model on Hugging Face.
    pub tokenizer: String,
    /// Whether to download missing tokenizers from Hugging Face, or from `HF_ENDPOINT`.
    pub download_tokenizers: bool,
    /// A header with a session id for the policy `session`, in addition to the usual ones; empty for none.
    pub session_header: String,
    /// Routing policy of pools for which neither `pool` nor the cluster sets one, or `pass-through`.
    pub policy: String,
    /// Base URL of another router. The policy `pass-through` and `cairn trial` can send requests there, and nowhere else. Empty for
    /// none.
    pub pass_through_url: String,
    /// Whether that router decides which clients Cairn serves. `true`: also under other policies, and that router gets the keys of
    /// tenants. `false`: only Cairn's own rules apply. Unset: true with `pass-through` and without tenants.
    #[schemars(example = true)]
    pub pass_through_checks_keys: Option<bool>,
    /// The `host` header for that router. Empty: the URL's, or the client's if only that finds a route.
    pub pass_through_host: String,
    /// Starts of further paths that pass through, such as `/key/`.
    pub pass_through_paths: Vec<String>,
    /// A policy that is evaluated and recorded for each request, but never used to route; empty for none. Options follow its
    /// name, as in `prefix:prefix_length=8192`.
    pub shadow_policy: String,
    /// Whether the header `x-cairn-policy` may select the policy of a request.
    pub allow_policy_header: bool,
    /// Directory for state that survives a restart (the last known engines, models and adapters, whether there were tenants, and the
    /// cluster's configuration); empty for none.
    pub data_dir: String,
    /// File with the operators' token for `/cairn/...` and `/metrics`. Empty: they need the cluster token. If clients need no
    /// credential, those on this host need no token either.
    pub operator_token_file: String,
    /// Whether operators get routing details in response headers if they send `x-cairn-debug: 1`.
    pub decision_headers: bool,
    /// Whether to log a line for each request, with its tokens, times and retries, in the format of `log_format`.
    pub access_log: bool,
    /// Largest accepted request body in bytes.
    pub max_body_bytes: usize,
    /// Maximum memory in bytes for all bodies that are being received or wait for an engine. Reading their prompts takes up to
    /// half as much again.
    pub body_memory_bytes: usize,
    /// Maximum memory in bytes for the messages, tools and token ids that the router keeps from earlier turns, for all models. It
    /// needs about six times the size of the open conversations. 0: none are kept.
    pub prompt_cache_bytes: usize,
    /// Maximum time in ms for each 32 KiB of a request body to arrive. A body that takes longer as a whole may lose its memory
    /// to one that waits.
    pub body_timeout_ms: u64,
    /// Maximum number of client connections; further ones wait to be accepted. Above 32,768, also the maximum number of open
    /// HTTP/2 requests.
    pub max_connections: usize,
    /// Time in ms after which an idle client connection is closed. Keep it longer than the idle time of a load balancer before
    /// the router, which is 60 s for most.
    pub idle_timeout_ms: u64,
    /// Origins whose web pages may send requests, such as `https://chat.example`; `*` for all.
    pub cors_origins: Vec<String>,
    /// Number of I/O threads; 0 for one per core. Each has its own connections to clients and engines.
    pub io_threads: usize,
    /// Timeout in ms for connecting to an engine.
    pub connect_timeout_ms: u64,
    /// Time in ms between two health checks of an engine.
    pub health_check_interval_ms: u64,
    /// Time in ms without progress after which an engine that answers nothing, or has closed its port, is given up. Open
    /// requests are then retried or ended. 0: only the limit for hung engines ends them.
    pub frozen_after_ms: u64,
    /// Time in ms for which a request is refused after it was on two engines when they died. 0: none is refused.
    pub quarantine_ms: u64,
    /// Whether another engine continues a streamed chat or completion if its vLLM engine fails. Engines then send the token ids
    /// of each prompt and answer. The router keeps them and the bodies in up to `body_memory_bytes` of further memory.
    pub continue_streams: bool,
    /// Time in ms for tokenizing a request. After that, the router uses the tokens that are known so far.
    pub tokenize_budget_ms: u64,
    /// Additional time for tokenizing, in µs per KiB of text. It raises a request's time to at most 2 s.
    pub tokenize_budget_us_per_kib: u64,
    /// Whether requests may be disaggregated: one engine computes the prompt (prefill), another one the output
    /// (decode).
    pub disaggregation: bool,
    /// Whether the router learns the speeds of engines and KV transfers from measured times. Turn it off only in tests with mock
    /// engines: the router then assumes fixed speeds, and finds no slow engine.
    pub learn_speeds: bool,
    /// Maximum time in ms for running requests to finish when the router is stopped.
    pub drain_grace_ms: u64,
    /// When requests wait in the router. Changes need no restart.
    pub queue: QueueConfig,
    /// The endpoint picker for gateways.
    pub picker: PickerConfig,
    /// The routes and defaults for a training job.
    pub training: TrainingConfig,
    /// Tokens and TLS. Required if `listen`, `metrics_listen` or an index node isn't on a loopback address.
    pub security: cairn_net::security::Security,
    /// Logs and traces.
    pub telemetry: TelemetryConfig,
}

/// The source of the tenants, pools and queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Follow {
    /// The router's own file.
    #[default]
    File,
    /// The version that `cairn apply` has stored in the index.
    Cluster,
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
    /// Whether these ranks are a data-parallel (DP) group, as in a mixture of experts (MoE): `true`, `false`, or the name of a group that has
    /// several API servers. `auto`: what SGLang or the model says.
    #[serde(default)]
    #[schemars(with = "serde_json::Value")]
    pub lockstep: cairn_index::LockstepSetting,
    /// Pipeline stages: vLLM's `--pipeline-parallel-size`. SGLang reports the number.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(example = 4)]
    pub stages: Option<u32>,
    /// Address (`host:port`) of a prefill engine's bootstrap server. vLLM's `MooncakeConnector` needs it. Empty with SGLang: port
    /// 8998 of the engine's host.
    #[serde(default)]
    pub bootstrap: String,
    /// A name for its weights, such as their commit. Without it, a store shares none of the engine's blocks.
    #[serde(default)]
    pub revision: String,
    /// A name for the engines that can reach each other, such as their zone. KV moves only within a domain. Empty: this engine may
    /// exchange KV with any other.
    #[serde(default)]
    pub transfer_domain: String,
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
    /// The engine at a URL, with default settings.
    #[must_use]
    pub fn at(url: &str) -> Self {
        Self {
            url: url.into(),
            role: both(),
            ranks: 1,
            lockstep: cairn_index::LockstepSetting::Auto,
            stages: None,
            bootstrap: String::new(),
            revision: String::new(),
            transfer_domain: String::new(),
            pool: String::new(),
            allow_link_local: false,
            api_key_file: String::new(),
        }
    }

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
            engines_check_keys: false,
            open: false,
            engine_admin_key_file: String::new(),
            follow: Follow::File,
            pool: Vec::new(),
            aliases_file: String::new(),
            source_file: String::new(),
            tenant: Vec::new(),
            tenants_file: String::new(),
            fleet_file: String::new(),
            tenant_secret_file: String::new(),
            tenant_paths: Vec::new(),
            queue: QueueConfig::default(),
            picker: PickerConfig::default(),
            training: TrainingConfig::default(),
            tokenizer: String::new(),
            download_tokenizers: true,
            session_header: String::new(),
            policy: "kv".into(),
            pass_through_url: String::new(),
            pass_through_checks_keys: None,
            pass_through_host: String::new(),
            pass_through_paths: Vec::new(),
            shadow_policy: String::new(),
            allow_policy_header: false,
            data_dir: String::new(),
            operator_token_file: String::new(),
            decision_headers: true,
            access_log: false,
            max_body_bytes: 64 << 20,
            body_memory_bytes: 512 << 20,
            prompt_cache_bytes: 256 << 20,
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
            learn_speeds: true,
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
    /// Whether a router that starts with these settings serves only tenants.
    #[must_use]
    pub fn has_tenants(&self) -> bool {
        !self.tenant.is_empty() || !self.tenants_file.is_empty()
    }

    /// The settings of the host, which need a restart. The sections that can change are removed, so that no code reads stale ones.
    pub(crate) fn of_host(&self) -> Self {
        Self {
            tenant: Vec::new(),
            pool: self.pool.iter().map(PoolConfig::of_host).collect(),
            queue: QueueConfig::default(),
            ..self.clone()
        }
    }

    /// `security`, with the operators' token from the top of the file if it is set there.
    #[must_use]
    pub fn effective_security(&self) -> cairn_net::security::Security {
        let mut security = self.security.clone();
        if !self.operator_token_file.is_empty() {
            security.operator_token_file = Some(self.operator_token_file.clone().into());
        }
        security
    }

    /// Whether the router at `pass_through_url` gets the clients' keys, and decides by them.
    pub(crate) fn other_router_checks_keys(&self, has_tenants: bool) -> bool {
        self.pass_through_checks_keys.unwrap_or(!has_tenants)
    }

    /// The number of I/O threads on this machine.
    #[must_use]
    pub fn io_thread_count(&self) -> usize {
        io_threads::count(self.io_threads)
    }

    /// Warns of wrong settings of engines, with which the router runs.
    pub fn warn_of_engines(&self) {
        // A trainer's router reads the ranks from its engines.
        for (i, engine) in self.engine.iter().enumerate().filter(|_| !self.training.enabled) {
            if engine.lockstep == cairn_index::LockstepSetting::Fixed(true) && engine.ranks < 2 {
                let problem = "it has no effect, because the engine counts as one rank";
                let remedy = "set its `ranks`, or write a name that all API servers of its group share";
                ConfigWarning::new(format!("engine[{i}].lockstep"), problem, remedy).report();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
        check("policy = \"pass-through\"", "pass_through_url");
        check(
            "[[pool]]\nname = \"p\"\npolicy = \"pass-through\"",
            "pool[0].pass_through_url",
        );
        for url in [
            "old-router:8000",
            "http://169.254.169.254",
            "http://a/?b",
            "http://:key@a",
        ] {
            check(&format!("pass_through_url = \"{url}\""), "pass_through_url");
        }
        check("[[pool]]\nname = \"p\"\npolicy = \"bogus\"", "pool[0].policy");
        check("pass_through_host = \"http://a\"", "pass_through_host");
        check("pass_through_paths = [\"/a\", \"\"]", "pass_through_paths[1]");
        check("pass_through_checks_keys = true", "pass_through_checks_keys");
        check(
            "pool = [{ name = 'p', aliases = ['a'] }, { name = 'q', aliases = ['a'] }]",
            "pool[1].aliases",
        );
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
