//! The HTTP port for LMCache's servers.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cairn_net::listeners::{ACCEPT_PAUSE, LMCACHE_PORT, http1_server};
use cairn_net::security::Credentials;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::header::{self, HeaderValue};
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};

use super::coordinator::Coordinator;
use super::lookup::lookup;
use super::messages::{ChunkSize, Events, InstanceEntry, Lookup, Registration, check_instance};

/// Largest body. LMCache sends the tokens of all chunks that were stored in the last second.
const BODY_BYTES_MAX: usize = 64 << 20;
/// Longest metadata of an instance in bytes. LMCache sends none.
const METADATA_BYTES_MAX: usize = 16 << 10;
/// Largest sum of the bodies that are read or handled at the same time. Bodies wait while the index has no majority.
const BODIES_BYTES_MAX: usize = 256 << 20;
/// Time to receive a body. LMCache itself gives up after 2 seconds.
const BODY_TIMEOUT: Duration = Duration::from_secs(30);

type Reply = Response<Full<Bytes>>;

/// What all connections share.
struct Port {
    coordinator: Coordinator,
    credentials: Credentials,
    /// One permit for each KiB of the bodies.
    bodies: Semaphore,
}

/// Serves the port until `stop`. With a token or certificate in `credentials`, clients need the token or TLS.
pub(super) async fn serve(
    listener: TcpListener,
    coordinator: Coordinator,
    credentials: Credentials,
    stop: CancellationToken,
) {
    let port = Arc::new(Port {
        coordinator,
        credentials: credentials.clone(),
        bodies: Semaphore::new(BODIES_BYTES_MAX >> 10),
    });
    let slots = Arc::new(Semaphore::new(LMCACHE_PORT.connections));
    loop {
        let Ok(slot) = slots.clone().acquire_owned().await else {
            return;
        };
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = stop.cancelled() => return,
        };
        let stream = match accepted {
            Ok((stream, _)) => stream,
            Err(error) => {
                tracing::debug!(%error, "accepting a connection of an LMCache server failed");
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        let tls = credentials.http_server_tls();
        let (port, stop) = (port.clone(), stop.clone());
        tokio::spawn(async move {
            let served = async {
                match tls {
                    None => connection(port, stream).await,
                    Some(tls) => {
                        match tokio::time::timeout(
                            LMCACHE_PORT.handshake_timeout,
                            TlsAcceptor::from(tls).accept(stream),
                        )
                        .await
                        {
                            Ok(Ok(stream)) => connection(port, stream).await,
                            Ok(Err(error)) => tracing::debug!(%error, "TLS handshake of an LMCache server failed"),
                            Err(_) => tracing::debug!("TLS handshake of an LMCache server timed out"),
                        }
                    }
                }
            };
            tokio::select! {
                () = served => {}
                () = stop.cancelled() => {}
            }
            drop(slot);
        });
    }
}

async fn connection(port: Arc<Port>, stream: impl AsyncRead + AsyncWrite + Unpin) {
    let service = service_fn(move |request| {
        let port = port.clone();
        // A separate task, because LMCache closes the connection after 2 seconds and doesn't repeat the request.
        let handling = tokio::spawn(async move { handle(&port, request).await });
        async move {
            let reply = handling
                .await
                .unwrap_or_else(|_| error(StatusCode::INTERNAL_SERVER_ERROR, "the request failed"));
            Ok::<_, Infallible>(reply)
        }
    });
    let served = http1_server(LMCACHE_PORT.head_timeout)
        .serve_connection(TokioIo::new(stream), service)
        .await;
    if let Err(error) = served {
        tracing::trace!(%error, "connection of an LMCache server failed");
    }
}

async fn handle(port: &Port, request: Request<Incoming>) -> Reply {
    let path = request.uri().path().to_owned();
    if path == "/healthz" && request.method() == Method::GET {
        return json(StatusCode::OK, &json!({"status": "healthy"}));
    }
    let sent = request.headers().get(header::AUTHORIZATION).map(HeaderValue::as_bytes);
    if port.credentials.admits_agent(sent) == Some(false) {
        let hint = "send the agents' token or the cluster token as the password: --coordinator-url https://lmcache:TOKEN@HOST:PORT";
        let mut reply = error(StatusCode::UNAUTHORIZED, hint);
        reply
            .headers_mut()
            .insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Basic"));
        return reply;
    }
    let method = request.method().clone();
    match route(port, &method, &path, request).await {
        Ok(reply) => reply,
        Err(status) => {
            let code = match status.code() {
                Code::InvalidArgument => StatusCode::UNPROCESSABLE_ENTITY,
                Code::NotFound => StatusCode::NOT_FOUND,
                Code::FailedPrecondition | Code::Aborted => StatusCode::CONFLICT,
                Code::OutOfRange => StatusCode::PAYLOAD_TOO_LARGE,
                Code::Internal => StatusCode::INTERNAL_SERVER_ERROR,
                _ => StatusCode::SERVICE_UNAVAILABLE,
            };
            tracing::debug!(%method, path, %code, message = status.message(), "rejected a request of an LMCache server");
            error(code, status.message())
        }
    }
}

async fn route(port: &Port, method: &Method, path: &str, request: Request<Incoming>) -> Result<Reply, Status> {
    let coordinator = &port.coordinator;
    let parts: Vec<&str> = path.trim_matches('/').split('/').collect();
    match (method.as_str(), &parts[..]) {
        ("POST", ["instances"]) => {
            let (registration, _memory) = body(port, request).await?;
            let registration = check_registration(registration)?;
            Ok(json(StatusCode::OK, &coordinator.register(registration)?))
        }
        ("GET", ["instances"]) => {
            let instances: Vec<InstanceEntry> = coordinator.list();
            Ok(json(StatusCode::OK, &json!({"instances": instances})))
        }
        ("PUT", ["instances", id, "heartbeat"]) => {
            let id = decoded(id)?;
            if coordinator.heartbeat(&id).await? {
                return Ok(json(StatusCode::OK, &json!({"instance_id": id})));
            }
            Ok(json(
                StatusCode::NOT_FOUND,
                &json!({"error": "unknown instance; register it again"}),
            ))
        }
        ("DELETE", ["instances", id]) => {
            coordinator.deregister(&decoded(id)?).await?;
            let mut reply = Response::new(Full::default());
            *reply.status_mut() = StatusCode::NO_CONTENT;
            Ok(reply)
        }
        ("PUT", ["config", "chunk-size"]) => {
            let (size, _memory) = body::<ChunkSize>(port, request).await?;
            // An error would keep the server's engines from starting, although engines work without the index.
            if size.chunk_size.get() != coordinator.rule.tokens {
                coordinator.log_once(format!(
                    "routers can't use the chunks of an LMCache server: they have {} tokens, not {}; correct lmcache_chunks",
                    size.chunk_size, coordinator.rule.tokens
                ));
            }
            Ok(json(StatusCode::OK, &size))
        }
        ("POST", ["events"]) => {
            let (events, _memory) = body::<Events>(port, request).await?;
            check_events(&events)?;
            Ok(json(StatusCode::OK, &coordinator.apply(&events.batches).await?))
        }
        ("POST", ["directory", "lookup"]) => {
            let (request, _memory) = body::<Lookup>(port, request).await?;
            if request.keys.iter().any(|key| key.hash().is_none()) {
                return Err(Status::invalid_argument(
                    "a chunk_hash_hex isn't a hash in hexadecimal digits",
                ));
            }
            let found = lookup(&coordinator.service.node, coordinator.rule, request).await;
            Ok(json(StatusCode::OK, &found.map_err(Status::invalid_argument)?))
        }
        _ => Err(Status::not_found(
            "unknown path; available: /instances, /events, /config/chunk-size, /directory/lookup, /healthz",
        )),
    }
}

fn check_registration(mut registration: Registration) -> Result<Registration, Status> {
    registration.instance_id = registration.instance_id.trim().to_owned();
    registration.ip = registration.ip.trim().to_owned();
    if !registration.instance_id.is_empty() {
        check_instance(&registration.instance_id).map_err(Status::invalid_argument)?;
    }
    let is_host = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | ':' | '-' | '_');
    if registration.ip.is_empty() || registration.ip.len() > 253 || !registration.ip.chars().all(is_host) {
        return Err(Status::invalid_argument("ip must be an address or a host name"));
    }
    if registration.http_port == 0 {
        return Err(Status::invalid_argument("http_port must be from 1 to 65535"));
    }
    let metadata = registration
        .metadata
        .iter()
        .map(|(name, value)| name.len() + value.len());
    if metadata.sum::<usize>() + registration.p2p_advertised_url.len() > METADATA_BYTES_MAX {
        return Err(Status::invalid_argument(format!(
            "metadata and p2p_advertised_url may have {METADATA_BYTES_MAX} bytes"
        )));
    }
    Ok(registration)
}

