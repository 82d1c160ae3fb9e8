//! An engine: its health, pause state and served models.
//!
//! A worker's eligibility depends on the router's own checks and not on the index: an engine may be healthy while its
//! agent is down, and the reverse. Circuit breakers and back-pressure belong to `cairn-routing`. A refused connection
//! counts as a failed check.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use cairn_facts::{Dialect, Place, Present, Priorities, Settings, dialect};
use cairn_index::{EngineType, Lockstep, WorkerSpec};
use cairn_routing::Reach;
use parking_lot::Mutex;
use sha2::{Digest, Sha256};
use tokio::sync::Notify;

use crate::access::engine_keys::EngineKey;
use crate::api::Endpoint;

use crate::fleet::common_pauses::CommonPauses;
use crate::fleet::edits::Edits;
use crate::fleet::last_tenants::LastTenants;
use crate::fleet::pause::Pause;
use crate::fleet::run::Run;
use crate::fleet::transfers::Transfers;
use crate::runtime::fresh::Fresh;
use crate::upstream::Origin;

/// An adapter on one engine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Loaded {
    /// The adapter's path; `None` if the engine reports none.
    pub path: Option<String>,
    /// When the adapter appeared, in ms since the Unix epoch; 0 if the engine may have started with the adapter.
    pub since_ms: u64,
    /// When the router first found it there, whichever way it came.
    pub listed_ms: u64,
}

/// Number of consecutive failed checks that make an engine unhealthy.
const FAILED_CHECKS_MAX: u32 = 2;

/// Time for which checks of a removed engine continue, counted from the removal or from a request's last wait for the
/// engine.
const AWAITED_FOR: Duration = Duration::from_secs(3);

/// A check of the scheduler that has waited this long shows a long step. A pause is noticed sooner. SGLang becomes unready
/// after 20 s without output, and a check begins within the first 11 s.
const LONG_STEP: Duration = Duration::from_secs(8);

/// Why a check failed, in words.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum CheckFailure {
    /// The engine responded with an error, but may still serve requests.
    Status(String),
    /// The engine says that it gets no output from its scheduler, or that it shuts down. It keeps its requests.
    Unready(String),
    /// The engine didn't respond in time, but may still serve requests.
    Late(String),
    /// The engine accepts no connections.
    Down(String),
    /// The engine has been silent past the time limit, so open requests are given up.
    Frozen(String),
}

/// Result of an engine's health checks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub(crate) enum Health {
    /// Not checked yet; the engine gets requests.
    Unknown = 0,
    /// The engine's health checks pass.
    Healthy = 1,
    /// The engine failed several consecutive checks or refused a connection.
    Unhealthy = 2,
}

