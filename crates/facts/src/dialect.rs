//! The questions to which each family of engines has its own answers.
//!
//! No field has a default, so the compiler makes a new family answer all of them, and all families a new one. Code that needs
//! sockets or tokenizers stays in its crate, and matches on a kind such as [`SplitKind`].

use serde_json::Value;

use crate::api::Route;
use crate::hashed_salts::HashedSalts;
use crate::metrics::MetricNames;
use crate::outputs::Outputs;
use crate::peer_fetch::PeerFetch;
use crate::priorities::Priorities;
use crate::salted_paths::{ReleaseNumber, SaltedPaths};

/// What the engines of one family can do, and how to ask them.
pub struct Dialect {
    /// The family's name in sentences.
    pub title: &'static str,
    /// The `owned_by` in `/v1/models` of each of the family's front ends.
    pub(crate) owners: &'static [&'static str],
    /// `None` if the metrics page has no known names.
    pub(crate) metric_names: Option<&'static dyn MetricNames>,
    /// The routes besides those of OpenAI's API.
    pub routes: Routes,
    /// What requests may have.
    pub accepts: Members,
    /// What responses have, and what they hide.
    pub outputs: Outputs,
    /// Where `cache_salt` has an effect.
    pub salt: SaltRules,
    /// How requests name models and adapters.
    pub names: Names,
    /// How ranks and their schedulers behave.
    pub ranks: Ranks,
    /// How the engine is made to publish KV events.
    pub events: EventSetup,
    /// `None` if Cairn can't split requests between such engines.
    pub split: Option<SplitKind>,
    /// `None` if such engines can't fetch cached blocks from each other.
    pub peer_fetch: Option<&'static PeerFetch>,
    /// Whose rules turn a request into a prompt.
    pub chat: ChatKind,
    /// `None` if Cairn can't name the engine's KV files.
    pub files: Option<FileKind>,
    /// `None` if Cairn knows neither the server's flags nor its caches.
    pub advice: Option<Advice>,
}

impl Dialect {
    /// Whether prefill and decode engines can also serve whole requests.
    #[must_use]
    pub fn halves_serve_whole(&self) -> bool {
        self.split.is_none_or(SplitKind::halves_serve_whole)
    }
}

/// An engine's own routes.
pub struct Routes {
    /// Shows immediately whether the server works.
    pub health: &'static str,
    /// Whether that route passes only with status 200. Otherwise, only a server error fails.
    pub health_needs_ok: bool,
    /// Whether that route has status 503 during a long scheduler step, after which the engine finishes its requests.
    pub health_fails_in_long_step: bool,
    /// Generates a token without waiting in the queue, and fails with status 503. `None`: probes are ordinary requests.
    pub scheduler_check: Option<&'static str>,
    /// A call to the scheduler's process, for an engine that passes health checks until that process has exited.
    pub scheduler_call: Option<&'static str>,
    /// The page in Prometheus' text format.
    pub(crate) metrics: Route,
    /// Whether the [`crate::Settings`] besides the version come from that page, which is large.
    pub settings_need_metrics: bool,
    /// Reports the [`crate::Present`].
    pub(crate) present: Option<Route>,
    /// Returns the token ids of a `prompt`.
    pub tokenize: &'static str,
    /// `None` if no route returns the token ids of a chat.
    pub tokenize_chat: Option<ChatRoute>,
    /// `None` if no route aborts requests.
    pub abort: Option<AbortRoute>,
    /// `None` if no route loads adapters.
    pub adapters: Option<AdapterRoutes>,
}

/// How an engine returns the token ids of a chat.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ChatRoute {
    /// Each endpoint may have a route `/render`. [`Routes::tokenize`] takes chats with fewer fields.
    Render,
    /// [`Routes::tokenize`] renders a chat as a completion does.
    Tokenize,
}

/// The route that aborts requests.
pub struct AbortRoute {
    /// Its path.
    pub path: &'static str,
    /// The body that aborts the request with an id, or else all. `None` if no request can have that id.
    pub body: fn(Option<&str>) -> Option<Value>,
    /// Whether the route needs the admin key.
    pub needs_admin_key: bool,
    /// What to do about status 404 or 400.
    pub remedy: Option<&'static str>,
}

