//! Which headers the router forwards, in either direction.

use std::net::IpAddr;

use http::HeaderValue;
use http::header::{self, HeaderMap, HeaderName};

/// Prefix of headers that control the router; they aren't forwarded with the client's other headers.
const INTERNAL_PREFIX: &str = "x-cairn-";
/// Selects the data-parallel rank of an engine. Only the router sets it.
pub(crate) const DATA_PARALLEL_RANK: HeaderName = HeaderName::from_static("x-data-parallel-rank");
/// Addresses that a request came from: the client's, and those of all proxies except the last.
const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
/// Prefix of response headers that define for browsers which pages may read the response. The router sets its own.
const CORS_PREFIX: &str = "access-control-";
/// Id of a request, from the client or generated here.
pub(crate) const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");
/// The header in which Anthropic's SDK finds the id of a request.
const ANTHROPIC_REQUEST_ID: HeaderName = HeaderName::from_static("request-id");
/// The API key that Anthropic's clients send.
pub(crate) const API_KEY: HeaderName = HeaderName::from_static("x-api-key");
/// Further headers with a tenant's key, as clients of Azure and LiteLLM send them.
pub(crate) static FURTHER_KEYS: [HeaderName; 2] = [
    HeaderName::from_static("api-key"),
    HeaderName::from_static("x-litellm-api-key"),
];

/// Headers that apply to one connection only (RFC 9110, section 7.6.1).
static HOP_BY_HOP: [HeaderName; 8] = [
    header::CONNECTION,
    HeaderName::from_static("keep-alive"),
    header::PROXY_AUTHENTICATE,
    header::PROXY_AUTHORIZATION,
    header::TE,
    header::TRAILER,
    header::TRANSFER_ENCODING,
    header::UPGRADE,
];

/// Request headers that the router sets itself for each engine.
static REPLACED: [HeaderName; 5] = [
    header::HOST,
    header::CONTENT_LENGTH,
    header::EXPECT,
    // The router reads responses while it relays them, so they have to be uncompressed.
    header::ACCEPT_ENCODING,
    DATA_PARALLEL_RANK,
];
/// Prefix of headers that replace members of the body at SGLang.
const OVERRIDE_PREFIX: &str = "x-override-";
/// The members among them that only the router may set.
const NOT_OVERRIDDEN: [&str; 5] = [
    "bootstrap-host",
    "bootstrap-port",
    "bootstrap-room",
    "disagg-prefill-dp-rank",
    "routed-dp-rank",
];
/// Names the prefill engine to llm-d's sidecar: the current header, and the one that older sidecars read.
pub(crate) const PREFILLER: [&str; 2] = ["x-llm-d-prefiller-host-port", "x-prefiller-host-port"];
/// Prefix of llm-d's headers. Several make its sidecar connect to an address, and releases add more, so unknown ones are dropped.
const LLM_D_PREFIX: &str = "x-llm-d-";
/// The headers with that prefix that only describe the request. An llm-d gateway behind this router needs them in pass-through.
const LLM_D_HARMLESS: [&str; 11] = [
    "inference-objective",
    "inference-fairness-id",
    "inference-ttl",
    "slo-ttft-ms",
    "slo-tpot-ms",
    "model-name-rewrite",
    "video-fps",
    "video-duration-seconds",
    "video-resolution",
    "audio-duration-seconds",
    "audio-bytes-per-second",
];
/// Other headers that name an address to which llm-d's sidecar or SGLang connects, or hide the body from the router.
const NOT_FROM_CLIENTS: [&str; 7] = [
    PREFILLER[1],
    "x-prefiller-url",
    "x-encoder-hosts-ports",
    "x-kv-cache-source-host-port",
    "x-data-parallel-host-port",
    "x-sgl-supernode-peer",
    "x-body-compressed",
];
/// Replaces `rid` in the body at SGLang.
pub(crate) const OVERRIDE_ID: HeaderName = HeaderName::from_static("x-override-rid");
/// Number of headers that the router adds to the client's: trace, rank, host, length and key.
const ADDED: usize = 5;

