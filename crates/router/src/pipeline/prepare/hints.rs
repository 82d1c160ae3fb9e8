//! A client's hints for routing: the session, and the affinity id.

use http::{HeaderMap, HeaderName};

use crate::body::Fields;
use crate::config::Config;
use crate::error::ApiError;

/// SageMaker's header for prefix-aware routing: an id of 1 to 64 printable ASCII characters.
static AFFINITY_HEADER: HeaderName = HeaderName::from_static("x-amzn-sagemaker-prefix-aware-id");
const AFFINITY_BYTES_MAX: usize = 64;
/// Headers in which agents name a session. The last is that of Codex.
const SESSION_HEADERS: [&str; 5] = [
    "x-session-id",
    "x-claude-code-session-id",
    "x-dynamo-session-id",
    "x-smg-routing-key",
    "session-id",
];

/// The session id in the configured header, or in a well-known session header.
pub(crate) fn session<'h>(config: &Config, headers: &'h HeaderMap) -> Option<&'h [u8]> {
    let names = std::iter::once(config.session_header.as_str()).chain(SESSION_HEADERS);
    let mut values = names.filter_map(|name| Some(headers.get(name)?.as_bytes()));
    values.find(|value| !value.is_empty())
}

pub(super) fn affinity(headers: &HeaderMap, fields: &Fields<'_>) -> Result<Vec<u8>, ApiError> {
    if let Some(value) = headers.get(&AFFINITY_HEADER) {
        let bytes = value.as_bytes();
        if bytes.is_empty() || bytes.len() > AFFINITY_BYTES_MAX || !bytes.iter().all(|b| (0x20..0x7f).contains(b)) {
            return Err(ApiError::invalid(
                "invalid_affinity",
                "X-Amzn-SageMaker-Prefix-Aware-Id must be 1 to 64 printable ASCII characters",
            ));
        }
        return Ok(bytes.to_vec());
    }
    Ok(fields.prompt_cache_key.clone().unwrap_or_default().into_bytes())
}
