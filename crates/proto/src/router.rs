//! What commands and index nodes both derive from a router's report.

use crate::v1::RouterState;

/// The action of the change by which an operator calls a router gone for good. Its detail is the [`router_place`].
pub const FORGET_ROUTER: &str = "forget-router";

/// A router's URL or else its name, and its host. Routers of several hosts may all have a loopback address.
#[must_use]
pub fn router_place(name: &str, url: &str, state: Option<&RouterState>) -> String {
    let address = if url.is_empty() { name } else { url };
    match state {
        Some(state) => format!("{address} on {}", state.host),
        None => address.to_owned(),
    }
}

impl RouterState {
    /// The time of the latest version that the router has, whether or not it serves with it; 0 if there is none.
    #[must_use]
    pub fn kept_at_ms(&self) -> u64 {
        self.version_at_ms.max(self.withheld_at_ms)
    }
}
