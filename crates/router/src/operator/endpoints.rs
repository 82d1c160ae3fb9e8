//! The operator endpoints: their paths, metrics, recent decisions and explanations.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use http::{HeaderMap, HeaderName, Method, Response, StatusCode};
use serde::Serialize;

use crate::api::Endpoint;
use crate::error::ApiError;
use crate::operator::Operator;
use crate::operator::readiness::ready;
use crate::operator::{console, drain, findings, record, retire, status_page, trial};
use crate::pages::explanation::DryRun;
use crate::pages::keys::Keys;
use crate::pages::revisions::Revisions;
use crate::pages::routers::Identity;
use crate::pages::to_json;
use crate::pipeline::choose::decisions::{AnyId, DecisionFilter};
use crate::pipeline::choose::explain::{Misses, explain};
use crate::pipeline::prepare::{ExplainOptions, Prepared, Received, RequestHead, policy_by_name};
use crate::proxy::client_body::ClientBody;
use crate::proxy::response::{self, ResponseBody};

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
        _ if is_drain => json_or_error(drain::progress(operator, query, peer).map(|page| to_json(&page))),
        (path, &Method::GET) if console::has(path) => json_or_error(console::serve(operator, path, query).await),
        ("/cairn/status", &Method::GET) => {
            json_or_error(operator.page(|operator| to_json(&status_page::make(operator))).await)
        }
        ("/cairn/savings", &Method::GET) => json_or_error(savings(operator, query)),
        ("/cairn/keys", &Method::GET) => json_or_error(operator.page(keys).await),
        ("/cairn/routers", &Method::GET) => response::json(StatusCode::OK, to_json(&routers(operator))),
        ("/cairn/revisions", &Method::GET) => response::json(StatusCode::OK, revisions(operator)),
        ("/cairn/decisions", &Method::GET) => json_or_error(decisions(operator, query).await),
        ("/cairn/record", &Method::POST) => match Box::pin(record::serve(operator, body)).await {
            Ok(page) => response::json(StatusCode::OK, page),
            Err(error) => response::error(&error),
        },
        ("/cairn/trial", &Method::POST) => match Box::pin(trial::serve(operator, body)).await {
            Ok(page) => response::json(StatusCode::OK, page),
            Err(error) => response::error(&error),
        },
        ("/cairn/retire", &Method::POST) => json_or_error(
            Box::pin(retire::serve(operator, query))
                .await
                .map(|page| to_json(&page)),
        ),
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

fn savings(operator: &Operator, query: &str) -> Result<String, ApiError> {
    let period = console::number(query, "since_s")?.map(Duration::from_secs);
    Ok(operator.with_name(operator.metrics.savings.page(Instant::now(), period)))
}

/// This router, and the others that it hears of through the index.
fn routers(operator: &Operator) -> Identity {
    let mut others = operator.cluster.routers.list(Instant::now());
    others.retain(|other| other.name != operator.name);
    Identity {
        gone: operator.cluster.routers.gone(Instant::now()),
        router: operator.name.clone(),
        url: operator.url.get().cloned(),
        has_index: !operator.config.index.is_empty(),
        routers: (operator.cluster.view().state() == cairn_routing::ViewState::Current).then_some(others),
    }
}

fn keys(operator: &Operator) -> String {
    let keys = operator.preparer.tenants.key_uses();
    operator.with_name(Keys { keys })
}

fn revisions(operator: &Operator) -> String {
    let all = operator.recent.revisions.lock().all();
    let revisions = all.into_iter().map(Into::into).collect();
    operator.with_name(Revisions { revisions })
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
        let unsent = to_json(&decisions.find_unsent(&filter, limit));
        let undecided = to_json(&decisions.find_undecided(&filter, limit));
        let router = to_json(&operator.name);
        format!(r#"{{"router":{router},"decisions":{found},"unsent":{unsent},"undecided":{undecided}}}"#)
    };
    operator.page(page).await
}

/// A list of the first `values`, which ends once it has `bytes_max`. Only one value at a time takes memory.
fn json_list(values: impl Iterator<Item = impl Serialize>, bytes_max: usize) -> String {
    let mut list = String::from("[");
    for value in values {
        if list.len() > 1 {
            list.push(',');
        }
        list += &to_json(&value);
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
    let page = move |operator: &Operator| explanation(operator, &prepared).map(|page| to_json(&page));
    operator.page(page).await?
}

fn explanation(operator: &Operator, prepared: &Prepared) -> Result<DryRun, ApiError> {
    let ((record, fits), fetch) = operator.chooser.explain(prepared)?;
    let request = &prepared.routing;
    let (fleet, view) = (operator.cluster.fleet(), operator.cluster.view());
    let mut explanation = explain(
        &fleet,
        &Misses::new(view, &fleet, request, &record),
        &record,
        request.degraded,
    );
    for (described, candidate) in explanation.candidates.iter_mut().zip(&record.candidates) {
        described.fits = Some(fits.get(&candidate.worker).map(|fit| (*fit).into()));
    }
    Ok(DryRun {
        explanation,
        peer: fetch.map(|fetch| fetch.page()),
        class: prepared.parsed.claim.class,
        applied_index: view.applied(),
        view_age_ms: view.age_ms(),
        token_ids: request.token_ids.clone(),
    })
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_ends_at_its_size_but_has_the_first_value() {
        assert_eq!(json_list(1.., 5), "[1,2,3]");
        assert_eq!(json_list(1.., 0), "[1]");
        assert_eq!(json_list(std::iter::empty::<u32>(), 5), "[]");
    }
}
