//! `POST /cairn/retire`: what a router has forgotten.

use serde::{Deserialize, Serialize};

/// A retired model.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Retired {
    /// The model's pool.
    pub pool: String,
    /// The names that now get status 404.
    pub names: Vec<String>,
}
