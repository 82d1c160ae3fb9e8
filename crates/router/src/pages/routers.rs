//! `GET /cairn/routers`: a router's name, and the others that it hears of through the index.

use serde::{Deserialize, Serialize};

use crate::trial::Router;

/// A router, and the other routers.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Identity {
    /// The routers that have stopped or died.
    #[serde(default)]
    pub gone: Vec<GoneRouter>,
    /// The router's name in the cluster.
    pub router: String,
    /// Its base URL, once known.
    pub url: Option<String>,
    /// Whether its configuration names an index.
    pub has_index: bool,
    /// The other routers; `None` if this one can't tell.
    pub routers: Option<Vec<Router>>,
}

/// A router that sends no frames any more.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GoneRouter {
    /// The name by which the index knew it.
    pub name: String,
    /// Empty if it never named its address.
    pub url: String,
    /// The time since its last frame.
    pub silent_s: u64,
}
