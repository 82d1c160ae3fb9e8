//! The queue for agents in vLLM's router. The queue is no policy there, and takes settings as JSON.

use cairn_fleet::engine_model::ModelConfig;
use serde_json::{Value, json};

/// Stands for the policy in a setting.
pub const POLICY: &str = "program";

/// The router's arguments: the engines' cache size and costs. `options` such as `global_queue=false` take precedence.
pub fn arguments<'a>(model: &ModelConfig, options: impl Iterator<Item = &'a str>) -> [String; 3] {
    let timing = &model.timing;
    // The router's cost model has one token in each step, and one rank. A rank's sequence stands for a sequence on each
    // rank, which all use the experts.
    let per_token = |step_s: f64| step_s / timing.accepted;
    let sequence_s = timing.decode_sequence_s + timing.expert_token_s * f64::from(timing.ranks);
    let mut config = json!({
        "program_scheduling_enable_key": "auto",
        "global_queue": true,
        "token_capacity_per_dp_rank": (model.gpu_blocks - 1) * model.block_size,
        "prefill_cost_model": {
            "intercept_seconds": timing.step_base_s,
            "linear_seconds_per_1k_tokens": (timing.prefill_token_s + timing.expert_token_s) * 1e3,
            // A prompt has half as many pairs of tokens as the square of its length.
            "quadratic_seconds_per_1k_tokens_squared": timing.prefill_pair_s * 1e6 / 2.0,
        },
        "decode_throughput_model": {
            "fixed_step_seconds": per_token(timing.step_base_s),
            "batch_step_seconds_per_request": per_token(sequence_s * f64::from(1 + timing.drafts)),
            "context_step_seconds_per_token": per_token(timing.decode_context_s),
        },
    });
    for option in options {
        let (name, value) = option.split_once('=').unwrap_or((option, "true"));
        config[name] = serde_json::from_str(value).unwrap_or_else(|_| Value::from(value));
    }
    [
        "--policy=cache_aware".to_owned(),
        "--enable-program-scheduling".to_owned(),
        format!("--program-scheduling-config-json={config}"),
    ]
}
