//! Request bodies for a trace: prompts share token ids exactly where the trace's requests share blocks.

use std::fmt::Write as _;

use cairn_cli::TOKEN_IDS;
use cairn_replay::trace::Trace;
use cairn_routing::PolicyConfig;
use serde_json::Value;

use crate::router::MODEL;

/// Body of the request `index` of the trace.
pub fn body(trace: &Trace, index: usize, policy: &PolicyConfig) -> String {
    let row = &trace.rows[index];
    let mut path = Vec::new();
    trace.chains.path(row.last, &mut path);
    let mut text = format!("{{\"model\":\"{MODEL}\",\"prompt\":[");
    for at in 0..row.input {
        let block = block(trace, &path, index, at);
        let comma = if at == 0 { "" } else { "," };
        // Writing to a string does not fail.
        let _ = write!(text, "{comma}{}", token(block, at));
    }
    let output = row.output;
    let _ = write!(
        text,
        "],\"max_tokens\":{output},\"min_tokens\":{output},\"ignore_eos\":true,\"temperature\":0,\"stream\":true,\
         \"stream_options\":{{\"include_usage\":true}}"
    );
    if matches!(policy, PolicyConfig::Session(_)) && !trace.session(row).is_empty() {
        let _ = write!(text, ",\"prompt_cache_key\":{}", Value::from(trace.session(row)));
    }
    text.push('}');
    text
}

/// Number of the block that a position of the request `index` is in. Tokens after the last block of the trace belong to this
/// request alone.
pub fn block(trace: &Trace, path: &[u32], index: usize, at: u32) -> u64 {
    path.get((at / trace.block) as usize)
        .map_or(u64::MAX - index as u64, |number| u64::from(*number))
}

/// The token at a position of a block.
fn token(block: u64, at: u32) -> u32 {
    TOKEN_IDS.start + (content(block, at) % u64::from(TOKEN_IDS.end - TOKEN_IDS.start)) as u32
}

/// A number that stands for the content at a position of a block.
pub fn content(block: u64, at: u32) -> u64 {
    cairn_numbers::mix(cairn_numbers::mix(block) ^ u64::from(at))
}
