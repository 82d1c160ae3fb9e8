//! Reads NVIDIA Dynamo's request trace (`dynamo.request.trace.v1`). Only the `request_end` events describe requests.

use serde_json::Value;

use super::error::{TraceError, invalid, json, length};
use super::{Builder, Row};
use cairn_fleet::engine_model::Micros;

/// Adds the request that an event describes, if any; returns the block size if given.
pub(super) fn event(line: usize, text: &str, builder: &mut Builder) -> Result<Option<u32>, TraceError> {
    let value: Value = json(line, text)?;
    let event = value.get("event").ok_or_else(|| invalid(line, "event", "is missing"))?;
    if event.get("event_type").and_then(Value::as_str) != Some("request_end") {
        return Ok(None);
    }
    let request = event
        .get("request")
        .ok_or_else(|| invalid(line, "request", "is missing"))?;
    if !builder.begin(request["model"].as_str().unwrap_or_default(), "") {
        return Ok(None);
    }
    let input = length(line, "request.input_tokens", request.get("input_tokens"))?;
    let output = length(line, "request.output_tokens", request.get("output_tokens"))?;
    let received = request
        .get("request_received_ms")
        .and_then(Value::as_u64)
        .ok_or_else(|| invalid(line, "request.request_received_ms", "has to be a whole number from 0"))?;
    let replay = request.get("replay");
    let hashes = replay
        .and_then(|r| r.get("input_sequence_hashes"))
        .and_then(Value::as_array);
    let ids = hashes.into_iter().flatten().map(|hash| {
        hash.as_u64()
            .ok_or_else(|| invalid(line, "replay.input_sequence_hashes", "has to hold whole numbers from 0"))
    });
    let ids = ids.collect::<Result<Vec<u64>, TraceError>>()?;
    let session = event
        .get("agent_context")
        .and_then(|c| c.get("session_id"))
        .and_then(Value::as_str);
    let row = Row {
        at: Micros(received.saturating_mul(1_000)),
        input: input.max(1),
        output: output.max(1),
        last: builder.chain(ids),
        session: session.map_or(0, |name| builder.session(name)),
        recorded: 0,
        class: 0,
    };
    builder.check_size(line)?;
    builder.push(row);
    let size = replay.and_then(|r| r.get("trace_block_size")).and_then(Value::as_u64);
    Ok(size.map(|size| size.clamp(1, 4_096) as u32))
}