/// One engine process.
pub(crate) struct Engine {
    /// Base URL without a trailing slash.
    pub url: String,
    /// Scheme, host and port of the URL.
    pub origin: Origin,
    /// The API key that the router uses for this engine.
    pub key: EngineKey,
    /// The key of requests that load and unload adapters.
    pub admin_key: EngineKey,
    /// A hash of the URL, which is part of the ids of responses that the engine stores.
    pub tag: u64,
    /// Which edits of requests the engine rejects.
    pub edits: Edits,
    /// Whether the engine has several data-parallel ranks.
    pub has_ranks: AtomicBool,
    /// The most adapters that each rank runs at once, for recordings; 0 if that is unknown.
    pub adapter_slots: AtomicU32,
    /// Evidence of whether the ranks wait for each other, for ranks that aren't known as a group.
    pub pauses: Mutex<CommonPauses>,
    /// The endpoint of the last request that failed, and whether that request was streamed.
    last_failed: Mutex<(Endpoint, bool)>,
    pub outcomes: super::outcomes::Outcomes,
    pub unsalted: super::unsalted::Unsalted,
    pub run: Run,
    /// The records of all engines.
    pub last_tenants: Arc<LastTenants>,
    /// The adapters whose last load has failed on this engine, and succeeded on others.
    pub missed_loads: Mutex<BTreeSet<String>>,
    /// The name of its weights in the router's configuration.
    pub revision_name: OnceLock<String>,
    /// When the router learned of the engine, in ms since the Unix epoch; 0 once its models have been read.
    added_ms: AtomicU64,
    /// For the loads that the router reads itself.
    pub(super) stale_load: Mutex<cairn_facts::StaleLoad>,
    health: AtomicU8,
    /// Why the engine is unhealthy.
    failure: Mutex<Option<CheckFailure>>,
    /// Whether the engine makes progress despite being unhealthy.
    serves: AtomicBool,
    /// When a request last waited for the removed engine.
    awaited: Mutex<Option<Instant>>,
    /// See [`Engine::fingerprint`].
    fingerprint: AtomicU64,
    run_outdated: AtomicBool,
    settings: Mutex<Option<Arc<Settings>>>,
    /// The context length in tokens from the agent's load reports; 0 if unknown.
    reported_max_len: AtomicU32,
    agent_counts_tokens: AtomicBool,
    failed_checks: AtomicU32,
    has_passed: AtomicBool,
    pub pause: Pause,
    /// Whether KV blocks move between this engine and others, or a store. The weights are then read with each check.
    pub exchanges_kv: AtomicBool,
    /// Set if the engine was too busy for the latest reading of its settings.
    unread_settings: Mutex<Option<UnreadSettings>>,
    /// How the engine hands over the blocks of a prefill.
    pub transfers: Transfers,
    /// Whether the engine was alive after the latest abort.
    pub survival: Fresh<bool>,
    /// Whether a pause had just aborted the engine's requests at the latest query.
    pub(super) aborting_pause: Fresh<bool>,
    /// When the last complete check began that has read everything.
    pub(super) read: Mutex<Option<Instant>>,
    /// When a request last asked for such a check.
    pub(super) read_requested: Mutex<Option<Instant>>,
    /// The scheduler doesn't respond, although the HTTP server does.
    stuck: AtomicBool,
    /// When the open check of the scheduler began.
    scheduler_asked: Mutex<Option<Instant>>,
    /// Position of the engine's type in [`EngineType::ALL`].
    engine_type: AtomicUsize,
    /// Whether that type is from an agent's registration.
    is_registered: AtomicBool,
    refuses_key: AtomicBool,
    /// Wakes the check loop after a failed request.
    recheck: Notify,
    /// The engine may have restarted with another model since the last `/v1/models`.
    models_outdated: AtomicBool,
    models: Mutex<Option<Arc<Served>>>,
}

/// An engine is equal only to itself. One that leaves and returns has a new state.
impl PartialEq for Engine {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::eq(self, other)
    }
}

/// An engine's models, adapters and limits. Every field can change while the engine runs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Served {
    /// Names of the base model; the first is the engine's own.
    pub models: Vec<String>,
    /// Whether these names are different models instead, as at Ollama.
    pub has_several_models: bool,
    /// The loaded adapters by name.
    pub adapters: BTreeMap<String, Loaded>,
    /// The engine's weights and role, if reported.
    pub present: Present,
    /// Whether the engine has been too busy to report those since it started.
    pub lacks_present: bool,
    /// Directory or repository of the model.
    pub root: Option<String>,
    /// Longest prompt plus output in tokens.
    pub max_model_len: Option<u32>,
    /// The family that the engine names as the owner of its models.
    pub owner: Option<EngineType>,
}

impl Served {
    /// Whether requests may use this name, of the base model or of an adapter.
    pub(crate) fn has(&self, name: &str) -> bool {
        self.adapters.contains_key(name) || self.models.iter().any(|served| served == name)
    }
}

/// A reading of an engine's settings that had no answer.
#[derive(Clone)]
struct UnreadSettings {
    /// The route and its failure.
    why: String,
    /// Whether no reading has had an answer since the engine started, or was down.
    is_since_start: bool,
}

