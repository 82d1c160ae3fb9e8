//! How commands and index nodes name a router.

/// The action of the change by which an operator calls a router gone for good. Its detail is the [`router_address`].
pub const FORGET_ROUTER: &str = "forget-router";

/// A router's URL, or its name if it has reported none.
#[must_use]
pub fn router_address<'a>(name: &'a str, url: &'a str) -> &'a str {
    if url.is_empty() { name } else { url }
}
