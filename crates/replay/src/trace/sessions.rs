//! Reads coding-agent sessions, one JSON object per line.
//!
//! A session lists requests with times relative to the session's start; sub-agents are nested lists. Block ids are
//! local to the session, and are either listed (`hash_ids`) or given as ranges (`hr`: `[[first, count], ...]`).
//!
//! The format lacks two facts, which are filled in here. Session start times: sessions start in a Poisson process with
//! a mean interval of [`START_MEAN_S`]. Content that sessions share: tools and system prompt are taken as equal if the
//! model and both lengths are equal.

use serde_json::Value;

use super::error::{LENGTH_MAX, TraceError, invalid, json, length};
use super::synthetic::SeededRandom;
use super::{Builder, Row};
use cairn_fleet::engine_model::Micros;
use cairn_numbers::mix;

/// Mean seconds between the starts of two sessions, which gives 80 sessions per hour.
pub(super) const START_MEAN_S: f64 = 45.0;
/// Random seed of the start times.
const START_SEED: u64 = 7;
/// Maximum nesting depth of sub-agents.
const NESTING_MAX: u32 = 8;

/// Draws the start time of each session.
pub(super) struct SessionStarts {
    draw: SeededRandom,
    at_s: f64,
    sessions: u64,
}

impl SessionStarts {
    pub(super) fn new() -> Self {
        Self {
            draw: SeededRandom::new(START_SEED),
            at_s: 0.0,
            sessions: 0,
        }
    }
}

/// Properties that all requests of a session or sub-agent share.
struct Scope {
    session: u64,
    name: String,
    model: String,
    /// Number of blocks covered by tools and system prompt, and an id of that content.
    shared: (usize, u64),
    block: u32,
    start_s: f64,
    depth: u32,
}

/// Adds one session; returns the block size.
pub(super) fn session(
    line: usize,
    text: &str,
    starts: &mut SessionStarts,
    builder: &mut Builder,
) -> Result<u32, TraceError> {
    let value: Value = json(line, text)?;
    starts.at_s += starts.draw.exponential(START_MEAN_S);
    starts.sessions += 1;
    let block = first(&value, &["B", "block_size"])
        .and_then(Value::as_u64)
        .unwrap_or(64);
    if !(1..=4_096).contains(&block) {
        return Err(invalid(
            line,
            "block_size",
            format!("is {block}; give 1 to 4096 tokens"),
        ));
    }
    let name = value.get("id").and_then(Value::as_str).unwrap_or_default();
    let mut scope = Scope {
        session: starts.sessions,
        name: if name.is_empty() {
            format!("session {}", starts.sessions)
        } else {
            name.to_owned()
        },
        model: model(&value).unwrap_or_default().to_owned(),
        shared: (0, 0),
        block: block as u32,
        start_s: starts.at_s,
        depth: 0,
    };
    scope.share(&value);
    requests(line, &value, &scope, builder)?;
    Ok(block as u32)
}

fn first<'a>(value: &'a Value, names: &[&str]) -> Option<&'a Value> {
    names.iter().find_map(|name| value.get(name))
}

fn model(value: &Value) -> Option<&str> {
    value["model"].as_str().or(value["models"][0].as_str())
}

impl Scope {
    fn share(&mut self, value: &Value) {
        let length = |names: &[&str]| first(value, names).and_then(Value::as_u64).unwrap_or(0);
        let (tool, system) = (length(&["tool", "tool_tokens"]), length(&["sys", "system_tokens"]));
        let blocks = tool.saturating_add(system).min(LENGTH_MAX) / u64::from(self.block);
        let name = mix(tool) ^ mix(!system);
        self.shared = (blocks as usize, name | 1 << 63);
    }
}

fn requests(line: usize, value: &Value, scope: &Scope, builder: &mut Builder) -> Result<(), TraceError> {
    let list = value.get("requests").and_then(Value::as_array);
    let list = list.ok_or_else(|| invalid(line, "requests", "has to be a list"))?;
    for request in list {
        let at = request
            .get("t")
            .and_then(Value::as_f64)
            .filter(|t| t.is_finite() && *t >= 0.0);
        let at = at.ok_or_else(|| invalid(line, "requests.t", "has to be seconds from 0"))? + scope.start_s;
        if request.get("requests").is_some() {
            if scope.depth >= NESTING_MAX {
                return Err(invalid(
                    line,
                    "requests",
                    format!("is nested deeper than {NESTING_MAX}"),
                ));
            }
            let agent = first(request, &["sub", "agent_id"])
                .and_then(Value::as_str)
                .unwrap_or("agent");
            let mut inner = Scope {
                name: format!("{}/{agent}", scope.name),
                model: model(request).unwrap_or(&scope.model).to_owned(),
                start_s: at,
                depth: scope.depth + 1,
                ..*scope
            };
            inner.share(request);
            requests(line, request, &inner, builder)?;
            continue;
        }
        if !builder.begin(request["model"].as_str().unwrap_or(&scope.model), "") {
            continue;
        }
        let input = length(line, "requests.in", request.get("in"))?;
        let output = length(line, "requests.out", request.get("out"))?;
        let ids = ids(line, request, input / scope.block)?;
        let (shared, name) = scope.shared;
        let last = builder.chain(ids.into_iter().enumerate().map(|(at, id)| {
            if at < shared {
                mix(name ^ at as u64)
            } else {
                mix(mix(scope.session) ^ id)
            }
        }));
        builder.check_size(line)?;
        let session = builder.session(&scope.name);
        builder.push(Row {
            at: Micros::from_seconds(at),
            input: input.max(1),
            output: output.max(1),
            last,
            session,
            recorded: 0,
            class: 0,
        });
    }
    Ok(())
}

/// The first `most` block ids of a request.
fn ids(line: usize, request: &Value, most: u32) -> Result<Vec<u64>, TraceError> {
    let wrong = |field| invalid(line, field, "has to hold whole numbers from 0");
    let mut ids = Vec::new();
    match (request.get("hash_ids"), request.get("hr")) {
        (Some(list), _) => {
            let list = list.as_array().ok_or_else(|| wrong("requests.hash_ids"))?;
            for id in list.iter().take(most as usize) {
                ids.push(id.as_u64().ok_or_else(|| wrong("requests.hash_ids"))?);
            }
        }
        (None, Some(ranges)) => {
            for range in ranges.as_array().ok_or_else(|| wrong("requests.hr"))? {
                let at = |i| range.get(i).and_then(Value::as_u64).ok_or_else(|| wrong("requests.hr"));
                let (first, count) = (at(0)?, at(1)?);
                let left = most as usize - ids.len();
                ids.extend((0..count).take(left).map(|i| first.wrapping_add(i)));
            }
        }
        (None, None) => {}
    }
    Ok(ids)
}
