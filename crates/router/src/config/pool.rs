//! The settings of single pools.

use std::io::Read;
use std::path::Path;
use std::sync::Arc;

use cairn_routing::{PolicyConfig, TargetShare, Targets};
use cairn_tokens::ContentFormatOption;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::queue::TargetsConfig;

/// Stands in place of a policy for a pool whose requests go to another router.
pub const PASS_THROUGH: &str = "pass-through";

/// Largest accepted chat template; the longest in use have tens of KiB.
const TEMPLATE_BYTES_MAX: u64 = 4 << 20;

/// The policy that routes where `name` is set. A pool that passes through still routes the requests of gateways, and
/// the requests that the other router can't take.
pub(crate) fn routing_policy(name: &str) -> &str {
    if name == PASS_THROUGH { "kv" } else { name }
}

/// Settings of one pool under `[[pool]]`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct PoolConfig {
    /// The pool's name, or any name that its engines serve.
    #[schemars(example = "my-model")]
    pub name: String,
    /// Further names of the model for clients.
    pub aliases: Vec<String>,
    /// Adapters whose requests wait while the pool has no engine.
    pub adapters: Vec<String>,
    /// Directory with `tokenizer.json` and `tokenizer_config.json`, or `hf://owner/name` with an optional `@revision`; empty to
    /// search for it.
    pub tokenizer: String,
    /// Routing policy; empty for that of the cluster or the router.
    pub policy: String,
    /// Replaces the router's `pass_through_url` for this pool.
    pub pass_through_url: String,
    /// Replaces `queue.target_ttft_ms` for this pool. 0: no SLO.
    #[schemars(example = 10_000)]
    pub target_ttft_ms: Option<u64>,
    /// Replaces `queue.target_tpot_ms` for this pool. 0: no SLO.
    #[schemars(example = 50)]
    pub target_tpot_ms: Option<u64>,
    /// Replaces `queue.target_share` for this pool.
    #[schemars(with = "Option<f64>", example = 0.9)]
    pub target_share: Option<TargetShare>,
    /// File with the chat template of its engines (vLLM's `--chat-template`); empty for the model's own.
    pub chat_template: String,
    /// The content of that file, once it is read.
    #[serde(skip)]
    pub template_text: Option<Arc<str>>,
    /// In which form its engines pass message content to the template (vLLM's `--chat-template-content-format`). `auto`,
    /// `string` or `openai`.
    #[schemars(with = "String")]
    pub chat_template_content_format: ContentFormatOption,
    /// Whether its engines accept a chat template in a request (vLLM's `--trust-request-chat-template`). Routers then render a
    /// template of the model that a request names. For a template that a request contains, they get the token ids from an engine.
    pub trust_request_chat_template: bool,
    /// Template variables that its engines use for every request (vLLM's `--default-chat-template-kwargs`).
    pub default_chat_template_kwargs: serde_json::Map<String, serde_json::Value>,
    /// Whether its engines hide tools from the model if `tool_choice` is `none` (vLLM's
    /// `--exclude-tools-when-tool-choice-none`).
    pub exclude_tools_when_tool_choice_none: bool,
    /// What happens to a request that needs its `cache_salt`, if an engine isn't known to obey the salt. A request needs it if the client
    /// sent it, or if a tenant with another secret may use the model. `reject` sends it only to engines that obey the salt. `accept`
    /// serves it from a cache that all clients share.
    #[schemars(with = "String")]
    pub ignored_salt: IgnoredSalt,
    /// Parameters of the policy, such as `{ prefix_length = 8192 }` for `prefix`.
    #[schemars(with = "serde_json::Value")]
    pub options: std::collections::BTreeMap<String, toml::Value>,
}

/// What a pool does with a salted request that an engine would serve without the salt.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", try_from = "String")]
pub enum IgnoredSalt {
    /// Sends the request to an engine that obeys the salt, or rejects it.
    #[default]
    Reject,
    /// Serves the request.
    Accept,
}

impl TryFrom<String> for IgnoredSalt {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        match text.as_str() {
            "reject" => Ok(Self::Reject),
            "accept" => Ok(Self::Accept),
            other => Err(format!(
                "ignored_salt can't be `{other}`; remove it, so that tenants never share a cache (`reject`), or set `accept` if they may"
            )),
        }
    }
}

