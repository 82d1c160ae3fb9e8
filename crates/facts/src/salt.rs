//! The salt of an engine that may share the KV files of other weights. The agent registers the salt as a worker parameter, which the index
//! and earlier releases ignore. Routers mix it into the `cache_salt` of each request, so that the engine's files get other names.

use cairn_index::WorkerSpec;

use crate::followers::{field_of_parameters, parameters};

const PARAMETER: &str = "salt=";

/// Adds the salt to a registration.
pub fn set_salt(spec: &mut WorkerSpec, salt: u64) {
    field_of_parameters(spec).push_str(&format!("; {PARAMETER}{salt:016x}"));
}

/// The salt in a registration.
#[must_use]
pub fn salt(spec: &WorkerSpec) -> Option<u64> {
    u64::from_str_radix(parameters(spec, PARAMETER).next()?, 16).ok()
}
