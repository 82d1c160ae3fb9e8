//! SGLang's Rust front end (`SGLANG_RUST_SERVER=1`): how to recognize it, and where it obeys `cache_salt`.
//!
//! `tests/dialects` compares these rules with the real front end.

use super::server_info::ServerInfo;
use crate::dialect::{FrontRules, SaltGuard};
use crate::salted_paths::SaltedPaths;

/// `/v1/responses` has the same fallback as chats, but drops the guard's member first.
pub(super) const RULES: FrontRules = FrontRules {
    since: [0, 5, 23],
    obeyed: SaltedPaths::listed(&["/generate"]),
    // Further causes are nulls in other members, most uses of tools, some headers, and most values of `--reasoning-parser`.
    guard: SaltGuard {
        paths: SaltedPaths::listed(&["/v1/chat/completions"]),
        member: ("mm_processor_kwargs", "{}"),
        rejection: "multimodal inputs are not supported",
        known_causes: &[
            "input_ids",
            "max_dynamic_patch",
            "min_dynamic_patch",
            "return_cached_tokens_details",
            "return_flat_raw_output_top_logprobs",
            "return_flat_raw_sampling_mask",
            "return_hidden_states",
            "return_input_ids_in_sglext",
            "return_meta_info",
            "return_output_ids_in_sglext",
            "return_prompt_token_ids",
            "return_routed_experts",
            "return_sampling_mask",
            "return_spec_tokens_details",
            "return_token_ids",
            "sampling_logprobs_mode",
            "use_audio_in_video",
            "video_config",
        ],
    },
};

/// Before 0.5.21, only its short list of fields gives the front end away.
pub(super) fn is_used(info: &ServerInfo) -> bool {
    match info.text("frontend") {
        Some(name) => name == "rust",
        None => {
            let is_short = info.count("max_context_length").is_some() && info.get("tp_size").is_null();
            is_short || !info.deployment().is_null()
        }
    }
}
