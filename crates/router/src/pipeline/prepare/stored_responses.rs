//! Finds the engine that has a stored response. Engines use a request's `request_id` as the id of the response, so the
//! router puts the engine's tag into the id, and no router has to remember anything.

use crate::body::{Endpoint, ScannedBody};
use crate::fleet::engines::Engine;

/// Start of the ids that routers make. SGLang requires `resp_`.
const PREFIX: &str = "resp_c1";
/// Number of hexadecimal digits of an engine's tag.
const TAG_DIGITS: usize = 16;

/// A stored response that a request names.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct StoredResponse {
    /// The tag of the response's engine; `None` if no router made the id.
    pub engine: Option<u64>,
}

/// A new, unguessable id for a response of `engine`, as JSON.
pub(crate) fn new_id(engine: &Engine) -> String {
    format!("\"{PREFIX}{:016x}{:032x}\"", engine.tag, rand::random::<u128>())
}

/// The stored response in a request's path, or the response that the request continues.
pub(crate) fn named(endpoint: Endpoint, path: &str, body: &ScannedBody) -> Option<StoredResponse> {
    let id = match endpoint {
        Endpoint::Other => path.strip_prefix("/v1/responses/")?.to_owned(),
        Endpoint::Responses => {
            let members = body.members();
            let member = members.iter().rfind(|member| member.key == "previous_response_id")?;
            serde_json::from_slice(&body.strict()[member.value.clone()]).ok()?
        }
        Endpoint::Chat
        | Endpoint::Completions
        | Endpoint::Messages
        | Endpoint::Generate
        | Endpoint::Tokens
        | Endpoint::Embeddings => {
            return None;
        }
    };
    let tag = id.strip_prefix(PREFIX).and_then(|rest| rest.get(..TAG_DIGITS));
    id.starts_with("resp").then(|| StoredResponse {
        engine: tag.and_then(|tag| u64::from_str_radix(tag, 16).ok()),
    })
}
