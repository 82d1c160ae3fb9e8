//! Declines WebSocket handshakes with status 426. Codex then uses HTTP at once; after any other status, it tries five more times.

use http::{HeaderMap, Method, StatusCode, header};

use crate::error::ApiError;

/// The error for a handshake; `None` for other requests. Other upgrades, such as `h2c`, are offers that a server may ignore.
pub(super) fn decline(method: &Method, headers: &HeaderMap) -> Option<ApiError> {
    if method != Method::GET {
        return None;
    }
    let offers = headers.get_all(header::UPGRADE);
    let mut protocols = offers
        .iter()
        .flat_map(|offer| offer.as_bytes().split(|byte| *byte == b','));
    let is_handshake = protocols.any(|protocol| protocol.trim_ascii().eq_ignore_ascii_case(b"websocket"));
    is_handshake.then(|| {
        ApiError::new(
            StatusCode::UPGRADE_REQUIRED,
            "invalid_request_error",
            "websocket_unsupported",
            "this router doesn't serve WebSockets; send the request over HTTP",
        )
    })
}
