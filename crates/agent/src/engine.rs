//! The task of one engine: discovers the settings, runs one source per rank, and reports load and health.

mod liveness;
mod ranks;
mod runs;

use std::sync::Arc;
use std::time::Duration;

use cairn_facts::{EngineMetrics, NIM_HEALTH_PATH, RankMetrics, ReadError, Settings, StaleLoad, dialect};
use cairn_net::security::is_link_local;
use cairn_proto::{limits, v1};
use tokio::time::{Instant, Interval, MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::advertise::Advertiser;
use crate::clock::Backoff;
use crate::config::EngineConfig;
use crate::directory::{Claims, Verdict};
use crate::discovery::{DiscoveryError, EngineFacts, discover};
use crate::engine_context::EngineContext;
use crate::engine_http::{EngineHttp, EngineHttpError};
use crate::metrics::{EngineLabel, SourceLabel};
use crate::source::SourceContext;

use liveness::Liveness;
use ranks::Ranks;
use runs::Runs;

/// Delays between attempts while discovery fails.
const DISCOVERY_FIRST: Duration = Duration::from_millis(200);
const DISCOVERY_LAST: Duration = Duration::from_secs(5);

/// Runs the task of one engine until `stop` is cancelled. Returns the names of the engine's sources.
pub async fn run(
    config: EngineConfig,
    http: EngineHttp,
    context: SourceContext,
    engine_context: EngineContext,
    claims: Claims,
    stop: CancellationToken,
) -> Vec<String> {
    let mut task = EngineTask::new(config, http, context, engine_context, claims);
    loop {
        tokio::select! {
            () = stop.cancelled() => break,
            () = task.turn() => {}
        }
    }
    task.ranks.stop_all().await
}

/// What discovery has found out.
struct Found {
    facts: EngineFacts,
    /// The engine's URL for routers.
    advertised: String,
    /// What the directories say about the engine.
    verdict: Option<Verdict>,
}

struct EngineTask {
    config: EngineConfig,
    http: EngineHttp,
    context: SourceContext,
    engine_context: EngineContext,
    /// Asks the directories whether the engine needs a salt.
    claims: Claims,
    label: EngineLabel,
    ranks: Ranks,
    /// Result of the last successful discovery.
    found: Option<Found>,
    /// The running discovery. A discovery can take as long as a scheduler step, and runs separately so that load
    /// reports aren't delayed.
    discovery: Option<AbortOnDropHandle<Result<Found, DiscoveryError>>>,
    next_discovery: Instant,
    backoff: Backoff,
    ticks: Interval,
    /// Whether the engine responds.
    up: bool,
    /// Whether the last attempt to connect to the engine failed.
    is_unreachable: bool,
    /// When a connection to the engine last failed, or when this task began.
    reachable_since: Instant,
    liveness: Liveness,
    runs: Runs,
    stale_load: StaleLoad,
    /// Number of load reports so far.
    count: u64,
    /// Why the last poll failed.
    last_error: Option<String>,
    /// Why the last discovery failed.
    discovery_error: Option<String>,
}

impl EngineTask {
    fn new(
        config: EngineConfig,
        http: EngineHttp,
        context: SourceContext,
        engine_context: EngineContext,
        claims: Claims,
    ) -> Self {
        let mut ticks = interval(Duration::from_millis(context.poll.load_interval_ms));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self {
            label: EngineLabel {
                engine: http.base().to_owned(),
            },
            ranks: Ranks::new(config.clone(), context.clone(), engine_context.clone()),
            found: None,
            discovery: None,
            next_discovery: Instant::now(),
            backoff: Backoff::new(DISCOVERY_FIRST, DISCOVERY_LAST),
            ticks,
            up: false,
            is_unreachable: false,
            reachable_since: Instant::now(),
            liveness: Liveness::new(Instant::now()),
            runs: Runs::default(),
            stale_load: StaleLoad::default(),
            count: 0,
            last_error: None,
            discovery_error: None,
            config,
            http,
            context,
            engine_context,
            claims,
        }
    }

    /// Waits until the engine has to be polled or a discovery has ended, and handles that.
    async fn turn(&mut self) {
        let Self { discovery, ticks, .. } = self;
        let found = tokio::select! {
            found = async { match discovery { Some(task) => task.await, None => std::future::pending().await } } => found,
            _ = ticks.tick() => return self.poll().await,
        };
        self.discovery = None;
        match found {
            Ok(found) => self.discovered(found).await,
            Err(error) => {
                tracing::error!(engine = %self.label.engine, %error, "engine discovery panicked");
                self.next_discovery = Instant::now() + self.backoff.delay();
            }
        }
    }

    /// Reads metrics and health once, and starts a discovery if that is due.
    async fn poll(&mut self) {
        if self.discovery.is_none() && Instant::now() >= self.next_discovery {
            let (http, config, advertiser) = (
                self.http.clone(),
                self.config.clone(),
                self.engine_context.advertiser.clone(),
            );
            let before = self.found.as_ref().map(|found| found.facts.settings.clone());
            let claims = self.claims.clone();
            let verdict = self.found.as_ref().and_then(|found| found.verdict.clone());
            let url = self.label.engine.clone();
            let reachable_since = self.reachable_since;
            self.discovery = Some(AbortOnDropHandle::new(tokio::spawn(async move {
                let mut found = find(http, &config, advertiser, before).await?;
                let pool = found.facts.pool(&config);
                found.verdict = claims.ask(&url, reachable_since, &found.facts, pool, verdict).await;
                Ok(found)
            })));
        }
        let Some(found) = &self.found else { return };
        let engine_type = found.facts.engine_type;
        let health = match found.facts.is_nim {
            true => NIM_HEALTH_PATH,
            false => dialect(engine_type).routes.health,
        };
        let reading = read_metrics(&self.http, &found.facts);
        let (metrics, health) = tokio::join!(reading, self.http.probe(health));
        let events = self.context.board.event_messages(self.ranks.sources());
        self.is_unreachable = metrics.as_ref().is_err_and(EngineHttpError::is_unreachable);
        let mut metrics = match metrics {
            // An engine without a metrics route is supported, without load metrics.
            Ok(metrics) => metrics.unwrap_or_default(),
            Err(error) => {
                self.context.metrics.poll_failures.get_or_create(&self.label).inc();
                if self.liveness.failed(Instant::now(), &error, events) {
                    self.last_error = Some(error.to_string());
                    self.update_status();
                } else {
                    self.mark_down(error.to_string());
                }
                return;
            }
        };
        self.liveness.answered(Instant::now(), events);
        self.runs.answered(Instant::now(), metrics.run());
        self.stale_load
            .clear(Instant::now().into_std(), engine_type, &mut metrics);
        // The engine has just answered, so a missing response to this request only means that the engine is busy.
        let is_answer = |error: &EngineHttpError| matches!(error, EngineHttpError::Status { .. });
        let fault = health.err().filter(|error| is_answer(error) && !error.is_absent());
        if !self.up {
            tracing::info!(engine = %self.label.engine, "engine is up");
            // The engine may have restarted with other settings.
            self.next_discovery = Instant::now();
        }
        self.up = true;
        if let Some(found) = &mut self.found
            && found.facts.start_time != metrics.start_time
        {
            found.facts.start_time = metrics.start_time;
            self.next_discovery = Instant::now();
        }
        self.context.metrics.engine_up.get_or_create(&self.label).set(1);
        self.publish(&metrics, fault.is_none());
        self.last_error = fault.map(|error| error.to_string());
        self.update_status();
    }

    fn mark_down(&mut self, error: String) {
        if self.up {
            tracing::warn!(engine = %self.label.engine, %error, "engine is down");
        }
        if self.is_unreachable {
            self.reachable_since = Instant::now();
        }
        self.up = false;
        self.runs.interrupted();
        self.last_error = Some(error);
        self.context.metrics.engine_up.get_or_create(&self.label).set(0);
        self.set_asleep(false);
        let names: Vec<String> = self.ranks.sources().map(str::to_owned).collect();
        for name in names {
            self.report(name, &RankMetrics::default(), false);
        }
        self.update_status();
    }

    /// Passes the metrics to the sources and reports them as load.
    fn publish(&mut self, metrics: &EngineMetrics, healthy: bool) {
        let Some(found) = &self.found else { return };
        let reports = self.ranks.update(&found.facts, metrics);
        self.set_asleep(reports.iter().any(|(_, rank)| rank.asleep));
        for (source, rank) in reports {
            self.report(source, &rank, healthy);
        }
    }

    fn set_asleep(&self, asleep: bool) {
        let SourceContext { metrics, board, .. } = &self.context;
        metrics.engine_asleep.get_or_create(&self.label).set(i64::from(asleep));
        board.engine(&self.label.engine, |status| status.asleep = asleep);
    }

    fn report(&mut self, source: String, metrics: &RankMetrics, healthy: bool) {
        let (kv_usage, label) = (&self.context.metrics.kv_usage, SourceLabel { source: source.clone() });
        // The API server of a dead scheduler still shows the last usage.
        if healthy {
            kv_usage.get_or_create(&label).set(f64::from(metrics.kv_usage));
        } else {
            kv_usage.remove(&label);
        }
        self.count += 1;
        let adapters = metrics.adapters.running.iter();
        let adapters = adapters.filter(|name| name.len() <= limits::NAME_BYTES_MAX);
        self.engine_context.load.report(v1::LoadReport {
            source,
            boot: self.engine_context.boot,
            n: self.count,
            running: metrics.running,
            waiting: metrics.waiting,
            kv_usage: metrics.kv_usage,
            preemptions: metrics.preemptions,
            healthy,
            asleep: metrics.asleep,
            prefix_queries: metrics.prefix_queries,
            prefix_hits: metrics.prefix_hits,
            age_ms: 0,
            release: cairn_telemetry::RELEASE.to_owned(),
            run: self.runs.present(),
            processed_tokens: metrics.processed_tokens,
            generated_tokens: metrics.generated_tokens,
            max_model_len: self
                .found
                .as_ref()
                .and_then(|found| found.facts.max_model_len)
                .unwrap_or(0),
            adapter_slots: metrics.adapters.slots,
            running_adapters: adapters.take(limits::RUNNING_ADAPTERS_MAX).cloned().collect(),
        });
    }

    async fn discovered(&mut self, found: Result<Found, DiscoveryError>) {
        self.is_unreachable = matches!(&found, Err(DiscoveryError::Http { source, .. }) if source.is_unreachable());
        let found = match found {
            Ok(found) => found,
            Err(error) => {
                self.next_discovery = Instant::now() + self.backoff.delay();
                let lacks_api =
                    self.is_unreachable || matches!(&error, DiscoveryError::Http { source, .. } if source.is_absent());
                if lacks_api && self.config.is_follower && self.found.is_none() {
                    // The Pod's leader serves the requests, so this is no fault.
                    return self.context.board.drop_engine(&self.label.engine);
                }
                let text = error.to_string();
                // An engine that is down has been logged.
                let is_news = (self.found.is_none() || self.up) && self.discovery_error.as_ref() != Some(&text);
                if is_news {
                    tracing::warn!(engine = %self.label.engine, error = %text, "engine discovery failed; retrying");
                }
                self.discovery_error = Some(text);
                return self.update_status();
            }
        };
        self.backoff.reset();
        self.next_discovery = Instant::now() + Duration::from_millis(self.context.poll.discovery_interval_ms);
        let note = &found.facts.events_note;
        let known = self.found.as_ref().and_then(|old| old.facts.events_note.as_ref());
        if let Some(note) = note.as_ref().filter(|note| known != Some(*note)) {
            tracing::warn!(engine = %self.label.engine, "{note}");
        }
        let salt = found.verdict.as_ref().and_then(Verdict::salt);
        if salt.is_some()
            && self
                .found
                .as_ref()
                .and_then(|old| old.verdict.as_ref()?.salt())
                .is_none()
        {
            tracing::warn!(
                engine = %self.label.engine,
                "the engine may share a directory's files with other weights, so routers add a salt to its requests: docs/tiering.md#revisions"
            );
        }
        self.ranks
            .adopt(&found.facts, &found.advertised, found.verdict.as_ref())
            .await;
        if self.found.is_none() {
            // Routers wait for the first load report.
            self.ticks.reset_immediately();
        }
        self.discovery_error = None;
        self.found = Some(found);
        self.update_status();
    }

    fn update_status(&self) {
        let found = self.found.as_ref();
        let facts = found.map(|found| &found.facts);
        self.context.board.engine(&self.label.engine, |status| {
            status.kind = facts.map(|f| f.name().to_owned()).unwrap_or_default();
            status.advertised = found.map(|found| found.advertised.clone());
            status.up = self.up;
            status.is_unreachable = self.is_unreachable;
            status.pool = self.ranks.pool();
            status.models = facts.map(|f| f.models.clone()).unwrap_or_default();
            status.ranks = u32::try_from(self.ranks.len()).unwrap_or(u32::MAX);
            let error = self.last_error.as_ref().or(self.discovery_error.as_ref());
            let note = facts.and_then(|facts| facts.events_note.as_ref());
            status.last_error = error.or(note).cloned();
        });
    }
}

/// `None` if the engine reports no load. Of the ports of SGLang's Rust front end, only the first has a metrics page.
async fn read_metrics(http: &EngineHttp, facts: &EngineFacts) -> Result<Option<EngineMetrics>, EngineHttpError> {
    match EngineMetrics::read_known(http, facts.metrics_path_of, facts.is_nim).await? {
        None if facts.settings.ranks_of_engine.is_some() => {
            match EngineMetrics::read_loads(http, facts.engine_type).await {
                Ok(loads) => Ok(Some(loads)),
                Err(ReadError::Request(error)) if !error.is_absent() => Err(error),
                Err(ReadError::Request(_) | ReadError::Invalid { .. }) => Ok(None),
            }
        }
        page => Ok(page),
    }
}

/// Finds out what the engine is and how routers reach it.
async fn find(
    http: EngineHttp,
    config: &EngineConfig,
    advertiser: Arc<Advertiser>,
    before: Option<Settings>,
) -> Result<Found, DiscoveryError> {
    reject_link_local(&http, config).await?;
    let mut facts = discover(&http, config, before.as_ref()).await?;
    if !facts.revision.name.is_empty() {
        let post = |path, body| http.serves(path, body);
        let (settings, model) = (&mut facts.settings, &facts.models[0]);
        settings
            .test_connector(&http, (facts.engine_type, model), before.as_ref(), post)
            .await;
    }
    let advertised = advertiser.reachable_url(config).await?;
    Ok(Found {
        facts,
        advertised,
        verdict: None,
    })
}

/// Fails if the engine's host name resolves to a link-local address. Cloud metadata services at such addresses hand out
/// credentials without authentication. The configuration check covers URLs that contain an IP address.
pub(crate) async fn reject_link_local(http: &EngineHttp, config: &EngineConfig) -> Result<(), DiscoveryError> {
    if config.allow_link_local || http.host().parse::<std::net::IpAddr>().is_ok() {
        return Ok(());
    }
    // If the name doesn't resolve, the first request reports the error.
    let Ok(addresses) = tokio::net::lookup_host((http.host(), 0)).await else {
        return Ok(());
    };
    match addresses.into_iter().find(|address| is_link_local(address.ip())) {
        Some(address) => Err(DiscoveryError::Unusable {
            engine: http.base().to_owned(),
            fault: format!(
                "the host name resolves to the link-local address {}; set allow_link_local = true if an engine listens there",
                address.ip()
            ),
        }),
        None => Ok(()),
    }
}