impl Engine {
    /// An engine that wasn't checked yet; `None` if `url` isn't a base URL.
    pub(crate) fn new(url: &str, key: EngineKey) -> Option<Self> {
        let trimmed = url.trim_end_matches('/');
        let hash = Sha256::digest(trimmed).into_iter().take(8);
        Some(Self {
            url: trimmed.to_string(),
            origin: Origin::of_url(trimmed)?,
            admin_key: key.clone(),
            tag: hash.fold(0, |number, byte| number << 8 | u64::from(byte)),
            edits: Edits::default(),
            has_ranks: AtomicBool::new(false),
            adapter_slots: AtomicU32::new(0),
            pauses: Mutex::default(),
            last_failed: Mutex::new((Endpoint::Completions, false)),
            outcomes: Default::default(),
            unsalted: Default::default(),
            run: Run::default(),
            last_tenants: Arc::default(),
            missed_loads: Mutex::default(),
            revision_name: OnceLock::new(),
            added_ms: AtomicU64::new(0),
            stale_load: Mutex::default(),
            failure: Mutex::new(None),
            serves: AtomicBool::new(false),
            awaited: Mutex::new(None),
            fingerprint: AtomicU64::new(0),
            run_outdated: AtomicBool::new(true),
            settings: Mutex::new(None),
            reported_max_len: AtomicU32::new(0),
            agent_counts_tokens: AtomicBool::new(false),
            key,
            health: AtomicU8::new(Health::Unknown as u8),
            failed_checks: AtomicU32::new(0),
            has_passed: AtomicBool::new(false),
            pause: Pause::default(),
            exchanges_kv: AtomicBool::new(false),
            unread_settings: Mutex::new(None),
            transfers: Transfers::default(),
            survival: Fresh::default(),
            aborting_pause: Fresh::default(),
            read: Mutex::new(None),
            read_requested: Mutex::new(None),
            stuck: AtomicBool::new(false),
            scheduler_asked: Mutex::new(None),
            engine_type: AtomicUsize::new(EngineType::FALLBACK as usize),
            is_registered: AtomicBool::new(false),
            refuses_key: AtomicBool::new(false),
            recheck: Notify::new(),
            models_outdated: AtomicBool::new(true),
            models: Mutex::new(None),
        })
    }

    /// Result of the checks.
    pub(crate) fn health(&self) -> Health {
        match self.health.load(Ordering::Acquire) {
            1 if self.stuck.load(Ordering::Relaxed) => Health::Unhealthy,
            1 => Health::Healthy,
            2 => Health::Unhealthy,
            _ => Health::Unknown,
        }
    }

    /// Marks the engine unhealthy until a check passes, because a request's connection was refused.
    pub(crate) fn mark_unreachable(&self) {
        if !self.is_frozen() {
            *self.failure.lock() = Some(CheckFailure::Down("it refused a request's connection".into()));
        }
        self.run_outdated.store(true, Ordering::Release);
        self.health.store(Health::Unhealthy as u8, Ordering::Release);
        self.run.may_have_ended();
        self.check_now();
    }

    /// Engines that the router learns of together count as equally old, whichever answers first.
    pub(super) fn set_added_ms(&self, now_ms: u64) {
        self.added_ms.store(now_ms, Ordering::Relaxed);
    }

    /// Checks the engine immediately, because a request failed in a way that a restart explains.
    pub(crate) fn check_now(&self) {
        self.models_outdated.store(true, Ordering::Release);
        self.recheck.notify_one();
    }

    /// Reads all properties again, because the engine has restarted.
    pub(crate) fn restarted(&self) {
        *self.pauses.lock() = CommonPauses::default();
        self.run_outdated.store(true, Ordering::Release);
        self.check_now();
    }

    /// Whether the properties of the engine's run have to be read again. The caller must do the read.
    pub(crate) fn take_run_outdated(&self) -> bool {
        self.run_outdated.swap(false, Ordering::AcqRel)
    }

    /// Why the engine is unhealthy.
    pub(crate) fn check_failure(&self) -> Option<String> {
        let stuck = || "/health says that its scheduler doesn't answer".to_owned();
        match self.failure.lock().clone() {
            Some(
                CheckFailure::Status(why)
                | CheckFailure::Unready(why)
                | CheckFailure::Late(why)
                | CheckFailure::Down(why)
                | CheckFailure::Frozen(why),
            ) => Some(why),
            None => self.stuck.load(Ordering::Relaxed).then(stuck),
        }
    }

    /// Whether a request to the engine would get no response.
    pub(crate) fn is_down(&self) -> bool {
        matches!(
            *self.failure.lock(),
            Some(CheckFailure::Down(_) | CheckFailure::Frozen(_))
        )
    }