/// The routes that change the loaded adapters.
pub struct AdapterRoutes {
    /// Loads an adapter.
    pub load: &'static str,
    /// Unloads an adapter.
    pub unload: &'static str,
    /// Whether both need the admin key.
    pub needs_admin_key: bool,
}

/// The members and headers of requests that differ between families.
pub struct Members {
    /// How `priority` is read, unless the engine's settings say otherwise.
    pub priority: Priorities,
    /// The header that replaces `priority`.
    pub priority_header: Option<&'static str>,
    /// The environment variable without which the engine ignores that header.
    pub priority_header_variable: Option<&'static str>,
    /// A path at which the engine accepts a priority and ignores it, and the flag that sets the priority of such requests.
    pub priority_gap: Option<(&'static str, &'static str)>,
    /// Whether a completion's `prompt` may be token ids.
    pub token_prompts: bool,
    /// Whether `return_token_ids` works in all streams.
    pub return_token_ids: bool,
    /// Whether `input_ids` replace a chat's messages.
    pub chat_ids: bool,
    /// Whether `extra_key` separates caches like a salt.
    pub extra_key: bool,
    /// Whether a client's id can name, abort or replace a request at every endpoint.
    pub request_ids: bool,
    /// Whether `include_reasoning` can keep a stream of `/v1/responses` silent.
    pub hidden_reasoning: bool,
    /// Whether a thinking budget must be below `max_tokens`. Such a budget doesn't change the prompt.
    pub checks_thinking_budget: bool,
    /// A path at which a usage without the number of cached tokens means that there were none.
    pub omits_zero_hit_at: Option<&'static str>,
    /// Releases before this major and minor number ignore the rank's header at `/v1/responses`.
    pub rank_at_responses_since: Option<(u32, u32)>,
}

/// Where an engine obeys `cache_salt`.
pub struct SaltRules {
    /// Each row has the first release that obeys the salt at some paths. No other path is trusted. `docs/engines.md` has the same table.
    pub(crate) obeyed: &'static [(ReleaseNumber, SaltedPaths)],
    /// Further paths, once the [settings](crate::Settings::model_obeys_salt) show that the model is no exception.
    pub(crate) obeyed_by_most_models: SaltedPaths,
    /// What replaces `obeyed` behind a Rust front end; `None` if both front ends obey alike.
    pub(crate) of_rust_front: Option<&'static FrontRules>,
    /// The first release whose KV events show the salt.
    pub(crate) in_events_since: ReleaseNumber,
    /// Whether an adapter that is loaded again finds the blocks of its earlier load.
    pub reload_keeps_blocks: bool,
    /// The release that is assumed of an engine that names none: the oldest tested one.
    pub(crate) assumed_release: ReleaseNumber,
    /// What the member does at the paths that routers don't read.
    pub at_other_paths: OtherSalt,
    /// The paths at which the engine rejects the member, so that routers don't add it.
    pub rejected_at: &'static [&'static str],
    /// `None` if KV events name the salt.
    pub in_hashes: Option<&'static HashedSalts>,
}

/// Where a further front end of a family obeys `cache_salt`.
pub(crate) struct FrontRules {
    /// Earlier releases obey it nowhere.
    pub(crate) since: ReleaseNumber,
    pub(crate) obeyed: SaltedPaths,
    pub(crate) guard: SaltGuard,
}

/// Makes a front end reject a request instead of dropping its salt. Such a front end has two handlers for a path, and silently falls
/// back to the one without salts. No list of the causes is complete, but only that handler rejects a certain member.
#[derive(Debug, PartialEq, Eq)]
pub struct SaltGuard {
    /// The paths with two handlers.
    pub paths: SaltedPaths,
    /// The member's key and JSON value.
    pub member: (&'static str, &'static str),
    /// A part of the message with which the front end rejects it.
    pub rejection: &'static str,
    /// Members that are known to cause the fallback, with any value but `false`.
    pub known_causes: &'static [&'static str],
}

impl SaltRules {
    /// Whether anything is known of the family's salts.
    #[must_use]
    pub fn are_known(&self) -> bool {
        !self.obeyed.is_empty() || self.depend_on_model()
    }

    /// Whether the paths depend on the model.
    #[must_use]
    pub fn depend_on_model(&self) -> bool {
        self.obeyed_by_most_models != SaltedPaths::NONE
    }
}

