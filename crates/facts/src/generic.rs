//! Generic servers, which have OpenAI's API, and show no sign of being vLLM or SGLang.
//!
//! Cairn treats such a server as a vLLM that lacks all other routes, but must not call the server vLLM, or advise
//! vLLM's flags. The registration marks a generic server with a parameter, which the index and earlier releases ignore.

use cairn_index::WorkerSpec;

/// What operators see as the type of a generic server.
pub const GENERIC_NAME: &str = "openai-compatible";

/// Registers a worker as a generic server.
pub fn set_generic(spec: &mut WorkerSpec) {
    spec.engine_kind.push_str(&format!("; {GENERIC_NAME}"));
}

/// The type of a worker's engine, as shown to operators.
#[must_use]
pub fn engine_name(spec: &WorkerSpec) -> &'static str {
    let mut parameters = spec.engine_kind.split(';').skip(1);
    match parameters.any(|parameter| parameter.trim() == GENERIC_NAME) {
        true => GENERIC_NAME,
        false => spec.engine_type().as_str(),
    }
}
