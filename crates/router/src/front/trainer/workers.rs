//! Registers, lists and removes a trainer's engines. Trainers call a whole engine with all ranks a worker.

use std::net::{Ipv4Addr, SocketAddr};

use cairn_index::Role;
use http::{HeaderMap, StatusCode, header};
use serde_json::{Value, json};
use url::{Host, Url};

use crate::body::ScannedBody;
use crate::config::EngineConfig;
use crate::error::ApiError;
use crate::fleet::Fleet;
use crate::fleet::listed::ENGINES_MAX;
use crate::fleet::pool::Worker;
use crate::front::Front;

/// The first rank of each engine.
pub(super) fn engines(fleet: &Fleet) -> impl Iterator<Item = &Worker> {
    fleet
        .workers()
        .map(|(_, worker)| worker)
        .filter(|worker| worker.spec.rank == 0)
}

pub(super) fn list(front: &Front) -> Value {
    let all: Vec<_> = engines(&front.cluster.fleet()).map(describe).collect();
    json!({"total": all.len(), "workers": all})
}

/// Older trainers name an engine by URL.
pub(super) fn get(front: &Front, id: &str) -> Result<Value, ApiError> {
    let id = percent_encoding::percent_decode_str(id).decode_utf8_lossy();
    let fleet = front.cluster.fleet();
    let found = engines(&fleet)
        .map(describe)
        .find(|one| one["id"] == *id || one["url"] == *id);
    found.ok_or_else(|| {
        ApiError::new(
            StatusCode::NOT_FOUND,
            "invalid_request_error",
            "worker_not_found",
            "there is no such worker; GET /workers lists their ids",
        )
    })
}

/// Removes an engine. Open requests continue.
pub(super) async fn remove(front: &Front, id: &str) -> Result<Value, ApiError> {
    let found = get(front, id)?;
    if !front.cluster.listed.remove(found["url"].as_str().unwrap_or_default()) {
        return Err(ApiError::invalid(
            "worker_of_agent",
            "an agent has registered this engine; use `cairn drain`",
        ));
    }
    front.cluster.rebuilt().await;
    Ok(found)
}

/// Returns when the engine has been read, so that the trainer's next request can use the engine.
pub(super) async fn register(front: &Front, headers: &HeaderMap, body: &ScannedBody) -> Result<Value, ApiError> {
    let wrong = |field, expected| ApiError::invalid("invalid_value", format!("`{field}` must be {expected}")).at(field);
    let place = body.value("url").as_str().and_then(place_of);
    let (url, socket) = place.ok_or_else(|| {
        wrong(
            "url",
            "a URL with an IP address and a port, such as http://10.0.0.5:30000",
        )
    })?;
    let address = socket.ip();
    let is_there = |url: &str| place_of(url).is_some_and(|(_, other)| other == socket);
    let host = headers.get(header::HOST).and_then(|host| host.to_str().ok());
    if host.is_some_and(|host| is_there(&format!("http://{host}"))) {
        return Err(wrong("url", "that of an engine, not of this router"));
    }
    // `localhost` and 127.0.0.1 are one engine.
    let known = engines(&front.cluster.fleet())
        .map(|worker| &worker.engine.url)
        .find(|url| is_there(url))
        .cloned();
    let url = known.unwrap_or(url);
    if !front.config.training.may_be_engine(address) {
        let message = format!("{address} isn't in a network of engines; add it with --engine-network");
        return Err(forbidden("not_an_engine", message));
    }
    let kind = body.value("worker_type");
    let role = match kind.as_str() {
        Some(role @ ("prefill" | "decode")) => role,
        _ if kind.is_null() || kind == "regular" => "both",
        _ => return Err(wrong("worker_type", "regular, prefill or decode")),
    };
    let port = serde_json::from_value::<Option<std::num::NonZeroU16>>(body.value("bootstrap_port"));
    let port = port.map_err(|_| wrong("bootstrap_port", "a number from 1 to 65535"))?;
    let port = if role == "prefill" { port } else { None };
    let bootstrap = port.map(|port| SocketAddr::new(address, port.get()).to_string());
    if !front.cluster.listed.register(
        EngineConfig {
            role: role.into(),
            ..EngineConfig::at(&url)
        },
        bootstrap,
    ) {
        return Err(ApiError::invalid(
            "too_many_workers",
            format!("a router takes {ENGINES_MAX} workers; remove some"),
        ));
    }
    front.cluster.rebuilt().await;
    front.cluster.read_again().await;
    get(front, &url)
}

/// The normalized URL and the socket address. The only accepted host name is `localhost`, because other names could
/// later resolve to another address.
fn place_of(text: &str) -> Option<(String, SocketAddr)> {
    let url = Url::parse(text.trim_end_matches('/').trim_end_matches("/v1"))
        .ok()
        .filter(|url| matches!(url.scheme(), "http" | "https"))?;
    let address = match url.host()? {
        Host::Ipv4(address) => address.into(),
        Host::Ipv6(address) => address.into(),
        Host::Domain(name) => (name == "localhost").then_some(Ipv4Addr::LOCALHOST.into())?,
    };
    let is_plain = url.as_str().strip_suffix('/') == Some(&url.origin().ascii_serialization());
    is_plain.then_some((
        format!("{}://{}:{}", url.scheme(), url.host()?, url.port_or_known_default()?),
        SocketAddr::new(address, url.port_or_known_default()?),
    ))
}

fn describe(worker: &Worker) -> Value {
    let engine = &worker.engine;
    let kind = match worker.spec.role {
        Role::Prefill => "prefill",
        Role::Decode => "decode",
        Role::Both | Role::Store => "regular",
    };
    json!({
        "id": format!("{:016x}", engine.tag), "url": engine.url, "worker_type": kind,
        "model_id": engine.model(), "is_healthy": engine.serves(),
    })
}

pub(super) fn forbidden(code: &'static str, message: String) -> ApiError {
    ApiError::new(StatusCode::FORBIDDEN, "permission_error", code, message)
}
