//! The operator endpoints: metrics, status, recent decisions and explanations.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cairn_index::{IndexState, Reach, WorkerId};
use cairn_routing::{BreakerState, Condition, Load, Status};
use http::{HeaderMap, HeaderName, Method, Response, StatusCode};
use serde_json::{Value, json};

use crate::api::Endpoint;
use crate::error::ApiError;
use crate::fleet::engines::Health;
use crate::fleet::pool::{Pool, variants_of};
use crate::fleet::store_check::StoreCheck;
use crate::operator::Operator;
use crate::operator::readiness::ready;
use crate::operator::{console, drain, findings, record, retire, trial};
use crate::pipeline::choose::decisions::{AnyId, DecisionFilter};
use crate::pipeline::choose::explain::{Misses, explain};
use crate::pipeline::choose::policies::pool_policy;
use crate::pipeline::prepare::{ExplainOptions, Prepared, Received, RequestHead, policy_by_name};
use crate::proxy::client_body::ClientBody;
use crate::proxy::response::{self, ResponseBody};
use crate::tokenize::PoolTokenizer;

/// Requests debug headers in the response.
const DEBUG_HEADER: HeaderName = HeaderName::from_static("x-cairn-debug");
/// Endpoint of the request to explain (`chat`, `completions`, `responses`, `messages` or `generate`). Without the
/// header, the body's fields determine the endpoint.
const ENDPOINT_HEADER: &str = "x-cairn-endpoint";
/// Default number of decisions in a response.
const LIMIT_DEFAULT: usize = 20;
/// Maximum number of decisions in a response.
const LIMIT_MAX: usize = 1_024;
/// A response gets no further decisions once it has this size. A decision among 2,000 workers has about 4 MiB.
const DECISIONS_BYTES_MAX: usize = 32 << 20;

/// Whether a response gets debug headers.
pub(crate) fn wants_debug_headers(operator: &Operator, headers: &HeaderMap, peer: SocketAddr) -> bool {
    operator.config.decision_headers
        && headers.get(DEBUG_HEADER).is_some_and(|v| v == "1" || v == "true")
        && operator.auth.allows(headers, peer)
}

/// The response to a client that isn't an operator.
pub(crate) fn not_allowed() -> Response<ResponseBody> {
    response::error(&ApiError::new(
        StatusCode::UNAUTHORIZED,
        "authentication_error",
        "operators_only",
        "this path requires the operator token as `Authorization: Bearer`. If the router has none, set `operator_token_file` \
         and restart it, or send the cluster token",
    ))
}

/// Serves `/cairn/...`.
pub(crate) async fn serve(
    operator: &Arc<Operator>,
    parts: &http::request::Parts,
    body: &mut ClientBody,
    peer: SocketAddr,
) -> Response<ResponseBody> {
    if let Some(file) = console::serve_asset(&operator.auth, &parts.method, parts.uri.path(), &parts.headers, peer) {
        return file;
    }
    let query = parts.uri.query().unwrap_or_default();
    let is_drain = parts.uri.path() == "/cairn/drain" && parts.method == Method::POST;
    let is_engine = || is_drain && drain::is_about_itself(operator, query, &parts.headers, peer);
    if !operator.auth.allows(&parts.headers, peer) && !is_engine() {
        return not_allowed();
    }
    match (parts.uri.path(), &parts.method) {
        _ if is_drain => match drain::progress(operator, query, peer) {
            Ok(value) => response::json(StatusCode::OK, value.to_string()),
            Err(error) => response::error(&error),
        },
        (path, &Method::GET) if console::has(path) => json_or_error(console::serve(operator, path, query).await),
        ("/cairn/status", &Method::GET) => json_or_error(operator.page(|operator| status(operator).to_string()).await),
        ("/cairn/savings", &Method::GET) => json_or_error(savings(operator, query).map(|value| value.to_string())),
        ("/cairn/keys", &Method::GET) => json_or_error(operator.page(|operator| keys(operator).to_string()).await),
        ("/cairn/routers", &Method::GET) => response::json(StatusCode::OK, routers(operator).to_string()),
        ("/cairn/revisions", &Method::GET) => response::json(StatusCode::OK, revisions(operator).to_string()),
        ("/cairn/decisions", &Method::GET) => json_or_error(decisions(operator, query).await),
        ("/cairn/record", &Method::POST) => match Box::pin(record::serve(operator, body)).await {
            Ok(page) => response::json(StatusCode::OK, page),
            Err(error) => response::error(&error),
        },
        ("/cairn/trial", &Method::POST) => match Box::pin(trial::serve(operator, body)).await {
            Ok(page) => response::json(StatusCode::OK, page),
            Err(error) => response::error(&error),
        },
        ("/cairn/retire", &Method::POST) => json_or_error(Box::pin(retire::serve(operator, query)).await),
        ("/cairn/explain", &Method::POST) => json_or_error(explain_request(operator, parts, body).await),
        (path, method) => response::error(&ApiError::new(
            StatusCode::NOT_FOUND,
            "invalid_request_error",
            "unknown_path",
            format!(
                "no such operator endpoint: {method} {path}; use GET /cairn/console, /cairn/status, /cairn/fleet, \
                 /cairn/history, /cairn/traffic, /cairn/queue, /cairn/events, /cairn/prefixes, /cairn/members, /cairn/savings, \
                 /cairn/keys, /cairn/routers, /cairn/revisions or /cairn/decisions, or POST /cairn/explain, /cairn/record, \
                 /cairn/retire, /cairn/trial or /cairn/drain"
            ),
        )),
    }
}