fn check_events(events: &Events) -> Result<(), Status> {
    for batch in &events.batches {
        check_instance(&batch.instance_id).map_err(Status::invalid_argument)?;
        if batch.seq == 0 {
            return Err(Status::invalid_argument("seq must be at least 1"));
        }
        if batch.entries.iter().any(|entry| entry.key.hash().is_none()) {
            return Err(Status::invalid_argument(
                "a chunk_hash_hex isn't a hash in hexadecimal digits",
            ));
        }
    }
    Ok(())
}

/// Reads a JSON body. The permits stand for the body's memory.
async fn body<T: DeserializeOwned>(
    port: &Port,
    request: Request<Incoming>,
) -> Result<(T, SemaphorePermit<'_>), Status> {
    let length = request
        .headers()
        .get(header::CONTENT_LENGTH)
        .and_then(|length| length.to_str().ok()?.parse().ok());
    let length: usize = length.unwrap_or(BODY_BYTES_MAX);
    if length > BODY_BYTES_MAX {
        return Err(Status::out_of_range(format!(
            "the body has more than {BODY_BYTES_MAX} bytes"
        )));
    }
    let permits = u32::try_from((length >> 10) + 1).unwrap_or(u32::MAX);
    let memory = port.bodies.acquire_many(permits).await;
    let memory = memory.map_err(|_| Status::unavailable("the node is stopping"))?;
    let reading = Limited::new(request.into_body(), BODY_BYTES_MAX).collect();
    let body = match tokio::time::timeout(BODY_TIMEOUT, reading).await {
        Ok(Ok(body)) => body.to_bytes(),
        Ok(Err(error)) => return Err(Status::invalid_argument(format!("can't read the body: {error}"))),
        Err(_) => return Err(Status::invalid_argument("the body didn't arrive in time")),
    };
    let content = serde_json::from_slice(&body).map_err(|error| Status::invalid_argument(error.to_string()))?;
    Ok((content, memory))
}