/// Reads a template like the engines do: Python converts all line ends of a text file to `\n`.
pub(crate) fn read_template(path: &Path) -> Result<String, String> {
    let unreadable = |error: std::io::Error| format!("can't be read: {error}");
    let file = std::fs::File::open(path).map_err(unreadable)?;
    let mut text = String::new();
    let read = file.take(TEMPLATE_BYTES_MAX + 1).read_to_string(&mut text);
    if read.map_err(unreadable)? as u64 > TEMPLATE_BYTES_MAX {
        return Err(format!(
            "has more than {TEMPLATE_BYTES_MAX} bytes; check that it is a chat template"
        ));
    }
    Ok(text.replace("\r\n", "\n").replace('\r', "\n"))
}

impl PoolConfig {
    /// Whether both sections give prompts the same token ids.
    pub(crate) fn tokenizes_like(&self, other: &Self) -> bool {
        self.tokenizer == other.tokenizer
            && self.template_text == other.template_text
            && (self.template_text.is_some() || self.chat_template == other.chat_template)
            && self.chat_template_content_format == other.chat_template_content_format
            && self.trust_request_chat_template == other.trust_request_chat_template
            && self.default_chat_template_kwargs == other.default_chat_template_kwargs
            && self.exclude_tools_when_tool_choice_none == other.exclude_tools_when_tool_choice_none
    }

    /// The pool's SLOs, and the `general` SLOs where the pool has none.
    pub(crate) fn targets(&self, general: Targets) -> Targets {
        let own = TargetsConfig {
            target_ttft_ms: self.target_ttft_ms,
            target_tpot_ms: self.target_tpot_ms,
        };
        Targets {
            share: self.target_share.unwrap_or(general.share),
            ..own.over(general)
        }
    }

    /// The keys that the section sets, apart from names.
    pub(crate) fn keys(&self) -> Vec<&'static str> {
        Self::default().fill_from(self).map(|(key, _)| key).collect()
    }

    /// Adds the settings of another section of the same pool. Returns the keys that keep a different value.
    pub(crate) fn merge(&mut self, other: &Self) -> Vec<&'static str> {
        self.fill_from(other)
            .filter_map(|(key, is_used)| (!is_used).then_some(key))
            .collect()
    }

    /// Gives unset keys the values of `other`. Returns each key that `other` sets, and whether its value is used.
    fn fill_from(&mut self, other: &Self) -> impl Iterator<Item = (&'static str, bool)> + use<> {
        fn fill<T: Clone + Default + PartialEq>(own: &mut T, other: &T) -> Option<bool> {
            if *own == T::default() {
                own.clone_from(other);
            }
            (*other != T::default()).then(|| own == other)
        }
        macro_rules! fill {
            ($($key:ident),*) => {{
                // The pattern fails to compile if a new key is missing from the list.
                let Self { name: _, aliases: _, adapters: _, template_text: _, $($key),* } = other;
                [$(fill(&mut self.$key, $key).map(|is_used| (stringify!($key), is_used))),*]
            }};
        }
        let keys = fill!(
            tokenizer,
            policy,
            pass_through_url,
            target_ttft_ms,
            target_tpot_ms,
            target_share,
            chat_template,
            chat_template_content_format,
            trust_request_chat_template,
            default_chat_template_kwargs,
            exclude_tools_when_tool_choice_none,
            ignored_salt,
            options
        );
        if self.chat_template == other.chat_template && self.template_text.is_none() {
            self.template_text.clone_from(&other.template_text);
        }
        keys.into_iter().flatten()
    }

    /// The policy called `name` with the options of this pool. A policy without options ignores the pool's options, so
    /// that the cluster can always switch to that policy.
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

    /// Why `options` have no effect; `None` if the options are used. `default` is the router's policy.
    pub(super) fn options_problem(&self, default: &str) -> Option<String> {
        let uses_all = |name: &str| {
            let parameters = self
                .with_options(name)
                .ok()
                .and_then(|policy| toml::Table::try_from(policy).ok());
            parameters.is_some_and(|parameters| self.options.keys().all(|key| parameters.contains_key(key)))
        };
        // A pool that sets no policy uses the cluster's, which may be any policy.
        let (name, are_used) = match self.policy.as_str() {
            "" => (routing_policy(default), PolicyConfig::NAMES.into_iter().any(uses_all)),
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