fn json_or_error(page: Result<impl Into<bytes::Bytes>, ApiError>) -> Response<ResponseBody> {
    match page {
        Ok(page) => response::json(StatusCode::OK, page),
        Err(error) => response::error(&error),
    }
}

/// Serves `GET /metrics`.
pub(crate) async fn metrics(
    operator: &Arc<Operator>,
    parts: &http::request::Parts,
    peer: SocketAddr,
) -> Response<ResponseBody> {
    const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
    if !operator.auth.allows_scrape(&parts.headers, peer) {
        return not_allowed();
    }
    let page = operator.page(|operator| {
        update_gauges(operator);
        operator.metrics.registry.encode()
    });
    match page.await {
        Ok(page) => response::own(StatusCode::OK, OPEN_METRICS, page),
        Err(error) => response::error(&error),
    }
}

/// Updates the gauges that are only computed for a scrape.
pub(crate) fn update_gauges(operator: &Operator) {
    let metrics = &operator.metrics;
    findings::count(operator);
    crate::operator::demand::update_gauges(operator);
    metrics.ready.set(i64::from(
        ready(&operator.config, &operator.admission, &operator.cluster).is_ok(),
    ));
    let version = operator.cluster.live.progress.lock().stamp.number;
    metrics
        .configuration_version
        .set(i64::try_from(version).unwrap_or(i64::MAX));
    let age_ms = operator.cluster.view().age_ms();
    metrics.view_age_ms.set(i64::try_from(age_ms).unwrap_or(i64::MAX));
    let reservations = operator.routing.reservations();
    metrics
        .reservations
        .set(i64::try_from(reservations).unwrap_or(i64::MAX));
}

fn savings(operator: &Operator, query: &str) -> Result<Value, ApiError> {
    let period = console::number(query, "since_s")?.map(Duration::from_secs);
    let mut page = operator.metrics.savings.json(Instant::now(), period);
    page["router"] = json!(operator.name);
    Ok(page)
}

/// This router, and the others that it hears of through the index.
fn routers(operator: &Operator) -> Value {
    let mut others = operator.cluster.routers.list(Instant::now());
    others.retain(|other| other.name != operator.name);
    json!({
        "gone": operator.cluster.routers.gone(Instant::now()),
        "router": operator.name,
        "url": operator.url.get(),
        "has_index": !operator.config.index.is_empty(),
        "routers": (operator.cluster.view().state() == cairn_routing::ViewState::Current).then_some(others),
    })
}

fn keys(operator: &Operator) -> Value {
    json!({"router": operator.name, "keys": operator.preparer.tenants.key_uses()})
}

fn revisions(operator: &Operator) -> Value {
    json!({"router": operator.name, "revisions": operator.recent.revisions.lock().all()})
}

