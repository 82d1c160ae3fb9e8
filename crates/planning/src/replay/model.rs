//! `--show-model`: the constants of both engine models, with units and sources.

use cairn_cli::output;
use cairn_fleet::engine_model::{Profile, Timing, constants as c};
use cairn_replay::reference_timing;
use serde_json::json;

use super::args::ReplayArgs;

/// Runs the command.
pub fn show(args: &ReplayArgs, timing: Option<Timing>) -> anyhow::Result<()> {
    let timing = match timing {
        None if args.trace.is_some() => args.open()?.timing,
        given => given,
    };
    let (default, reference) = (timing.unwrap_or(Profile::assumed().timing), reference_timing());
    let constants = constants();
    if args.json {
        let constants: serde_json::Map<String, serde_json::Value> = constants
            .iter()
            .map(|(name, value, unit, source)| {
                (
                    (*name).to_owned(),
                    json!({"value": value, "unit": unit, "source": source}),
                )
            })
            .collect();
        output::line(serde_json::to_string(
            &json!({"reference": reference, "default": default, "constants": constants}),
        )?);
        return Ok(());
    }
    output::line(
        "reference: prefill seconds = (1.4e11 * new + 2.62e6 * new * (cached + new / 2)) / 2e15 + 0.02. Requests run one at a\n\
         time, decoding takes no time, eviction is LRU, and blocks are fetched at 20 GB/s with 320 KB per token.\n\
         default: a scheduler step takes step_base_s, plus prefill_token_s + prefill_pair_s * context for each prefilled\n\
         token, plus decode_sequence_s + decode_context_s * context for each decoding sequence. A step prefills at most 8,192\n\
         tokens, or --step-tokens. A chunk's attention counts in whole waves of attention_wave_tokens, and up to prefill_overlap_s\n\
         of the tokens' time passes within step_base_s.\n\
         In a DP group, only the busiest rank counts, and each token of any rank adds expert_token_s. A decoding\n\
         sequence counts as 1 + drafts tokens and sequences, and gains `accepted` tokens in a step. A request reaches the\n\
         scheduler after request_base_s + request_token_s * prompt tokens. On a busy engine, it then misses steps_ahead batches.\n",
    );
    let mut rows = vec![vec!["seconds".into(), "reference".into(), "default".into()]];
    let (reference, default) = (serde_json::to_value(reference)?, serde_json::to_value(default)?);
    for (name, value) in reference.as_object().into_iter().flatten() {
        let number = |value: &serde_json::Value| format!("{:.4e}", value.as_f64().unwrap_or(0.0));
        rows.push(vec![name.clone(), number(value), number(&default[name])]);
    }
    let own = default.as_object().into_iter().flatten();
    for (name, value) in own.filter(|(name, _)| reference.get(name).is_none()) {
        rows.push(vec![name.clone(), "-".into(), value.to_string()]);
    }
    output::table(&rows);
    output::line("");
    let mut rows = vec![vec!["constant".into(), "value".into(), "unit".into(), "source".into()]];
    for (name, value, unit, source) in constants {
        rows.push(vec![name.into(), format!("{value:e}"), unit.into(), source.into()]);
    }
    output::table(&rows);
    Ok(())
}

fn constants() -> Vec<(&'static str, f64, &'static str, &'static str)> {
    vec![
        (
            "REFERENCE_FLOPS_PER_TOKEN",
            c::REFERENCE_FLOPS_PER_TOKEN,
            "FLOP",
            "2 x 70e9 parameters",
        ),
        (
            "REFERENCE_FLOPS_PER_PAIR",
            c::REFERENCE_FLOPS_PER_PAIR,
            "FLOP",
            "4 x 80 layers x 8,192 hidden",
        ),
        (
            "REFERENCE_FLOPS",
            c::REFERENCE_FLOPS,
            "FLOP/s",
            "prefill of an 8-GPU node",
        ),
        ("REFERENCE_BASE_S", c::REFERENCE_BASE_S, "s", "fixed cost of a prefill"),
        (
            "LLAMA_70B_KV_BYTES",
            c::LLAMA_70B_KV_BYTES,
            "B/token",
            "2 x 80 layers x 8 KV heads x 128 x 2 bytes",
        ),
        (
            "LLAMA_70B_WEIGHT_BYTES",
            c::LLAMA_70B_WEIGHT_BYTES,
            "B",
            "70e9 parameters in BF16",
        ),
        ("H100_FLOPS", c::H100_FLOPS, "FLOP/s", "NVIDIA data sheet, dense BF16"),
        (
            "H100_BYTES_PER_S",
            c::H100_BYTES_PER_S,
            "B/s",
            "NVIDIA data sheet, HBM3",
        ),
        (
            "PREFILL_EFFICIENCY",
            c::PREFILL_EFFICIENCY,
            "share",
            "commonly reported: 0.4-0.5",
        ),
        (
            "DECODE_EFFICIENCY",
            c::DECODE_EFFICIENCY,
            "share",
            "of the memory bandwidth, in decode",
        ),
        (
            "STEP_OVERHEAD_S",
            c::STEP_OVERHEAD_S,
            "s",
            "scheduling, kernel launches and sampling of a step",
        ),
        (
            "PER_SEQUENCE_S",
            c::PER_SEQUENCE_S,
            "s",
            "bookkeeping per sequence and step",
        ),
        (
            "HOST_LINK_BYTES_PER_S",
            c::HOST_LINK_BYTES_PER_S,
            "B/s",
            "PCIe 5.0 x16, block-wise copies",
        ),
        (
            "HOST_LOAD_BASE_S",
            c::HOST_LOAD_BASE_S,
            "s",
            "fixed cost of a load from host memory",
        ),
        (
            "TRANSFER_BYTES_PER_S",
            c::TRANSFER_BYTES_PER_S,
            "B/s",
            "one 400 Gb/s RDMA port at about 80 % utilization",
        ),
        ("TRANSFER_BASE_S", c::TRANSFER_BASE_S, "s", "fixed cost of a transfer"),
        (
            "SHARED_BYTES_PER_S",
            c::SHARED_BYTES_PER_S,
            "B/s",
            "one 100 Gb/s port at about 40 % utilization; routers assume the same",
        ),
        (
            "SHARED_LOAD_BASE_S",
            c::SHARED_LOAD_BASE_S,
            "s",
            "fixed cost of a load from a shared store",
        ),
        (
            "ENGINE_START_S",
            c::ENGINE_START_S,
            "s",
            "Llama-70B on eight GPUs, vLLM issue 19824; see --engine-start-s",
        ),
    ]
}
