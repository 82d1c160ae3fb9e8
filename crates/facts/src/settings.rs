//! How an engine is set up. Most settings change only with a restart, but ranks and slots also change while the engine
//! runs.

use std::collections::BTreeSet;

use cairn_index::{EngineType, Revision, Role};

use crate::api::{Api, Effort, ReadError, Route};
use crate::cache::CacheFacts;
use crate::chat_settings::ChatSettings;
use crate::dialects;
use crate::events::Events;
use crate::metrics::EngineMetrics;
use crate::present::Present;
use crate::priorities::Priorities;
use crate::salted_paths::release_number;
use crate::stepping::Stepping;

const VERSION: Route = Route::new("/version", Effort::Scheduler);

/// The settings of one API server. Numbers are 0 if unknown.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    /// Version of the engine, such as `0.32.0`.
    pub version: Option<String>,
    /// See [`EngineMetrics::run`].
    pub run: Option<u64>,
    /// The engine's `--revision`.
    pub model_revision: Option<String>,
    /// Weights and role, if the engine's [`Present`] lacks them.
    pub fallback: Present,
    /// Maximum length of prompt and output together, in tokens.
    pub max_model_len: Option<u32>,
    /// The API server's data-parallel ranks, in the engine's numbering. Behind an external load balancer, an API server
    /// has only some ranks.
    pub ranks: BTreeSet<u32>,
    /// Number of all the engine's ranks, if this API server has only one of several: SGLang's Rust front end has a port for each.
    pub ranks_of_engine: Option<u32>,
    /// Which ranks step together.
    pub stepping: Stepping,
    /// Whether this is SGLang's Rust front end.
    pub is_sglang_rust: bool,
    /// The most requests that each rank runs at once.
    pub slots: u32,
    /// The most prompt tokens in one step of a rank.
    pub max_batched_tokens: u32,
    /// The number of pipeline stages.
    pub stages: u32,
    /// The KV cache of each rank.
    pub cache: CacheFacts,
    /// Where the engine publishes KV events.
    pub events: Events,
    /// Port of the bootstrap server that an SGLang engine has as a prefill engine.
    pub bootstrap_port: Option<u16>,
    /// Whether the engine's streams have a usage event unless the client opts out.
    pub has_default_usage: bool,
    /// Whether the engine truncates every prompt that is too long.
    pub truncates: bool,
    /// What changes the prompts of chats.
    pub chat: ChatSettings,
    /// Whether the model is one of those for which the engine obeys the salt, in a family where that depends on the model.
    pub model_obeys_salt: bool,
    /// How the engine reads `priority`; `None` if it doesn't say.
    pub priorities: Option<Priorities>,
    /// The last answer of a route that is slow at first.
    pub(crate) configuration: Configuration,
}

/// The settings that an engine may report late.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Configuration {
    /// The ranks behind all API servers.
    pub ranks: Option<u32>,
    pub stepping: Stepping,
    pub slots: u32,
    pub max_batched_tokens: u32,
    pub stages: u32,
    /// The text of the KV connectors' configuration.
    pub kv_transfer: String,
    /// A part of [`CacheFacts::page_layout`].
    pub page_layout: String,
}

impl Settings {
    /// Queries an engine. `metrics` is the metrics page, which SGLang needs only behind NIM. `before` is the previous
    /// result, whose facts hold for a route that is slow to answer.
    ///
    /// # Errors
    /// When a request fails or a response can't be used.
    pub async fn read<A: Api>(
        api: &A,
        engine_type: EngineType,
        metrics: Option<&EngineMetrics>,
        before: Option<&Self>,
    ) -> Result<Self, ReadError<A::Error>> {
        let none = EngineMetrics::default();
        dialects::read_settings(api, engine_type, metrics.unwrap_or(&none), before).await
    }

    /// Queries only the version, of an engine whose [other settings need the metrics page](crate::Routes::settings_need_metrics).
    ///
    /// # Errors
    /// When the engine is busy or unavailable.
    pub async fn read_version<A: Api>(api: &A) -> Result<Self, ReadError<A::Error>> {
        let version = VERSION.optional_json(api).await?["version"].as_str().map(str::to_owned);
        Ok(Self {
            chat: ChatSettings {
                release: version.as_deref().and_then(release_number),
                ..ChatSettings::default()
            },
            version,
            ..Self::default()
        })
    }

    /// Fills the gaps in the engine's reported state.
    #[must_use]
    pub fn complete(&self, present: &Present) -> Present {
        Present {
            model_path: present.model_path.clone().or_else(|| self.fallback.model_path.clone()),
            weights: present.weights.clone().or_else(|| self.fallback.weights.clone()),
            role: present.role.or(self.fallback.role),
        }
    }

    /// The part of a [`Revision`] that names weights of this `version`.
    #[must_use]
    pub fn weights(&self, version: Option<&str>) -> String {
        Revision::chosen([self.model_revision.as_deref(), version])
    }

    /// Host and port of the bootstrap server of an engine on `host` that has this role.
    #[must_use]
    pub fn bootstrap(&self, host: &str, role: Role) -> Option<String> {
        let port = self.bootstrap_port.filter(|_| role == Role::Prefill)?;
        Some(format!("{host}:{port}"))
    }
}
