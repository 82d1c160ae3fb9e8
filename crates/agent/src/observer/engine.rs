//! Observes one engine: finds the ranks, subscribes to events, and reads counters.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use cairn_facts::{EngineMetrics, EventFlags, RankMetrics, dialect, titles};
use cairn_index::Role;
use cairn_survey::{Counters, Observation, Worker};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::config::{EngineConfig, Limits};
use crate::discovery::{DiscoveryError, EngineFacts, discover};
use crate::engine::reject_link_local;
use crate::engine_http::{EngineHttp, EngineHttpError};
use crate::events::{SocketEvent, connect};
use crate::wire;
use crate::zmtp::Endpoint;

/// Time between two requests to an engine.
const INTERVAL: Duration = Duration::from_secs(5);
/// Time after which the ranks, the role and the cache of a running engine are read again.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(30);
/// Received messages that wait for each worker. A thousand workers share one process.
const QUEUED_BYTES_MAX: usize = 128 << 10;

/// What the tasks of all engines share.
#[derive(Clone)]
pub(super) struct Context {
    pub sender: mpsc::Sender<Observation>,
    pub next_id: Arc<AtomicU32>,
    pub stop: CancellationToken,
}

impl Context {
    pub(super) async fn send(&self, observation: Observation) {
        // Sending fails only when the survey has ended.
        let _ = self.sender.send(observation).await;
    }

    /// Says that a place has this problem now, or none.
    pub(super) async fn report(&self, place: &str, problem: Option<String>) {
        let observation = match problem {
            Some(problem) => Observation::Problem(place.to_owned(), problem),
            None => Observation::Solved(place.to_owned()),
        };
        self.send(observation).await;
    }

    /// Waits for the next request. Returns whether the survey goes on.
    async fn pause(&self) -> bool {
        self.stop.run_until_cancelled(sleep(INTERVAL)).await.is_some()
    }
}

struct Rank {
    id: u32,
    rank: u32,
    is_connected: Arc<AtomicBool>,
    _events: Option<AbortOnDropHandle<()>>,
}

/// Observes an engine until the context stops, also across restarts.
pub(super) async fn follow(http: EngineHttp, config: EngineConfig, context: Context) {
    context.send(Observation::Asked(http.base().into())).await;
    while !context.stop.is_cancelled() {
        let found = async {
            reject_link_local(&http, &config).await?;
            discover(&http, &config, None).await
        };
        let problem = match context.stop.run_until_cancelled(found).await {
            None => return,
            Some(Ok(facts)) if facts.role == Role::Decode => {
                let problem = "decode engines are left out, because they receive most of their blocks";
                context.report(http.base(), Some(problem.into())).await;
                context.pause().await;
                continue;
            }
            Some(Ok(facts)) => {
                follow_process(&http, &config, &facts, &context).await;
                continue;
            }
            Some(Err(DiscoveryError::Http { source, .. })) => with_remedy(&source),
            Some(Err(DiscoveryError::Unusable { fault, .. })) => fault,
            Some(Err(error)) => error.to_string(),
        };
        context
            .send(Observation::Unreachable(http.base().into(), problem))
            .await;
        context.pause().await;
    }
}

/// A survey has options where an agent has settings.
fn with_remedy(error: &EngineHttpError) -> String {
    match error {
        EngineHttpError::Failed { .. } => {
            format!("{error}; check the URL, and that the engine runs and this host reaches it")
        }
        EngineHttpError::Status { path, status } if status.as_u16() == 401 => {
            format!("{path}: HTTP {status}; name a file with the engine's --api-key in --engine-api-key-file")
        }
        _ => error.to_string(),
    }
}

/// Returns when the engine has restarted or changed, or the context stops.
async fn follow_process(http: &EngineHttp, config: &EngineConfig, facts: &EngineFacts, context: &Context) {
    context.report(http.base(), without_events(facts, http.base())).await;
    let mut ranks = Vec::new();
    for (rank, source) in &facts.events {
        let (id, is_connected) = (
            context.next_id.fetch_add(1, Ordering::Relaxed),
            Arc::<AtomicBool>::default(),
        );
        let worker = Worker {
            url: http.base().into(),
            rank: *rank,
            model: facts.models.first().cloned().unwrap_or_default(),
            engine: facts.engine_type.registered_as().as_str(),
            block_tokens: facts.block_size,
            hides_states: facts.settings.cache.hides_states(),
            capacity_tokens: source.as_ref().map_or(0, |_| {
                facts.settings.cache.blocks.saturating_mul(facts.block_size.into())
            }),
        };
        let place = worker.place();
        context.send(Observation::Found(id, worker)).await;
        let events = source.as_ref().map(|source| {
            let task = forward_events(
                id,
                place,
                source.endpoint.clone(),
                connection_remedy(facts, &source.endpoint),
                is_connected.clone(),
                context.clone(),
            );
            AbortOnDropHandle::new(tokio::spawn(task))
        });
        ranks.push(Rank {
            id,
            rank: *rank,
            is_connected,
            _events: events,
        });
    }
    let mut last = EngineMetrics::read(http, facts.metrics_path_of)
        .await
        .ok()
        .flatten()
        .map(|page| (Instant::now(), page));
    if let Some(problem) = shown_by_metrics(facts, http.base(), last.as_ref().map(|(_, page)| page)) {
        context.report(http.base(), Some(problem)).await;
    }
    // A discovery can take as long as a scheduler step, and runs separately so that the counters aren't delayed.
    let changed = AbortOnDropHandle::new(tokio::spawn(until_changed(http.clone(), config.clone(), facts.clone())));
    let mut goes_on = true;
    while goes_on && !changed.is_finished() {
        goes_on = context.pause().await;
        let Ok(Some(page)) = EngineMetrics::read(http, facts.metrics_path_of).await else {
            continue;
        };
        if page.start_time != facts.start_time {
            break;
        }
        for rank in &ranks {
            let (Some((at, before)), Some(now)) = (&last, page.ranks.get(&rank.rank)) else {
                continue;
            };
            // SGLang's metrics appear with the first request.
            let before = before.ranks.get(&rank.rank).cloned().unwrap_or_default();
            let counters = rise(&before, now, at.elapsed(), rank.is_connected.load(Ordering::Relaxed));
            context.send(Observation::Counted(rank.id, counters)).await;
        }
        last = Some((Instant::now(), page));
    }
    for rank in ranks {
        context.send(Observation::Gone(rank.id)).await;
    }
}

