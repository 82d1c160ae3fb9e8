//! Which requests can be split into a prefill and a decode request. All others have to be served whole.

mod prefill_outputs;

use cairn_facts::SplitKind;
use cairn_index::Role;

use crate::api::Endpoint;
use crate::body::{Fields, ScannedBody};
use crate::error::ApiError;
use crate::fleet::pool::{Pool, Worker};
use crate::fleet::target::Target;

/// Tools that vLLM calls itself. vLLM then generates again, with a longer prompt and the same parameters of the
/// transfer.
const ENGINE_TOOLS: [&str; 4] = ["web_search_preview", "code_interpreter", "container", "mcp"];

/// Rejects a request if only pairs of SGLang serve the model, and their response would lack an output.
pub(crate) fn check_outputs(
    target: &Target<'_>,
    endpoint: Endpoint,
    body: &ScannedBody,
    fields: &Fields<'_>,
) -> Result<(), ApiError> {
    let mut workers = target.variants().flat_map(|pool| &pool.workers);
    let is_half = |worker: &Worker| worker.spec.role != Role::Both && !worker.dialect().halves_serve_whole();
    if workers.next().is_some_and(is_half)
        && let Some(field) = prefill_outputs::requested(endpoint, body, fields)
        && workers.all(is_half)
    {
        let message = format!(
            "`{field}` asks for an output of the prefill, which SGLang's decode engines don't return; remove the field, or \
             add an aggregated engine to the pool"
        );
        return Err(ApiError::invalid("unsupported_value", message).at(field));
    }
    Ok(())
}

/// Whether the prefill engines of a pool can serve a request together with a decode engine.
pub(crate) fn can_split(
    pool: &Pool,
    endpoint: Endpoint,
    body: &ScannedBody,
    fields: &Fields<'_>,
    prompts: usize,
) -> bool {
    let with_role = |role| pool.workers.iter().filter(move |worker| worker.spec.role == role);
    match pool.split {
        None => false,
        Some(SplitKind::BootstrapRoom) if prefill_outputs::requested(endpoint, body, fields).is_some() => false,
        Some(SplitKind::TransferParams) => {
            // The response of a prefill has the blocks of one sequence of one prompt, and none if the prompt's
            // probabilities are requested. Beam search drops the parameters of the transfer.
            let has_blocks = prompts == 1 && !fields.several_sequences && !fields.computes_whole_prompt;
            let all_transfer = || with_role(Role::Prefill).all(|worker| transfers_at(worker, endpoint));
            has_blocks
                && match endpoint {
                    // A chat with `echo` gets the prompt's probabilities even without `logprobs`.
                    Endpoint::Chat => is_off(body, "echo"),
                    Endpoint::Completions => true,
                    Endpoint::Messages => all_transfer(),
                    Endpoint::Responses => all_transfer() && is_one_generation(body),
                    // A trainer may need the experts of the prompt's tokens, which only the prefill's response has.
                    Endpoint::Tokens => false,
                    Endpoint::Generate | Endpoint::Embeddings | Endpoint::Other => false,
                }
        }
        // A request that a pair may reject goes to an aggregated engine if possible. Otherwise the pair's error names
        // the cause.
        Some(SplitKind::BootstrapRoom) => match endpoint {
            // The choices of a prompt would share one room, which SGLang 1.0 rejects.
            Endpoint::Chat | Endpoint::Completions | Endpoint::Responses | Endpoint::Generate => {
                fields.choices < 2 || with_role(Role::Both).next().is_none()
            }
            // The bootstrap room is in headers, and no route says whether engines read these headers.
            Endpoint::Messages => with_role(Role::Both).next().is_none(),
            Endpoint::Tokens | Endpoint::Embeddings | Endpoint::Other => false,
        },
    }
}

/// Older versions of vLLM ignore `kv_transfer_params` at the newer endpoints. With `MooncakeConnector`, the router also has to know
/// which rank has the blocks.
fn transfers_at(prefill: &Worker, endpoint: Endpoint) -> bool {
    !prefill.engine.transfers.has_missed(endpoint)
        && (prefill.spec.description.bootstrap.is_none() || prefill.is_addressed_at(endpoint))
}

fn is_off(body: &ScannedBody, key: &str) -> bool {
    let value = body.value(key);
    value.is_null() || value == false
}

/// Whether any engine answers a body of `/v1/responses` at once, and from one prompt. Only one engine has a stored response.
fn is_one_generation(body: &ScannedBody) -> bool {
    let tools = body.value("tools");
    let mut types = tools
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|tool| tool["type"].as_str());
    body.value("previous_response_id").is_null()
        && is_off(body, "background")
        && !types.any(|kind| ENGINE_TOOLS.contains(&kind))
}
