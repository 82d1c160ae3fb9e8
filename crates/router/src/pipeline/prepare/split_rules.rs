//! Which requests can be split into a prefill and a decode request. All others have to be served whole.

use cairn_index::EngineType;

use crate::body::{Endpoint, Fields};

/// Whether prefill engines of this type can serve a request together with a decode engine.
pub(crate) fn can_split(prefill: EngineType, endpoint: Endpoint, fields: &Fields<'_>, prompts: usize) -> bool {
    match prefill {
        // The response of a prefill has the blocks of one sequence of one prompt, and none if the prompt's
        // probabilities are requested. Beam search drops the parameters of the transfer.
        EngineType::Vllm => {
            matches!(endpoint, Endpoint::Chat | Endpoint::Completions)
                && prompts == 1
                && !fields.several_sequences
                && !fields.computes_whole_prompt
        }
        // Each sequence gets a room of its own.
        EngineType::Sglang => matches!(
            endpoint,
            Endpoint::Chat | Endpoint::Completions | Endpoint::Responses | Endpoint::Generate
        ),
    }
}
