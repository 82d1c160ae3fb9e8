//! The outputs that SGLang's decode engine leaves out with status 200, because only the prefill computes them.
//!
//! The prefill engine hands over only the first token with its log probability, top log probabilities and sampling mask,
//! and the token counts (`MetadataBuffers.set_buf` in SGLang 1.0.1).

use std::cell::LazyCell;

use serde_json::Value;

use crate::api::Endpoint;
use crate::body::{Fields, PromptInput, ScannedBody, lax};

/// The field of a request that asks for such an output.
pub(super) fn requested(endpoint: Endpoint, body: &ScannedBody, fields: &Fields<'_>) -> Option<&'static str> {
    let (is_native, echoes_logprobs) = match endpoint {
        Endpoint::Generate => (true, false),
        Endpoint::Completions => (false, true),
        Endpoint::Chat => (false, false),
        Endpoint::Responses | Endpoint::Messages | Endpoint::Embeddings | Endpoint::Tokens | Endpoint::Other => {
            return None;
        }
    };

    // `/generate` takes one value for all prompts, or a list with a value for each.
    let values = |key| match body.value(key) {
        Value::Null => Vec::new(),
        Value::Array(values) => values,
        value => vec![value],
    };
    let is_on = |key| values(key).iter().any(|value| flag(value) != Some(false));
    let longest = LazyCell::new(|| longest_prompt(body, fields));
    let is_in_prompt = |position: i64| longest.is_none_or(|tokens| position < tokens);
    let has_logprobs = is_native && is_on("return_logprob");
    // The token at the start itself gets no probability.
    let scores_prompt = |start: i64| start >= 0 && is_in_prompt(start.saturating_add(1));
    // Other requests get only the state of the last step, unless the output is too short for SGLang to return that.
    let has_prompt_states = || {
        (is_native
            && values("return_hidden_states")
                .iter()
                .any(|mode| flag(mode) == Some(true)))
            || fields.max_tokens.is_some_and(|tokens| tokens <= 2)
    };
    let outputs = [
        ("echo", echoes_logprobs && is_on("echo") && is_on("logprobs")),
        (
            "logprob_start_len",
            has_logprobs
                && values("logprob_start_len")
                    .iter()
                    .filter_map(integer)
                    .any(scores_prompt),
        ),
        // The probabilities of these ids would be missing for the first token.
        (
            "token_ids_logprob",
            has_logprobs && !values("token_ids_logprob").is_empty(),
        ),
        (
            "return_routed_experts",
            is_on("return_routed_experts")
                && is_in_prompt(integer(&body.value("routed_experts_start_len")).unwrap_or(0)),
        ),
        ("return_indexer_topk", is_native && is_on("return_indexer_topk")),
        (
            "return_hidden_states",
            is_on("return_hidden_states") && has_prompt_states(),
        ),
    ];
    outputs
        .into_iter()
        .find_map(|(field, is_requested)| is_requested.then_some(field))
}

/// The tokens of the longest prompt; `None` unless the client has sent all token ids. Engines expand media to more tokens.
fn longest_prompt(body: &ScannedBody, fields: &Fields<'_>) -> Option<i64> {
    let PromptInput::Tokens(prompts) = PromptInput::parse(fields.prompt?).ok()? else {
        return None;
    };
    let has_media = ["image_data", "video_data", "audio_data"]
        .iter()
        .any(|key| !body.value(key).is_null());
    if has_media {
        return None;
    }
    prompts.iter().map(|ids| ids.len() as i64).max()
}

fn flag(value: &Value) -> Option<bool> {
    lax::flag(value.to_string().as_bytes())
}

fn integer(value: &Value) -> Option<i64> {
    lax::integer(value.to_string().as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "needs valgrind"]
    fn starts_are_read_in_linear_time_needs_valgrind() {
        let body = |size| {
            let body = serde_json::json!({
                "input_ids": vec![[1]; size], "return_logprob": true, "logprob_start_len": vec![5; size],
            });
            ScannedBody::new(body.to_string().into()).unwrap()
        };
        let read = |body: &ScannedBody| {
            let fields = Fields::read(body, &body.members(), Endpoint::Generate).unwrap();
            assert_eq!(requested(Endpoint::Generate, body, &fields), None);
        };
        cairn_testkit::instructions::counting(|counter| counter.assert_tenfold("starts", 50, body, read));
    }
}