/// Returns when a running engine has other ranks, event sockets, blocks or another role.
async fn until_changed(http: EngineHttp, config: EngineConfig, known: EngineFacts) {
    let observed = |facts: &EngineFacts| {
        (
            facts.events.clone(),
            facts.role,
            facts.block_size,
            facts.settings.cache.blocks,
        )
    };
    loop {
        sleep(DISCOVERY_INTERVAL).await;
        let found = discover(&http, &config, Some(&known.settings)).await;
        if found.is_ok_and(|facts| observed(&facts) != observed(&known)) {
            return;
        }
    }
}

fn rise(before: &RankMetrics, now: &RankMetrics, time: Duration, is_followed: bool) -> Counters {
    let rise = |counter: fn(&RankMetrics) -> u64| counter(now).saturating_sub(counter(before));
    Counters {
        seconds: time.as_secs_f64(),
        is_followed,
        prompts: rise(|rank| rank.prompts),
        prompt_tokens: rise(prompt_tokens),
        computed_tokens: rise(|rank| prompt_tokens(rank).saturating_sub(rank.prefix_hits)),
        loaded_tokens: rise(|rank| rank.external_hits),
        generated_tokens: rise(|rank| rank.generated_tokens.unwrap_or(0)),
        prefill_s: rise(|rank| rank.prefill_us) as f64 / 1e6,
    }
}

/// Without a prefix cache, vLLM counts no lookups.
fn prompt_tokens(rank: &RankMetrics) -> u64 {
    match rank.prefix_queries {
        0 => rank
            .processed_tokens
            .unwrap_or(0)
            .saturating_sub(rank.generated_tokens.unwrap_or(0)),
        queries => queries,
    }
}

/// A cause of missing events that only the metrics page shows.
fn shown_by_metrics(facts: &EngineFacts, url: &str, page: Option<&EngineMetrics>) -> Option<String> {
    let events = without_events(facts, url);
    let Some(page) = page.filter(|page| page.engine_type.is_some()) else {
        let known = titles("or");
        return events.map(|problem| {
            format!(
                "it has no metrics of {known}. If it is a router or a load balancer, name the engines behind it instead. \
                 Otherwise, {problem}"
            )
        });
    };
    let also = events.map(|problem| format!(". Also, {problem}")).unwrap_or_default();
    let lacks_cache = page.ranks.values().any(|rank| rank.prefix_caching == Some(false));
    let advice = dialect(facts.engine_type).advice.as_ref()?;
    lacks_cache.then(|| format!("prefix caching is off; {}{also}", advice.prefix_caching))
}

/// What to change if an engine publishes no events.
fn without_events(facts: &EngineFacts, url: &str) -> Option<String> {
    let flags = EventFlags::new(facts.engine_type, url);
    let hint = dialect(facts.engine_type).events.survey_hint;
    let older = hint.map(|hint| format!(". {hint}")).unwrap_or_default();
    let has_none = facts.events.values().all(Option::is_none);
    has_none.then(|| {
        format!(
            "no KV events are published; start the engine with {}{older}",
            flags.advice()
        )
    })
}

/// What to change if the socket at `endpoint` can't be reached.
fn connection_remedy(facts: &EngineFacts, endpoint: &Endpoint) -> String {
    match EventFlags::new(facts.engine_type, &endpoint.to_string()).ipv6_remedy() {
        Some(remedy) if !facts.settings.events.listens_on_ipv6() => {
            format!("with a fixed port, the engine listens only on IPv4, so {remedy}")
        }
        Some(_) | None => {
            "open its port to this host. The engine listens only if its endpoint begins with tcp://*".to_owned()
        }
    }
}

async fn forward_events(
    id: u32,
    place: String,
    endpoint: Endpoint,
    remedy: String,
    is_connected: Arc<AtomicBool>,
    context: Context,
) {
    let limits = Limits {
        max_queued_bytes: QUEUED_BYTES_MAX,
        ..Limits::default()
    };
    let mut events = connect(endpoint, limits);
    while let Some(event) = events.next().await {
        match event {
            SocketEvent::Connected => {
                is_connected.store(true, Ordering::Relaxed);
                context.report(&place, None).await;
            }
            // The engine has stopped. Tokens computed without a connection count as not understood.
            SocketEvent::Lost(_) if is_connected.swap(false, Ordering::Relaxed) => {}
            SocketEvent::Lost(error) => {
                let problem = format!("no connection to the socket with KV events ({error}); {remedy}");
                context.report(&place, Some(problem)).await;
            }
            SocketEvent::Message(message) => {
                if let Ok(frames) = wire::live_frames(&message.frames) {
                    let batch = wire::decode(frames.seq, frames.payload);
                    context.send(Observation::Events(id, batch)).await;
                }
            }
            // The next message's number shows the gap.
            SocketEvent::Skipped(_) => {}
        }
    }
}
