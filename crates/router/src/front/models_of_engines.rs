//! The models of a client whose key only the engines can check. It sees those that they list for its key.

use std::collections::HashSet;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use http::{HeaderMap, Method, Response, StatusCode, header};
use serde_json::Value;

use super::{Front, models};
use crate::error::ApiError;
use crate::fleet::engine_request::EngineRequest;
use crate::fleet::engines::Health;
use crate::fleet::own_requests::send;
use crate::fleet::pool::Pool;
use crate::headers::{API_KEY, FURTHER_KEYS};
use crate::pipeline::prepare::engine_key::invalid_key;
use crate::pipeline::prepare::permission::not_allowed;
use crate::proxy::response::{self, ResponseBody};

const TIMEOUT: Duration = Duration::from_secs(4);
/// Maximum number of a pool's engines that are asked, one after the other.
const TRIES_MAX: usize = 3;

/// Whether the engines decide which models a client sees.
pub(super) fn decide(front: &Front) -> bool {
    let access = front.proxy.preparer.tenants.access();
    access.engines_check_keys && (front.cluster.other_routers.is_empty() || !access.other_router_checks_keys)
}

/// The list, or the model in `path`.
pub(super) async fn serve(front: &Front, path: &str, headers: &HeaderMap) -> Response<ResponseBody> {
    match describe(front, path, headers).await {
        Ok(page) => response::json(StatusCode::OK, page.to_string()),
        Err(error) => response::error(&error),
    }
}

async fn describe(front: &Front, path: &str, headers: &HeaderMap) -> Result<Value, ApiError> {
    let fleet = front.cluster.fleet();
    let lists = join_all(fleet.pools.iter().map(|pool| names_in(front, pool, headers))).await;
    let (lists, errors): (Vec<_>, Vec<_>) = lists.into_iter().partition(Result::is_ok);
    if lists.is_empty()
        && let Some(Err(error)) = errors.into_iter().next()
    {
        return Err(error);
    }

    let names = HashSet::<String>::from_iter(lists.into_iter().flatten().flatten());
    let is_listed = |card: &Value| {
        [&card["id"], &card["root"]]
            .map(Value::as_str)
            .into_iter()
            .flatten()
            .any(|name| names.contains(name))
    };
    let page = models::describe(&front.proxy.preparer, path, headers, None);
    if models::name_in(path).is_some() {
        return page.ok().filter(is_listed).ok_or_else(not_allowed);
    }
    let mut page = page?;
    if let Some(cards) = page["data"].as_array_mut() {
        cards.retain(is_listed);
    }
    Ok(page)
}

/// The models that a pool's engines list for a client.
async fn names_in(front: &Front, pool: &Pool, headers: &HeaderMap) -> Result<Vec<String>, ApiError> {
    let engines = pool.workers.iter().map(|worker| &worker.engine);
    for engine in engines
        .filter(|engine| engine.health() == Health::Healthy)
        .take(TRIES_MAX)
    {
        let mut request = EngineRequest::own(engine, "/v1/models", Bytes::new());
        request.method = Method::GET;
        let keys = [header::AUTHORIZATION, API_KEY].into_iter().chain(FURTHER_KEYS.clone());
        request.set = keys
            .filter_map(|name| Some((name.clone(), headers.get(name)?.clone())))
            .collect();

        match send(&front.proxy.upstream, request, TIMEOUT).await {
            Ok((StatusCode::OK, body)) => {
                let page: Value = serde_json::from_slice(&body).unwrap_or_default();
                let cards = page["data"].as_array().into_iter().flatten();
                return Ok(cards.filter_map(|card| Some(card["id"].as_str()?.to_owned())).collect());
            }
            Ok((StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN, _)) => {
                return Err(invalid_key("the engines haven't accepted the API key"));
            }
            Ok(_) | Err(_) => {}
        }
    }
    Err(ApiError::unavailable(
        "no_engine",
        "no engine has answered, so none can check the API key; retry",
    ))
}
