//! Runs one task for each engine of a Pod, and reports to the index which engines this agent no longer serves.
//!
//! A Pod that isn't ready is removed from the index, so routers send it nothing new. Open requests aren't affected. The
//! engines of a Pod that is terminating or has the drain label are leaving: they stay registered, and drain. The
//! engines of a `LeaderWorkerSet` leader are also leaving if any follower is.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio::time::{Instant, MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;

use crate::checkpoint;
use crate::config::{EngineConfig, MAX_ENGINES};
use crate::directory::Claims;
use crate::discovery::kubernetes::{EnginePod, GroupWatches, PodState, PodTable, PodWatch};
use crate::engine;
use crate::engine_context::EngineContext;
use crate::engine_http::EngineHttp;
use crate::metrics::PodStateLabel;
use crate::source::SourceContext;
use crate::status::{KubernetesStatus, PodStatus};

/// Interval at which everything is compared again, in case a call failed or a task ended.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// After an engine has stopped, the list of served engines is sent to the index again for this long: a registration of
/// that engine may still have been in flight.
const REPEAT_FOR: Duration = Duration::from_secs(5);
/// Time that a `preStop` hook gets to ask for a hand-over. Conversations whose turn fell between the drain and that
/// request would lose their caches.
const HOOK_START: Duration = Duration::from_secs(2);

/// The running tasks of all Pods.
pub struct PodEngines {
    context: SourceContext,
    engine_context: EngineContext,
    claims: Claims,
    /// The engines that are in the configuration, by URL. These engines have separate tasks.
    configured: BTreeMap<String, EngineConfig>,
    running: BTreeMap<String, PodEngine>,
    groups: GroupWatches,
    /// The engines of terminating Pods that have ended: unique id of the Pod, and URL.
    ended: BTreeSet<(String, String)>,
    /// Why an engine of a ready Pod can't be used, by URL.
    problems: BTreeMap<String, String>,
    /// The advice that holds and has been logged.
    notes: BTreeSet<String>,
    /// URLs of all engines at the last check; `None` before the first check.
    known: Option<BTreeSet<String>>,
    /// Until when the list of served engines is sent to the index; `None` if there is nothing to send.
    report_until: Option<Instant>,
}

/// An engine that belongs into the index.
struct Wanted {
    pod: Found,
    is_leaving: bool,
    /// Whether the Pod is being deleted, and the hook asks for a hand-over.
    hands_over: bool,
    /// The addresses of the Pod's followers.
    followers: Vec<IpAddr>,
}

/// An engine in a Pod. The engine's task starts again if any field changes.
#[derive(Clone, PartialEq)]
struct Found {
    /// Namespace and name of the Pod.
    name: String,
    uid: String,
    node: String,
    config: EngineConfig,
}

struct PodEngine {
    pod: Found,
    leaving: Arc<AtomicBool>,
    followers: Arc<Mutex<Vec<IpAddr>>>,
    /// When the Pod's `preStop` hook will have started.
    hook_started: Option<Instant>,
    stop: CancellationToken,
    /// Returns the names of the engine's sources.
    task: JoinHandle<Vec<String>>,
}

impl PodEngines {
    /// No tasks yet. `configured` are the engines in the configuration.
    #[must_use]
    pub fn new(
        context: SourceContext,
        engine_context: EngineContext,
        claims: Claims,
        configured: Vec<EngineConfig>,
    ) -> Self {
        let by_url = |engine: EngineConfig| (engine.url.trim_end_matches('/').to_owned(), engine);
        let configured = configured.into_iter().map(by_url).collect();
        Self {
            context,
            engine_context,
            claims,
            configured,
            running: BTreeMap::new(),
            groups: GroupWatches::default(),
            ended: BTreeSet::new(),
            problems: BTreeMap::new(),
            notes: BTreeSet::new(),
            known: None,
            // The index may have engines from an earlier run of this agent.
            report_until: Some(Instant::now()),
        }
    }