/// The token in an `authorization` header.
pub(crate) fn bearer_token(headers: &HeaderMap) -> Option<&[u8]> {
    const SCHEME: &[u8] = b"bearer ";
    let (scheme, token) = headers
        .get(header::AUTHORIZATION)?
        .as_bytes()
        .split_at_checked(SCHEME.len())?;
    scheme.eq_ignore_ascii_case(SCHEME).then_some(token)
}

/// The two keys that a client may mean; empty for none. Some clients of Anthropic's API send both, and only one is meant.
pub(crate) fn sent_keys(headers: &HeaderMap) -> [&[u8]; 2] {
    let further = FURTHER_KEYS.iter().find_map(|name| headers.get(name));
    let further = further.map(|key| key.as_bytes().strip_prefix(b"Bearer ").unwrap_or(key.as_bytes()));
    let named = headers.get(API_KEY).map(HeaderValue::as_bytes);
    [bearer_token(headers), named.or(further)].map(Option::unwrap_or_default)
}

/// Returns the id by which clients and operators know a request: the client's if it is usable, else the router's.
///
/// The headers get the router's id, because engines act on theirs: vLLM's `MoRIIOConnector` connects to the addresses in
/// it, and a disconnect aborts all transcriptions with the same id. `keeps_clients` leaves a trainer's id in the headers.
pub(crate) fn request_id(headers: &mut HeaderMap, keeps_clients: bool) -> HeaderValue {
    let sent = headers.get(REQUEST_ID).and_then(|value| value.to_str().ok());
    let sent = sent.filter(|id| (1..=128).contains(&id.len()));
    // A copy: decisions are kept with the id, and the header's own value would keep the bytes of all headers.
    let of_client = sent.and_then(|id| HeaderValue::from_str(id).ok());
    if keeps_clients && let Some(id) = of_client {
        return id;
    }

    // From the thread's random generator: `Uuid::new_v4` would make a system call for each request.
    let mut text = [0; 32];
    let uuid = uuid::Builder::from_random_bytes(rand::random()).into_uuid();
    let id = HeaderValue::from_str(uuid.simple().encode_lower(&mut text)).expect("hex digits are a valid header value");
    headers.insert(REQUEST_ID, id.clone());
    of_client.unwrap_or(id)
}

/// The client's headers that are forwarded to an engine. The map has capacity for the headers that are added later; a
/// clone would have to grow twice.
pub(crate) fn forwarded(headers: &HeaderMap) -> HeaderMap {
    let named = named_by_connection(headers);
    let is_forwarded = |name: &HeaderName| {
        // A client's `connection` header can't remove what the router has set.
        let is_routers = *name == REQUEST_ID || *name == FORWARDED_FOR;
        let is_named = !is_routers && named.binary_search_by_key(&name.as_str(), HeaderName::as_str).is_ok();
        !is_local(name) && !REPLACED.contains(name) && !is_named && !is_router_only(name)
    };
    let mut forwarded = HeaderMap::with_capacity(headers.len() + ADDED);
    for (name, value) in headers.iter().filter(|(name, _)| is_forwarded(name)) {
        forwarded.append(name.clone(), value.clone());
    }
    forwarded
}

/// The client's headers that a gateway must not forward. The gateway removes hop-by-hop headers itself.
pub(crate) fn withheld(headers: &HeaderMap) -> impl Iterator<Item = &HeaderName> {
    headers.keys().filter(|name| {
        name.as_str().starts_with(INTERNAL_PREFIX)
            || [header::ACCEPT_ENCODING, DATA_PARALLEL_RANK].contains(name)
            || is_router_only(name)
    })
}

/// An address as it stands in `x-forwarded-for`.
pub(crate) fn forwarded_for(peer: IpAddr) -> HeaderValue {
    HeaderValue::try_from(peer.to_canonical().to_string()).expect("an address is a valid header value")
}

