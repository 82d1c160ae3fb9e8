//! Finds the engine that has a stored response. Engines use a request's `request_id` as the id of the response, so the
//! router puts the engine's tag into the id, and no router has to remember anything. The id of a tenant's response also
//! says whose it is.

use http::StatusCode;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::api::Endpoint;
use crate::body::ScannedBody;
use crate::error::ApiError;
use crate::fleet::engines::Engine;

/// Start of the ids that routers make. SGLang requires `resp_`.
const PREFIX: &str = "resp_c1";
/// Start of the ids for responses that another router serves. They have zeros in place of the engine's tag.
const PASSED_PREFIX: &str = "resp_c0";
/// Number of hexadecimal digits of an engine's tag.
const TAG_DIGITS: usize = 16;
/// Length of an id without an owner: the prefix, the tag, and 128 random bits.
const UNOWNED_LENGTH: usize = PREFIX.len() + TAG_DIGITS + 32;
/// With these further digits, an id stays within the 64 characters that clients allow.
const OWNER_DIGITS: usize = 8;

/// A stored response that a request names.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct StoredResponse {
    /// The tag of the response's engine; `None` if no router made the id.
    pub engine: Option<u64>,
}

/// A new, unguessable id for a response of `engine`, as JSON.
pub(crate) fn new_id(engine: &Engine, tenant: Option<&str>) -> String {
    id_with(PREFIX, engine.tag, tenant)
}

/// Like [`new_id`], for a tenant's request whose engine another router chooses.
pub(crate) fn new_passed_id(tenant: &str) -> String {
    id_with(PASSED_PREFIX, 0, Some(tenant))
}

fn id_with(prefix: &str, tag: u64, tenant: Option<&str>) -> String {
    let id = format!("{prefix}{tag:016x}{:032x}", rand::random::<u128>());
    let owner = tenant.map(|tenant| owner_digits(tenant, &id)).unwrap_or_default();
    format!("\"{id}{owner}\"")
}

/// Whether a client's own id for a response is only a name. vLLM's `MoRIIOConnector` reads addresses from an id that has
/// runs of underscores.
pub(crate) fn is_plain(id: &str) -> bool {
    let is_word = |word: &str| !word.is_empty() && word.chars().all(|c| c.is_ascii_alphanumeric() || "-.".contains(c));
    id.split('_').all(is_word)
}

/// Fails if a request names a response that a router has made for another tenant. Returns whether it names one without an owner,
/// as a server makes that chooses its own ids. `path` is decoded. Any path counts, because engines also read stored responses to
/// render a prompt.
pub(crate) fn check_owner(tenant: &str, path: &str, body: &ScannedBody) -> Result<bool, ApiError> {
    // Other routers serve the path under a prefix too.
    let below = path.split_once("/responses/").map(|(_, rest)| rest);
    let in_path = below.and_then(|rest| rest.split('/').find(|id| id.starts_with("resp")));
    let previous = body.value("previous_response_id");
    let in_body = previous.as_str().filter(|id| !id.is_empty());

    let mut has_unowned = false;
    for id in in_path.into_iter().chain(in_body) {
        let is_of_a_router = id.starts_with(PREFIX) || id.starts_with(PASSED_PREFIX);
        match id.split_at_checked(UNOWNED_LENGTH) {
            Some((start, owner)) if owner == owner_digits(tenant, start) => {}
            Some((_, owner)) if is_of_a_router && owner.len() == OWNER_DIGITS => return Err(not_found()),
            Some(_) | None => has_unowned = true,
        }
    }
    Ok(has_unowned)
}

/// The error for a response that is, or may be, another tenant's.
pub(crate) fn not_found() -> ApiError {
    ApiError::new(
        StatusCode::NOT_FOUND,
        "invalid_request_error",
        "response_not_found",
        "this tenant has no stored response with that id; send the key of the tenant that created the response. If its server \
         chose the id by itself, and other tenants may use that server, send the whole conversation instead",
    )
}

/// The end of an id that names its tenant. The digits need no secret, because the engine doesn't know an id with other
/// digits. So ids stay valid when the tenant's keys change.
fn owner_digits(tenant: &str, start: &str) -> String {
    let hash = xxh3_64_with_seed(start.as_bytes(), xxh3_64(tenant.as_bytes()));
    format!("{:0OWNER_DIGITS$x}", hash >> 32)
}

/// The stored response in a request's path, or the response that the request continues.
pub(crate) fn named(endpoint: Endpoint, path: &str, body: &ScannedBody) -> Option<StoredResponse> {
    let id = if endpoint == Endpoint::Other {
        path.strip_prefix("/v1/responses/")?.to_owned()
    } else if endpoint.api().stores_responses {
        let members = body.members();
        let member = members.iter().rfind(|member| member.key == "previous_response_id")?;
        serde_json::from_slice(&body.strict()[member.value.clone()]).ok()?
    } else {
        return None;
    };
    let tag = id.strip_prefix(PREFIX).and_then(|rest| rest.get(..TAG_DIGITS));
    id.starts_with("resp").then(|| StoredResponse {
        engine: tag.and_then(|tag| u64::from_str_radix(tag, 16).ok()),
    })
}