    /// Whether the engine has passed any check of this router.
    pub(super) fn has_passed(&self) -> bool {
        self.has_passed.load(Ordering::Relaxed)
    }

    /// Whether the engine's health checks time out.
    pub(crate) fn is_late(&self) -> bool {
        matches!(
            *self.failure.lock(),
            Some(CheckFailure::Late(_) | CheckFailure::Frozen(_))
        )
    }

    /// Whether the engine's open requests are given up.
    pub(crate) fn is_frozen(&self) -> bool {
        matches!(*self.failure.lock(), Some(CheckFailure::Frozen(_)))
    }

    /// The engine's reachability for open requests, by the health checks.
    pub(crate) fn reach(&self) -> Reach {
        match *self.failure.lock() {
            Some(CheckFailure::Frozen(_)) => Reach::Frozen,
            Some(CheckFailure::Down(_) | CheckFailure::Status(_)) => Reach::Closed,
            Some(CheckFailure::Unready(_) | CheckFailure::Late(_)) | None => Reach::Answers,
        }
    }

    /// Records the kind of a request that has failed, so that the engine is tested with the same kind.
    pub(crate) fn set_last_failed(&self, endpoint: Endpoint, is_streamed: bool) {
        *self.last_failed.lock() = (endpoint, is_streamed);
    }

    /// See [`Engine::set_last_failed`].
    pub(crate) fn last_failed(&self) -> (Endpoint, bool) {
        *self.last_failed.lock()
    }

    /// Whether the engine passes health checks, or makes progress all the same.
    pub(crate) fn serves(&self) -> bool {
        match self.health() {
            Health::Healthy => true,
            Health::Unhealthy => self.serves.load(Ordering::Relaxed) && !self.is_down(),
            Health::Unknown => false,
        }
    }

    /// Records whether an unhealthy engine makes progress.
    pub(crate) fn set_serves(&self, serves: bool) {
        self.serves.store(serves, Ordering::Relaxed);
    }

    /// Keeps a removed engine's checks running for a while.
    pub(crate) fn set_awaited(&self) {
        *self.awaited.lock() = Some(Instant::now());
    }

    /// Whether a request may still wait for the engine.
    pub(crate) fn is_awaited(&self) -> bool {
        self.awaited.lock().is_some_and(|at| at.elapsed() < AWAITED_FOR)
    }

    /// A hash that is equal for engines that tokenize prompts alike; `None` if unknown.
    pub(crate) fn fingerprint(&self) -> Option<u64> {
        Some(self.fingerprint.load(Ordering::Acquire)).filter(|fingerprint| *fingerprint != 0)
    }

    /// Records the fingerprint, 0 if unknown. Returns whether the value changed.
    pub(crate) fn set_fingerprint(&self, fingerprint: u64) -> bool {
        self.fingerprint.swap(fingerprint, Ordering::AcqRel) != fingerprint
    }

    /// Whether the engine's streams have a usage event unless the client opts out.
    pub(crate) fn has_default_usage(&self) -> bool {
        self.settings
            .lock()
            .as_ref()
            .is_some_and(|settings| settings.has_default_usage)
    }

    /// The engine's settings; `None` before the first read.
    pub(crate) fn settings(&self) -> Option<Arc<Settings>> {
        self.settings.lock().clone()
    }

    /// The major and minor number of the engine's release, if it names one.
    pub(crate) fn release(&self) -> Option<(u32, u32)> {
        let settings = self.settings()?;
        let mut numbers = settings.version.as_ref()?.split('.').map(str::parse::<u32>);
        numbers.next()?.ok().zip(numbers.next()?.ok())
    }

    /// How the engine says that it reads `priority`.
    pub(crate) fn priorities(&self) -> Option<Priorities> {
        self.settings.lock().as_ref()?.priorities
    }

    /// The lockstep of `rank` out of `ranks`, according to the engine's settings.
    pub(crate) fn lockstep(&self, rank: u32, ranks: u32) -> Lockstep {
        let Some(settings) = self.settings() else {
            return Lockstep::default();
        };
        let place = Place {
            url: &self.url,
            host: self.origin.hostname(),
            group: "",
            ranks,
            first_rank: settings.ranks.first().copied().unwrap_or(0),
            is_numbered: false,
        };
        settings.stepping.lockstep(place, rank)
    }