async fn decisions(operator: &Arc<Operator>, query: &str) -> Result<String, ApiError> {
    let (mut filter, mut limit, mut summary) = (DecisionFilter::default(), LIMIT_DEFAULT, false);
    for (key, value) in url::form_urlencoded::parse(query.as_bytes()) {
        match &*key {
            "request_id" => filter.request_id = Some(value.into_owned()),
            "trace_id" => filter.trace_id = Some(value.into_owned()),
            "id" => filter.any_id = Some(AnyId::new(&value)),
            "summary" => {
                summary = value
                    .parse()
                    .map_err(|_| ApiError::invalid("invalid_value", "summary must be true or false").at("summary"))?;
            }
            "limit" => match value.parse::<usize>() {
                Ok(n) if (1..=LIMIT_MAX).contains(&n) => limit = n,
                Ok(_) | Err(_) => {
                    let message = format!("limit must be 1 to {LIMIT_MAX}");
                    return Err(ApiError::invalid("invalid_value", message).at("limit"));
                }
            },
            _ => {
                let message = "unknown query parameter; use limit, summary, id, request_id or trace_id";
                return Err(ApiError::invalid("unknown_parameter", message));
            }
        }
    }
    let page = move |operator: &Operator| {
        let fleet = operator.cluster.fleet();
        let decisions = &operator.chooser.decisions;
        let found = if summary {
            json_list(decisions.summaries(&fleet, &filter, limit), DECISIONS_BYTES_MAX)
        } else {
            json_list(decisions.find(&fleet, &filter, limit), DECISIONS_BYTES_MAX)
        };
        let unsent = Value::from(decisions.find_unsent(&filter, limit));
        let undecided = Value::from(decisions.find_undecided(&filter, limit));
        let router = json!(operator.name);
        format!(r#"{{"router":{router},"decisions":{found},"unsent":{unsent},"undecided":{undecided}}}"#)
    };
    operator.page(page).await
}

/// A list of the first `values`, which ends once it has `bytes_max`. Only one value at a time takes memory.
fn json_list(values: impl Iterator<Item = Value>, bytes_max: usize) -> String {
    let mut list = String::from("[");
    for value in values {
        if list.len() > 1 {
            list.push(',');
        }
        list += &value.to_string();
        if list.len() >= bytes_max {
            break;
        }
    }
    list + "]"
}

/// Decides a request without reserving a worker or sending anything.
async fn explain_request(
    operator: &Arc<Operator>,
    parts: &http::request::Parts,
    body: &mut ClientBody,
) -> Result<String, ApiError> {
    let held = operator.bodies.read(body, false).await?;
    let named = parts.headers.get(ENDPOINT_HEADER).and_then(|v| v.to_str().ok());
    let options = explain_options(parts.uri.query().unwrap_or_default())?;
    let endpoint = options.endpoint.or(named.and_then(Endpoint::of_label));
    let head = RequestHead {
        received: Instant::now(),
        endpoint,
        method: parts.method.clone(),
        uri: parts.uri.clone(),
        headers: parts.headers.clone(),
        is_http10: false,
        gateway: None,
        queue: operator.cluster.live.queue(),
        clearance: Default::default(),
        passes_unknown_names: false,
        party: Default::default(),
    };
    let preparing = operator.preparer.prepare(Received::new(head, held)?, &options, None);
    let prepared = preparing.await.map_err(|failed| failed.1)?;
    let page = move |operator: &Operator| explanation(operator, &prepared).map(|value| value.to_string());
    operator.page(page).await?
}

fn explanation(operator: &Operator, prepared: &Prepared) -> Result<Value, ApiError> {
    let ((record, fits), fetch) = operator.chooser.explain(prepared)?;
    let request = &prepared.routing;
    let (fleet, view) = (operator.cluster.fleet(), operator.cluster.view());
    let mut value = explain(
        &fleet,
        &Misses::new(view, &fleet, request, &record),
        &record,
        request.degraded,
    );
    for (at, candidate) in record.candidates.iter().enumerate() {
        value["candidates"][at]["fits"] = json!(fits.get(&candidate.worker));
    }
    value["peer"] = json!(fetch.map(|fetch| fetch.to_json()));
    value["class"] = json!(prepared.parsed.claim.class);
    value["applied_index"] = json!(view.applied());
    value["view_age_ms"] = json!(view.age_ms());
    if let Some(ids) = &request.token_ids {
        value["token_ids"] = json!(ids);
    }
    Ok(value)
}

fn explain_options(query: &str) -> Result<ExplainOptions, ApiError> {
    let mut options = ExplainOptions::default();
    for (key, value) in url::form_urlencoded::parse(query.as_bytes()) {
        match &*key {
            "policy" => options.policy = Some(policy_by_name(&value)?),
            "token_ids" => {
                options.token_ids = value.parse().map_err(|_| {
                    ApiError::invalid("invalid_value", "token_ids must be true or false").at("token_ids")
                })?;
            }
            "endpoint" => {
                let endpoint = Endpoint::of_label(&value);
                options.endpoint = Some(endpoint.ok_or_else(|| {
                    let problem = "endpoint must be chat, completions, responses, messages, generate or embeddings";
                    ApiError::invalid("invalid_value", problem).at("endpoint")
                })?);
            }
            _ => {
                return Err(ApiError::invalid(
                    "unknown_parameter",
                    "unknown query parameter; use endpoint, policy or token_ids",
                ));
            }
        }
    }
    Ok(options)
}

/// What the routing core knows of a worker.
struct RoutingState {
    load: Load,
    breaker: Option<BreakerState>,
    condition: Condition,
    /// Routing learns of a pause a moment after the health checks. Requests follow what routing knows.
    is_asleep: bool,
    slots: Option<u32>,
    depth: Option<u32>,
    is_lent: bool,
}

impl RoutingState {
    fn of(routing: Status<'_>, worker: WorkerId) -> Self {
        Self {
            load: routing.load(worker),
            breaker: routing.breaker(worker),
            condition: routing.condition(worker),
            is_asleep: routing.worker(worker).is_some_and(|facts| facts.asleep),
            slots: routing.slots(worker),
            depth: routing.depth(worker),
            is_lent: routing.is_lent(worker),
        }
    }
}

/// The state of the router, the view, the pools and the workers.
pub(crate) fn status(operator: &Operator) -> Value {
    let (fleet, view) = (operator.cluster.fleet(), operator.cluster.view());
    // Read together, because `cairn doctor` compares the digest with the digests of index nodes at the same log entry.
    let (applied_seqs, applied, digest) = {
        let index = view.index();
        let sources = index.registry().sources.values();
        let seqs: HashMap<String, u64> = sources.map(|source| (source.name.clone(), source.seq.0)).collect();
        (seqs, view.applied(), index.digest().0)
    };
    // Requests need the lock, so the JSON is made afterwards.
    let locked = operator.routing.lock();
    let routing = locked.status();
    let states = Vec::from_iter(fleet.workers().map(|(_, worker)| RoutingState::of(routing, worker.id)));
    let reservations = routing.reservations();
    drop(locked);
    let workers: Vec<Value> = fleet
        .workers()
        .zip(states)
        .map(|((pool, worker), state)| {
            let RoutingState {
                load,
                condition,
                is_asleep,
                ..
            } = state;
            let health = match worker.engine.health() {
                Health::Healthy => "healthy",
                Health::Unhealthy => "unhealthy",
                Health::Unknown => "unknown",
            };
            let breaker = state.breaker.map(|state| format!("{state:?}").to_lowercase());
            let ineligible_reason = match (health, worker.draining, breaker.as_deref()) {
                _ if worker.engine.refuses_key() && !pool.is_known() => Some("api key missing"),
                ("healthy", false, _) if is_asleep => Some("asleep"),
                ("healthy", false, _) if condition.stalled.is_some() => Some("stalled"),
                ("healthy", false, _) if condition.has_failed_sibling => Some("sibling failed"),
                ("healthy", false, Some("open")) => Some("breaker open"),
                ("healthy", false, _) => None,
                ("healthy", true, _) => Some("draining"),
                (unfit, _, _) => Some(unfit),
            };
            json!({
                "worker": worker.name(),
                "id": worker.id.0,
                "engine_url": worker.spec.engine_url,
                "rank": worker.spec.rank,
                "group": worker.group().map(|group| &group.name),
                "eligible": ineligible_reason.is_none(),
                "why_not": ineligible_reason,
                "pool": pool.name,
                "source": worker.source,
                "applied_seq": applied_seqs.get(&worker.source),
                "role": format!("{:?}", worker.spec.role).to_lowercase(),
                "health": health,
                "health_check_failure": worker.engine.check_failure(),
                "slowdown": condition.slowdown,
                "max_num_seqs": state.slots,
                "prefill_depth": state.depth,
                "lent": state.is_lent,
                "max_model_len": worker.engine.max_model_len(),
                "draining": worker.draining,
                "claim": worker.sync_state_name(condition),
                "incarnation": worker.incarnation,
                "breaker": breaker,
                "in_flight": load.in_flight(),
                "own_requests": load.own.requests,
                "waiting_transfers": load.own.transferring,
                "other_requests": load.others.requests,
                "unexplained": load.unexplained_running + load.unexplained_waiting,
                "adapters": worker.adapters,
            })
        })
        .collect();
    let names = fleet.names_by_pool();
    let pools: Vec<Value> = fleet
        .pools
        .iter()
        .map(|pool| {
            let policy = pool_policy(&operator.config, pool);
            let tokenizers = variants_of(pool)
                .iter()
                .map(|of| (operator.preparer.tokenizers.of(of), of));
            let tokenizers: Vec<_> = tokenizers.collect();
            let status = |(tokenizer, of): &(Arc<PoolTokenizer>, &Arc<Pool>)| match tokenizers.len() {
                1 => tokenizer.status(&of.engine_types),
                _ => format!(
                    "for {} workers: {}",
                    of.workers.len(),
                    tokenizer.status(&of.engine_types)
                ),
            };
            let is_loaded = tokenizers.iter().all(|(tokenizer, _)| tokenizer.is_loaded());
            let mut differing = Vec::new();
            for kind in tokenizers
                .iter()
                .flat_map(|(tokenizer, of)| tokenizer.differing(&of.engine_types))
            {
                if !differing.contains(&kind) {
                    differing.push(kind);
                }
            }
            json!({
                "pool": pool.name,
                "models": pool.models,
                "names": names.get(pool.name.as_str()).map_or(&[][..], Vec::as_slice),
                "queue": crate::operator::demand::to_json(operator, pool),
                "block_size": pool.block_size.tokens(),
                "max_model_len": pool.max_model_len,
                "policy": match operator.passes_through(pool) {
                    true => crate::PASS_THROUGH.to_owned(),
                    false => policy.map_or_else(|error| error, |policy| policy.name().to_string()),
                },
                "in_trial": operator.preparer.trials.running(&pool.name, Instant::now()).is_some(),
                "tokenizer": tokenizers.iter().map(status).collect::<Vec<_>>().join(". "),
                "tokenizer_loaded": is_loaded,
                "tokenizer_loading": !is_loaded && !tokenizers.iter().any(|(tokenizer, _)| tokenizer.is_missing()),
                "tokens_differ": differing,
            })
        })
        .collect();
    let mut status = json!({
        "router": &operator.name,
        "host": &operator.host,
        "release": cairn_telemetry::RELEASE,
        "configuration": findings::configuration::to_json(operator),
        "draining": operator.admission.is_draining(),
        "in_flight": operator.admission.in_flight(),
        "reservations": reservations,
        "config_warnings": cairn_telemetry::ConfigWarning::all(),
        "view": {
            "state": format!("{:?}", view.state()).to_lowercase(),
            "node": view.node(),
            "applied_index": applied,
            "digest": format!("{digest:016x}"),
            "age_ms": view.age_ms(),
        },
        "findings": findings::to_json(operator),
        "training": operator.config.training.enabled,
        "pools": null,
        "workers": null,
        "stores": stores(&view.index(), operator.cluster.store_check()),
        "savings": operator.metrics.savings.json(Instant::now(), None),
    });
    // `json!` would copy the lists.
    status["pools"] = pools.into();
    status["workers"] = workers.into();
    status
}

/// The stores of KV chunks that workers can read.
fn stores(index: &IndexState, check: &StoreCheck) -> Vec<Value> {
    let registry = index.registry();
    let stores = registry.workers.values().filter(|worker| worker.is_store());
    let described = stores.filter_map(|worker| {
        let source = registry.sources.get(&worker.source)?;
        let id = source.holders.first()?;
        let holder = &registry.holders.get(id)?.spec;
        let host = match &holder.reach {
            Reach::Host(host) => Some(host),
            Reach::Worker | Reach::Pool => None,
        };
        let evidence = check.evidence(source.worker, source.incarnation);
        Some(json!({
            "store": worker.spec.directory().map_or(&worker.spec.engine_url, |_| &source.name),
            "pool": worker.pool,
            "kind": worker.spec.description.kind_text(),
            "tier": format!("{:?}", holder.tier).to_lowercase(),
            "host": host,
            "chunk_tokens": holder.fetch_unit,
            "chunks": index.residency().holder_blocks(*id),
            "source": source.name,
            "applied_seq": source.seq.0,
            "sync_state": source.effective_sync_state().as_str(),
            "detected_chunks": evidence.detected.map(|rule| rule.to_string()),
        }))
    });
    described.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_ends_at_its_size_but_has_the_first_value() {
        assert_eq!(json_list((1..).map(Value::from), 5), "[1,2,3]");
        assert_eq!(json_list((1..).map(Value::from), 0), "[1]");
        assert_eq!(json_list(std::iter::empty(), 5), "[]");
    }
}