/// What `cache_salt` does at the paths that routers don't read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OtherSalt {
    /// Routers add it.
    Accepted,
    /// It has no use. Routers add it only if an engine of another family may get the request.
    Unused,
    /// It fails requests at paths that other families have too, so routers never add it.
    Rejected,
}

/// What the names in a request's `model` mean.
pub struct Names {
    /// Whether the names that a server lists may be different models, with Ollama's tags.
    pub may_be_several: bool,
    /// Whether any unknown name means the base model. An adapter's name is then `BASE:ADAPTER`.
    pub any_is_base: bool,
    /// Whether an adapter's name also works at the paths that routers don't read.
    pub adapters_at_other_paths: bool,
    /// Whether the engine may load an adapter when a request names it.
    pub loads_on_demand: bool,
    /// Whether the metrics page has the adapter slots without a flag.
    pub shows_slots: bool,
    /// The member that selects an adapter instead, if the engine lists none.
    pub adapter_member: Option<&'static str>,
}

/// The data-parallel ranks of an engine.
pub struct Ranks {
    /// Whether an engine may have several API servers without saying so. Rank numbers then show the ranks that belong
    /// together, and the model shows whether they are in lockstep.
    pub hide_their_group: bool,
    /// Whether the metrics count each rank's prompts, and not only those of all ranks.
    pub count_own_prompts: bool,
    /// Whether the scheduler reserves memory for a request's expected output.
    pub reserve_output: bool,
    /// Whether the load in the metrics changes only when a request ends. See [`crate::StaleLoad`].
    pub(crate) report_load_at_ends: bool,
}

/// How an operator turns KV events on. [`crate::EventFlags`] makes the messages.
pub struct EventSetup {
    /// The flag or setting for these endpoints of events and of their replay.
    pub(crate) flag: fn(events: &str, replay: &str) -> String,
    /// The name of that flag or setting.
    pub name: &'static str,
    /// Whether any release reports its sockets. Otherwise the agent's configuration must name them.
    pub reports_sockets: bool,
    /// Whether the engine takes `tcp://*:0`, listens on IPv6 then, and reports the ports that it got.
    pub(crate) can_choose_ports: bool,
    /// Why an engine may report nothing about its sockets.
    pub why_unreported: Option<&'static str>,
    /// The same for `cairn survey`, with the remedy.
    pub survey_hint: Option<&'static str>,
}

/// How a prefill and a decode engine share a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SplitKind {
    /// The prefill's response has `kv_transfer_params`, with which the decode engine fetches the blocks.
    TransferParams,
    /// Both engines get the request at once, and meet in a room of the prefill engine's bootstrap server.
    BootstrapRoom,
}

impl SplitKind {
    /// Whether prefill and decode engines can also serve whole requests.
    #[must_use]
    pub fn halves_serve_whole(self) -> bool {
        match self {
            Self::TransferParams => true,
            Self::BootstrapRoom => false,
        }
    }
}

/// The converters and chat rules that Cairn has copies of.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ChatKind {
    /// Those of vLLM.
    Vllm,
    /// Those of SGLang.
    Sglang,
}

/// How an engine names its KV files.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FileKind {
    /// By the engine's block hashes, as vLLM's offloading connector does. The first word of a hash leads to the file.
    BlockHashes,
    /// By the hashes of SGLang's HiCache. Only the whole hash leads to the file.
    PageHashes,
}

/// What `cairn doctor` tells operators to change.
pub struct Advice {
    /// A sentence for each place that offers the family, if Cairn has never run against a real engine of it.
    pub untested: Option<&'static str>,
    /// The first release that publishes KV events.
    pub oldest_release: ReleaseNumber,
    /// The flag or setting for the block size.
    pub block_size_flag: &'static str,
    /// If prefix caching is off.
    pub prefix_caching: &'static str,
    /// If metrics are missing.
    pub metrics: &'static str,
    /// If responses have no number of cached tokens.
    pub cache_report: &'static str,
    /// If lost events weren't replayed.
    pub lost_events: &'static str,
    /// What enlarges the KV cache.
    pub larger_cache: &'static str,
    /// If engines tokenize texts differently.
    pub tokenizer: &'static str,
    /// If engines tokenize messages with several parts differently.
    pub content_format: &'static str,
    /// If engines tokenize chats differently whose `tool_choice` is `none`.
    pub hidden_tools: &'static str,
}