    /// Updates a worker's spec with the engine's current role. The registration follows a role switch seconds later, or
    /// never.
    pub(crate) fn with_present_role(&self, mut spec: WorkerSpec) -> WorkerSpec {
        if let Some(served) = self.served() {
            spec.role = served.present.role_instead_of(spec.role);
        }
        if spec.description.bootstrap.is_none()
            && let Some(settings) = self.settings()
            && let Some(address) = settings.bootstrap(self.origin.hostname(), spec.role)
        {
            spec.describe(|description| description.bootstrap = Some(address));
        }
        spec
    }

    /// Returns whether the settings changed.
    pub(crate) fn set_settings(&self, settings: Settings) -> bool {
        let settings = Arc::new(settings);
        self.settings.lock().replace(settings.clone()) != Some(settings)
    }

    /// Whether the settings have to be read again, because the engine was too busy.
    pub(crate) fn awaits_settings(&self) -> bool {
        self.unread_settings.lock().is_some()
    }

    /// The same for the version of the weights.
    pub(crate) fn awaits_weights(&self) -> bool {
        self.served().is_some_and(|served| served.lacks_present)
    }

    /// Why the settings of the engine's present run are unknown, if it has been too busy since it started. Any known settings are then
    /// those of an earlier run.
    pub(crate) fn why_settings_lack(&self) -> Option<String> {
        let unread = self.unread_settings.lock().clone()?;
        unread.is_since_start.then_some(unread.why)
    }

    /// Records why a reading of the settings had no answer; `None` if it had one. Returns whether the fleet changes by that.
    pub(crate) fn set_unread_settings(&self, why: Option<String>) -> bool {
        let is_new_run = self.is_down() || self.settings().is_none();
        let mut unread = self.unread_settings.lock();
        let before = unread.as_ref().map(|unread| unread.is_since_start);
        let is_since_start = is_new_run || before == Some(true);
        *unread = why.map(|why| UnreadSettings { why, is_since_start });
        before != unread.as_ref().map(|unread| unread.is_since_start)
    }

    /// What the engine has been too busy to report since it started, for operators.
    pub(crate) fn missing_facts(&self) -> Option<String> {
        if let Some(why) = self.why_settings_lack() {
            return Some(format!("its settings ({why})"));
        }
        let needs_weights = self.exchanges_kv.load(Ordering::Relaxed);
        (needs_weights && self.awaits_weights())
            .then(|| "its weights (GET /weight_info, or SGLang's /model_info)".into())
    }

    /// Longest prompt plus output in tokens. A router without the engine's key gets the limit from the agent.
    pub(crate) fn max_model_len(&self) -> Option<u32> {
        let reported = Some(self.reported_max_len.load(Ordering::Relaxed)).filter(|max| *max > 0);
        self.served().and_then(|served| served.max_model_len).or(reported)
    }

    /// Records what the engine's agent reports. Returns whether the limit changed.
    pub(crate) fn report_run(&self, max_model_len: u32, counts_tokens: bool) -> bool {
        self.agent_counts_tokens.store(counts_tokens, Ordering::Relaxed);
        self.reported_max_len.swap(max_model_len, Ordering::Relaxed) != max_model_len
    }

    /// Whether the agent's load reports have the engine's token counters.
    pub(crate) fn agent_counts_tokens(&self) -> bool {
        self.agent_counts_tokens.load(Ordering::Relaxed)
    }

    /// The engine's own name for the model.
    pub(crate) fn model(&self) -> Option<String> {
        self.served()?.models.first().cloned()
    }

    /// Waits for [`Engine::check_now`].
    pub(crate) async fn wait_for_recheck(&self) {
        self.recheck.notified().await;
    }

    /// Whether the engine is paused or asleep. Such an engine accepts requests, but doesn't respond until woken.
    pub(crate) fn is_asleep(&self) -> bool {
        self.pause.is_on()
    }