/// A part of a path without percent encoding.
fn decoded(part: &str) -> Result<String, Status> {
    let invalid = || Status::invalid_argument("the instance in the path isn't valid UTF-8 with percent encoding");
    let mut bytes = Vec::with_capacity(part.len());
    let mut rest = part.as_bytes();
    while let [first, tail @ ..] = rest {
        rest = tail;
        if *first != b'%' {
            bytes.push(*first);
            continue;
        }
        let digits = rest
            .get(..2)
            .and_then(|digits| std::str::from_utf8(digits).ok())
            .ok_or_else(invalid)?;
        bytes.push(u8::from_str_radix(digits, 16).map_err(|_| invalid())?);
        rest = &rest[2..];
    }
    let id = String::from_utf8(bytes).map_err(|_| invalid())?;
    check_instance(&id).map_err(Status::invalid_argument)?;
    Ok(id)
}

fn json(status: StatusCode, body: &impl Serialize) -> Reply {
    let Ok(text) = serde_json::to_vec(body) else {
        return error(
            StatusCode::INTERNAL_SERVER_ERROR,
            "the response can't be written as JSON",
        );
    };
    let mut reply = Response::new(Full::new(Bytes::from(text)));
    *reply.status_mut() = status;
    reply
        .headers_mut()
        .insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    reply
}

/// An error in the form of LMCache's coordinator.
fn error(status: StatusCode, detail: &str) -> Reply {
    let mut reply = Response::new(Full::new(Bytes::from(json!({"detail": detail}).to_string())));
    *reply.status_mut() = status;
    reply
        .headers_mut()
        .insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    reply
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_in_paths_are_decoded() {
        assert_eq!(decoded("mp-1").unwrap(), "mp-1");
        assert_eq!(decoded("a%20b%C3%A9").unwrap(), "a bé");
        for part in ["%", "%4", "%zz", "%ff", "a%2Fb", ""] {
            decoded(part).unwrap_err();
        }
    }
}