/// Adds the client's address, from [`forwarded_for`], to those that the request came from.
pub(crate) fn add_forwarded_for(headers: &mut HeaderMap, peer: &HeaderValue) {
    match headers.entry(FORWARDED_FOR) {
        header::Entry::Vacant(entry) => _ = entry.insert(peer.clone()),
        header::Entry::Occupied(mut entry) => {
            let addresses: Vec<&str> = entry.iter().chain([peer]).flat_map(HeaderValue::to_str).collect();
            if let Ok(value) = HeaderValue::try_from(addresses.join(", ")) {
                entry.insert(value);
            }
        }
    }
}

/// Removes headers that aren't forwarded from an engine's response.
pub(crate) fn strip_response(headers: &mut HeaderMap) {
    for name in named_by_connection(headers) {
        headers.remove(name);
    }
    // Most responses have none. One pass over the headers costs less than a lookup of each name.
    let is_local = |name: &HeaderName| is_local(name) || name.as_str().starts_with(CORS_PREFIX);
    if headers.keys().any(is_local) {
        let local: Vec<HeaderName> = headers.keys().filter(|name| is_local(name)).cloned().collect();
        for name in local {
            headers.remove(name);
        }
    }
}

/// Header names listed in the `connection` header, sorted.
fn named_by_connection(headers: &HeaderMap) -> Vec<HeaderName> {
    let named = headers.get(header::CONNECTION).and_then(|value| value.to_str().ok());
    let names = named.into_iter().flat_map(|named| named.split(','));
    let mut names: Vec<HeaderName> = names.filter_map(|name| name.trim().parse().ok()).collect();
    names.sort_unstable_by(|one, other| one.as_str().cmp(other.as_str()));
    names
}

/// Whether only the router may send a header to an engine's Pod.
fn is_router_only(name: &HeaderName) -> bool {
    let name = name.as_str();
    if let Some(rest) = name.strip_prefix(LLM_D_PREFIX) {
        return !LLM_D_HARMLESS.contains(&rest);
    }
    let member = name.strip_prefix(OVERRIDE_PREFIX);
    member.is_some_and(|member| NOT_OVERRIDDEN.contains(&member)) || NOT_FROM_CLIENTS.contains(&name)
}

/// Whether a header is never forwarded, in either direction.
fn is_local(name: &HeaderName) -> bool {
    HOP_BY_HOP.contains(name) || name.as_str().starts_with(INTERNAL_PREFIX)
}

/// Repeats the id of a response to `path` where Anthropic's SDK looks for it. An id of a hosted model's provider stays.
pub(crate) fn repeat_request_id(path: &str, response: &mut HeaderMap) {
    if path.starts_with("/v1/messages")
        && let Some(id) = response.get(REQUEST_ID).cloned()
    {
        response.entry(ANTHROPIC_REQUEST_ID).or_insert(id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_address_follows_those_of_proxies() {
        let mut headers = HeaderMap::new();
        add_forwarded_for(&mut headers, &forwarded_for("10.0.0.1".parse().unwrap()));
        assert_eq!(headers["x-forwarded-for"], "10.0.0.1");
        add_forwarded_for(&mut headers, &forwarded_for("::ffff:10.0.0.2".parse().unwrap()));
        assert_eq!(headers["x-forwarded-for"], "10.0.0.1, 10.0.0.2");
    }

    #[test]
    fn internal_and_connection_headers_are_not_forwarded() {
        let mut headers = HeaderMap::new();
        for (name, value) in [
            ("host", "a"),
            ("connection", "close, x-own"),
            ("x-own", "1"),
            ("x-cairn-policy", "kv"),
            ("x-data-parallel-rank", "3"),
            ("x-override-bootstrap-host", "10.0.0.9"),
            ("x-override-priority", "1"),
            ("authorization", "Bearer k"),
            ("x-anything", "1"),
        ] {
            headers.insert(HeaderName::from_static(name), value.parse().unwrap());
        }
        let forwarded = forwarded(&headers);
        let mut names: Vec<_> = forwarded.keys().map(HeaderName::as_str).collect();
        names.sort_unstable();
        assert_eq!(names, ["authorization", "x-anything", "x-override-priority"]);
    }
}
