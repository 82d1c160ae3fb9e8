//! The JSON pages under `/cairn/` that routers write and commands read.
//!
//! The console, users' scripts and the commands of the last release read them too, so keys keep their names and meanings. A
//! command also reads routers of other releases:
//!
//! - It ignores unknown fields.
//! - A field that the last release lacks has `#[serde(default)]`. All other fields are required, unless they can be null.
//! - A word from a set that may grow is a `String`, or an enum with a variant for other words.

pub mod configuration;
pub mod decisions;
pub mod drain;
pub mod explanation;
pub mod finding;
pub mod fleet;
pub mod history;
pub mod keys;
pub mod queue;
pub mod retire;
pub mod revisions;
pub mod routers;
pub mod savings;
pub mod status;
pub mod traffic;

use serde::{Deserialize, Serialize};

/// A page with the name of its router. Behind a load balancer, any router may have responded.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct FromRouter<T> {
    /// The router's name in the cluster.
    pub router: String,
    /// The other fields.
    #[serde(flatten)]
    pub page: T,
}

/// The text of a page.
pub(crate) fn to_json(page: &impl Serialize) -> String {
    // Strings and numbers can always be written as JSON.
    serde_json::to_string(page).unwrap_or_default()
}

/// The name that a variant without fields has in JSON.
pub(crate) fn word(variant: impl Serialize) -> String {
    to_json(&variant).trim_matches('"').to_owned()
}