    /// Follows the Pods until `stop` is cancelled, then stops all engine tasks.
    pub async fn run(mut self, pods: PodWatch, stop: CancellationToken) {
        let mut table = pods.table();
        let mut ticks = interval(CHECK_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                () = stop.cancelled() => break,
                _ = ticks.tick() => {}
                changed = table.changed() => assert!(changed.is_ok(), "the tasks that follow the Pods have panicked"),
            }
            let current = table.borrow_and_update().with_own_ports();
            // With an incomplete table, engines of the missing Pods would be removed.
            if current.is_complete() {
                self.groups.follow(&pods, &current).await;
                self.note_ended(&current);
                self.follow(self.wanted(&current), &stop).await;
                self.forget_checkpoints(&current);
            }
            self.log_notes(&current);
            self.publish(&current);
        }
        self.stop_unwanted(&BTreeMap::new()).await;
    }

    /// Notes the terminating Pods' engines that accept no connection any more. Kubernetes doesn't restart such engines.
    fn note_ended(&mut self, table: &PodTable) {
        let (status, before) = (self.context.board.engines(), std::mem::take(&mut self.ended));
        for pod in table.pods().filter(|pod| pod.state == PodState::Terminating) {
            for engine in pod.configs() {
                let key = (pod.uid.clone(), engine.url.clone());
                if before.contains(&key) || status.get(&engine.url).is_some_and(|status| status.is_unreachable) {
                    self.ended.insert(key);
                }
            }
        }
    }

    /// The engines that belong into the index, by URL.
    fn wanted(&self, table: &PodTable) -> BTreeMap<String, Wanted> {
        let mut wanted = BTreeMap::new();
        // A new Pod may already have the address of a terminating Pod. The later state wins.
        for state in [PodState::Terminating, PodState::Draining, PodState::Ready] {
            for pod in table.pods().filter(|pod| pod.state == state) {
                let followers = self.groups.followers_of(pod, table);
                for config in pod.configs() {
                    let url = config.url.clone();
                    if self.configured.contains_key(&url) || self.ended.contains(&(pod.uid.clone(), url.clone())) {
                        continue;
                    }
                    let hands_over = (pod.hands_over && state == PodState::Terminating) || followers.hand_over;
                    let pod = Found {
                        name: pod.name.clone(),
                        uid: pod.uid.clone(),
                        node: pod.node.clone(),
                        config: config.clone(),
                    };
                    let is_leaving = state != PodState::Ready || followers.are_leaving;
                    wanted.insert(
                        url,
                        Wanted {
                            pod,
                            is_leaving,
                            hands_over,
                            followers: followers.addresses.clone(),
                        },
                    );
                }
            }
        }
        wanted
    }

    /// Makes the tasks and the index match the wanted engines.
    async fn follow(&mut self, mut wanted: BTreeMap<String, Wanted>, stop: &CancellationToken) {
        let now = Instant::now();
        for (url, engine) in &mut self.running {
            let Some(wanted) = wanted.get_mut(url).filter(|wanted| wanted.pod == engine.pod) else {
                continue;
            };
            engine.followers.lock().clone_from(&wanted.followers);
            if wanted.hands_over && now < *engine.hook_started.get_or_insert(now + HOOK_START) {
                wanted.is_leaving = engine.leaving.load(Ordering::Relaxed);
            }
            if engine.leaving.swap(wanted.is_leaving, Ordering::Relaxed) != wanted.is_leaving {
                let change = if wanted.is_leaving {
                    "drains"
                } else {
                    "is in service again"
                };
                tracing::info!(pod = %engine.pod.name, engine = %url, "the engine {change}");
            }
        }
        let replaced = self.stop_unwanted(&wanted).await;
        let reporting = self.report_engines(&wanted, &replaced);
        if stop.run_until_cancelled(reporting).await.is_none() {
            return;
        }
        self.start_missing(wanted);
    }

    /// Stops the tasks of Pods that aren't wanted or have changed. Returns the URLs that now belong to another Pod.
    async fn stop_unwanted(&mut self, wanted: &BTreeMap<String, Wanted>) -> BTreeSet<String> {
        let unwanted = |url: &String, engine: &PodEngine| {
            wanted.get(url).map(|wanted| &wanted.pod) != Some(&engine.pod) || engine.task.is_finished()
        };
        let urls: Vec<String> = self
            .running
            .iter()
            .filter(|(url, engine)| unwanted(url, engine))
            .map(|(url, _)| url.clone())
            .collect();
        let stopping: Vec<_> = urls
            .into_iter()
            .filter_map(|url| self.running.remove_entry(&url))
            .collect();
        for (_, engine) in &stopping {
            engine.stop.cancel();
        }
        let mut replaced = BTreeSet::new();
        for (url, engine) in stopping {
            tracing::info!(pod = %engine.pod.name, engine = %url, "the engine gets no new requests");
            match engine.task.await {
                Ok(sources) => self.forget_engine(&url, &sources),
                Err(error) => tracing::error!(engine = %url, %error, "engine task panicked"),
            }
            if wanted.get(&url).is_some_and(|new| new.pod.uid != engine.pod.uid) {
                replaced.insert(url);
            }
            self.report_until = Some(Instant::now() + REPEAT_FOR);
        }
        replaced
    }

    /// Reports to the index which engines this agent serves, so that all others are removed. Sends only when a report
    /// is due.
    async fn report_engines(&mut self, wanted: &BTreeMap<String, Wanted>, replaced: &BTreeSet<String>) {
        if self.report_until.is_none() {
            return;
        }
        let kept = wanted.keys().filter(|url| !replaced.contains(*url)).cloned();
        let (leaving, mut served): (Vec<String>, Vec<String>) = kept.partition(|url| wanted[url].is_leaving);
        for engine in self.configured.values() {
            match self.engine_context.advertiser.url(engine).await {
                // An engine that listens on loopback only is registered at its own URL.
                Ok(url) => served.extend(BTreeSet::from([url, engine.url.trim_end_matches('/').to_owned()])),
                // The index may have this engine from an earlier run.
                Err(_) => return,
            }
        }
        let reply = self
            .context
            .uplink
            .remove_unserved(&self.engine_context.agent, served, leaving)
            .await;
        match reply {
            Ok(()) => self.report_until = self.report_until.filter(|until| Instant::now() < *until),
            Err(error) => tracing::debug!(%error, "the index didn't remove the engines that aren't served; retrying"),
        }
    }

    fn start_missing(&mut self, wanted: BTreeMap<String, Wanted>) {
        self.problems.retain(|url, _| wanted.contains_key(url));
        for (
            url,
            Wanted {
                pod,
                is_leaving,
                followers,
                ..
            },
        ) in wanted
        {
            if self.running.contains_key(&url) {
                continue;
            }
            match self.start(&pod, is_leaving, followers) {
                Ok(engine) => {
                    tracing::info!(pod = %pod.name, engine = %url, "found an engine");
                    self.problems.remove(&url);
                    self.running.insert(url, engine);
                }
                Err(problem) => {
                    if self.problems.get(&url) != Some(&problem) {
                        tracing::warn!(pod = %pod.name, %problem, "can't use the engine of a Pod");
                    }
                    self.problems.insert(url, problem);
                }
            }
        }
    }

    fn start(&self, pod: &Found, is_leaving: bool, followers: Vec<IpAddr>) -> Result<PodEngine, String> {
        if self.running.len() + self.configured.len() >= MAX_ENGINES {
            return Err(format!(
                "this agent already has {MAX_ENGINES} engines; run one agent per node, or one per selector"
            ));
        }
        let config = pod.config.clone();
        let http = EngineHttp::new(&config.url, config.api_key_file.as_deref(), config.ca_file.as_deref())
            .map_err(|error| error.to_string())?;
        let mut engine_context = self.engine_context.clone();
        let followers = Arc::new(Mutex::new(followers));
        engine_context.followers = followers.clone();
        engine_context.pod = Some(xxhash_rust::xxh3::xxh3_64(pod.uid.as_bytes()));
        if !pod.node.is_empty() {
            engine_context.host.clone_from(&pod.node);
        }
        let (stop, leaving) = (CancellationToken::new(), Arc::new(AtomicBool::new(is_leaving)));
        let context = SourceContext {
            leaving: leaving.clone(),
            ..self.context.clone()
        };
        let task = tokio::spawn(engine::run(
            config,
            http,
            context,
            engine_context,
            self.claims.clone(),
            stop.clone(),
        ));
        Ok(PodEngine {
            pod: pod.clone(),
            leaving,
            followers,
            hook_started: None,
            stop,
            task,
        })
    }

    /// Removes what is kept in memory per engine, so that memory doesn't grow with every new Pod.
    fn forget_engine(&self, url: &str, sources: &[String]) {
        self.context.metrics.forget_engine(url);
        self.context.board.drop_engine(url);
        for source in sources {
            self.context.metrics.forget_source(source);
            self.engine_context.load.forget(source);
        }
    }

    /// Deletes the checkpoints of Pods that don't exist any more. Checkpoints of Pods that aren't ready are kept.
    fn forget_checkpoints(&mut self, table: &PodTable) {
        let pods = table.pods().filter(|pod| pod.state != PodState::Ended);
        let mut known: BTreeSet<String> = pods
            .flat_map(EnginePod::configs)
            .map(|engine| engine.url.clone())
            .collect();
        known.extend(self.configured.keys().cloned());
        if self.known.as_ref().is_none_or(|before| !before.is_subset(&known)) {
            checkpoint::retain(&self.context.checkpoints, &known);
        }
        self.known = Some(known);
    }

    /// Logs once why there is no engine, or why a ready Pod may have undiscovered engines.
    fn log_notes(&mut self, table: &PodTable) {
        let ready = table.pods().filter(|pod| pod.state == PodState::Ready);
        let note = |pod: &EnginePod| {
            let note = pod.engines.as_ref().err().or(pod.note.as_ref())?;
            Some(format!("Pod {}: {note}", pod.name))
        };
        let notes: BTreeSet<String> = ready.filter_map(note).chain(table.no_match()).collect();
        for note in notes.difference(&self.notes) {
            tracing::warn!("{note}");
        }
        self.notes = notes;
    }

    /// Updates status and metrics.
    fn publish(&self, table: &PodTable) {
        let status = |pod: &EnginePod| {
            let urls: Vec<String> = pod.configs().map(|engine| engine.url.clone()).collect();
            let problem = urls.iter().find_map(|url| self.problems.get(url));
            PodStatus {
                state: pod.state.as_str(),
                engine: urls.first().cloned(),
                last_error: pod.engines.as_ref().err().or(problem).cloned(),
                engines: urls,
                note: pod.note.clone(),
            }
        };
        self.context.board.pods(KubernetesStatus {
            listed: table.is_complete(),
            last_error: table.problem().map(str::to_owned),
            note: table.no_match(),
            pods: table.pods().map(|pod| (pod.name.clone(), status(pod))).collect(),
        });
        for state in PodState::ALL {
            let count = table.pods().filter(|pod| pod.state == state).count();
            let label = PodStateLabel { state: state.as_str() };
            self.context
                .metrics
                .pods
                .get_or_create(&label)
                .set(i64::try_from(count).unwrap_or(i64::MAX));
        }
    }
}