    /// Whether the scheduler has failed its check, or keeps it waiting, although no pause was seen before.
    pub(super) fn is_in_long_step(&self) -> bool {
        let is_late = self.scheduler_asked.lock().is_some_and(|at| at.elapsed() >= LONG_STEP);
        !self.is_asleep() && (is_late || self.stuck.load(Ordering::Relaxed))
    }

    /// Records that a check of the scheduler begins. [`Engine::set_stuck`] ends the check.
    pub(super) fn ask_scheduler(&self, now: Instant) {
        *self.scheduler_asked.lock() = Some(now);
    }

    /// Records whether the scheduler responds. Returns whether the engine's health changed.
    pub(crate) fn set_stuck(&self, stuck: bool) -> bool {
        let before = self.health();
        self.stuck.store(stuck, Ordering::Relaxed);
        *self.scheduler_asked.lock() = None;
        before != self.health()
    }

    /// The type, vLLM unless something else is known.
    pub(crate) fn engine_type(&self) -> EngineType {
        EngineType::ALL[self.engine_type.load(Ordering::Relaxed)]
    }

    /// What the engine can do.
    pub(crate) fn dialect(&self) -> &'static Dialect {
        dialect(self.engine_type())
    }

    /// Records the type in the engine's registration; `None` if no agent reports the engine.
    pub(crate) fn set_registered_type(&self, registered: Option<EngineType>) {
        self.is_registered.store(registered.is_some(), Ordering::Relaxed);
        if let Some(engine_type) = registered {
            self.engine_type.store(engine_type as usize, Ordering::Relaxed);
        }
    }

    /// Whether an agent reports the engine.
    pub(crate) fn is_registered(&self) -> bool {
        self.is_registered.load(Ordering::Relaxed)
    }

    /// Records the type that `/v1/models` names. A registration counts more, because an operator can set its type.
    pub(crate) fn set_named_type(&self, engine_type: EngineType) {
        if !self.is_registered() {
            self.engine_type.store(engine_type as usize, Ordering::Relaxed);
        }
    }

    /// Whether the engine rejected the router's own requests for lack of a valid API key.
    pub(crate) fn refuses_key(&self) -> bool {
        self.refuses_key.load(Ordering::Relaxed)
    }

    /// Records whether the engine rejected the router's key. Returns whether that is new.
    pub(crate) fn set_refuses_key(&self, refuses: bool) -> bool {
        !self.refuses_key.swap(refuses, Ordering::Relaxed) && refuses
    }

    /// The engine's models and adapters; `None` before the first read of `/v1/models`.
    pub(crate) fn served(&self) -> Option<Arc<Served>> {
        self.models.lock().clone()
    }

    /// Whether the models have to be read again. The caller does that.
    pub(crate) fn take_models_outdated(&self) -> bool {
        self.models_outdated.swap(false, Ordering::AcqRel)
    }

    /// Has the models read with the next check.
    pub(crate) fn set_models_outdated(&self) {
        self.models_outdated.store(true, Ordering::Release);
    }

    /// Forgets what the engine has served. Returns whether that was known.
    pub(crate) fn forget_served(&self) -> bool {
        self.models.lock().take().is_some()
    }

    /// Records what the engine serves. Returns whether that changed.
    pub(crate) fn set_served(&self, mut served: Served) -> bool {
        let mut known = self.models.lock();
        let (now_ms, added_ms) = (crate::runtime::now_ms(), self.added_ms.swap(0, Ordering::Relaxed));
        let has_run_on = known.is_some() && !self.run_outdated.load(Ordering::Acquire);
        for (name, adapter) in &mut served.adapters {
            let before = known.as_ref().and_then(|before| before.adapters.get(name));
            let same = before.filter(|old| old.path == adapter.path);
            let first_ms = if added_ms > 0 { added_ms } else { now_ms };
            adapter.listed_ms = same.map_or(first_ms, |old| old.listed_ms);
            if has_run_on {
                adapter.since_ms = same.map_or(now_ms, |old| old.since_ms);
            }
        }
        let has_changed = known.as_deref() != Some(&served);
        if has_changed {
            *known = Some(Arc::new(served));
        }
        has_changed
    }

    /// Records the result of a check. Returns whether the engine's health changed.
    pub(crate) fn record_check(&self, result: Result<(), CheckFailure>) -> bool {
        let before = (self.health(), self.is_down());
        match result {
            Ok(()) => {
                self.failed_checks.store(0, Ordering::Relaxed);
                self.has_passed.store(true, Ordering::Relaxed);
                *self.failure.lock() = None;
                self.health.store(Health::Healthy as u8, Ordering::Release);
            }
            Err(failure) => {
                self.models_outdated.store(true, Ordering::Release);
                self.run_outdated.store(true, Ordering::Release);
                // A late check has taken as long as two others.
                let is_late = matches!(failure, CheckFailure::Late(_) | CheckFailure::Frozen(_));
                if !matches!(failure, CheckFailure::Late(_)) {
                    self.run.may_have_ended();
                }
                let failed_checks = self.failed_checks.fetch_add(1, Ordering::Relaxed) + 1;
                if failed_checks >= FAILED_CHECKS_MAX || is_late {
                    // An engine that is silent or reports an error may still have its process.
                    if matches!(failure, CheckFailure::Down(_)) {
                        let now_ms = crate::runtime::now_ms();
                        self.run
                            .has_ended(now_ms, !self.is_down() || failed_checks == FAILED_CHECKS_MAX);
                        self.last_tenants.clear(self.tag, now_ms);
                        self.last_tenants.clear_authors(self.tag, now_ms);
                    }
                    *self.failure.lock() = Some(failure);
                    self.health.store(Health::Unhealthy as u8, Ordering::Release);
                }
            }
        }
        before != (self.health(), self.is_down())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refused_connection_makes_engine_unhealthy_until_a_check() {
        let engine = Engine::new("http://127.0.0.1:1/", EngineKey::default()).unwrap();
        assert_eq!(engine.health(), Health::Unknown);
        engine.mark_unreachable();
        assert_eq!(engine.health(), Health::Unhealthy);
        engine.record_check(Ok(()));
        assert_eq!(engine.health(), Health::Healthy);
    }

    #[test]
    fn second_failed_check_makes_engine_unhealthy() {
        let engine = Engine::new("http://127.0.0.1:1", EngineKey::default()).unwrap();
        engine.record_check(Ok(()));
        engine.record_check(Err(CheckFailure::Status(String::new())));
        assert_eq!(engine.health(), Health::Healthy);
        engine.record_check(Err(CheckFailure::Status(String::new())));
        assert_eq!(engine.health(), Health::Unhealthy);
    }

    #[test]
    fn unready_engine_keeps_its_open_requests() {
        for (failure, reach) in [
            (CheckFailure::Unready(String::new()), Reach::Answers),
            (CheckFailure::Status(String::new()), Reach::Closed),
        ] {
            let engine = Engine::new("http://127.0.0.1:1", EngineKey::default()).unwrap();
            engine.record_check(Err(failure.clone()));
            engine.record_check(Err(failure));
            assert_eq!((engine.health(), engine.reach()), (Health::Unhealthy, reach));
        }
    }

    #[test]
    fn late_or_failed_check_of_the_scheduler_shows_a_long_step() {
        let engine = Engine::new("http://127.0.0.1:1", EngineKey::default()).unwrap();
        engine.ask_scheduler(Instant::now());
        assert!(!engine.is_in_long_step());
        engine.ask_scheduler(Instant::now().checked_sub(LONG_STEP).unwrap());
        assert!(engine.is_in_long_step());
        for stuck in [true, false] {
            engine.set_stuck(stuck);
            assert_eq!(engine.is_in_long_step(), stuck);
        }

        engine.pause.set(cairn_facts::Activity::Paused);
        engine.ask_scheduler(Instant::now().checked_sub(LONG_STEP).unwrap());
        assert!(!engine.is_in_long_step(), "the pause explains the silence");
    }

    #[test]
    fn failed_check_makes_the_models_outdated() {
        let engine = Engine::new("http://127.0.0.1:1", EngineKey::default()).unwrap();
        assert!(engine.set_served(Served::default()));
        assert!(engine.take_models_outdated() && !engine.take_models_outdated());
        engine.record_check(Err(CheckFailure::Status(String::new())));
        assert!(engine.take_models_outdated());
        assert!(!engine.set_served(Served::default()), "nothing changed");
    }
}
