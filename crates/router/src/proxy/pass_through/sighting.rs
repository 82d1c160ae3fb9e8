//! Infers from a response which callers the other router serves, and that router's duties in addition to routing.

use std::time::Instant;

use http::{HeaderMap, StatusCode};

use crate::fleet::other_routers::OtherRouter;
use crate::fleet::other_routers::caller::Caller;
use crate::fleet::other_routers::duties::Duty;
use crate::output::reader::ResponseReader;
use crate::trial::Rejection;

/// Whether the head of a response is a rejection. Timeouts, overload and server errors are failures instead. Notes the duties.
pub(super) fn rejection(
    router: &OtherRouter,
    caller: Caller,
    status: StatusCode,
    headers: &HeaderMap,
) -> Option<Rejection> {
    let note = |duty, example| router.duties.note(duty, example, Instant::now());
    let names_limit = headers
        .keys()
        .any(|name| name.as_str().trim_start_matches("x-").starts_with("ratelimit"));
    let is_limited = status == StatusCode::TOO_MANY_REQUESTS && (caller.has_key || names_limit);
    if names_limit || is_limited {
        note(Duty::LimitsRates, "");
    }
    if status.is_success() && caller.has_key {
        note(Duty::TakesKeys, "");
    }
    let mut names = headers.keys().map(http::HeaderName::as_str);
    if let Some(added) = names.find(|name| name.starts_with("x-") && *name != "x-request-id") {
        note(Duty::AddsHeader, added);
    }
    match status.as_u16() {
        // Gateways redirect to a login page.
        302 | 303 | 401..=403 | 407 => {
            note(Duty::DeniesCallers, status.as_str());
            Some(Rejection::Caller)
        }
        408 | 429 | 499 => is_limited.then_some(Rejection::Caller),
        300..500 => Some(Rejection::Request),
        _ => None,
    }
}

/// Whether a model has made a response. A login page or a default route has status 200 too, and approves nobody.
pub(super) fn is_of_a_model(reader: &ResponseReader) -> bool {
    reader.status().is_success() && reader.fault().is_none() && reader.has_choices_or_usage()
}

/// The first segment of a path. The rest may hold ids or keys.
pub(super) fn first_segment(path: &str) -> &str {
    &path[..path.match_indices('/').nth(1).map_or(path.len(), |(at, _)| at)]
}
