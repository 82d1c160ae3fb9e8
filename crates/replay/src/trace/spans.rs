//! Tells model calls from the other spans of a tracing export: a framework's steps, tools and retrievals.
//!
//! The other spans have inputs too, and some repeat the token counts of nested calls.

use serde_json::Value;

use super::fields::members;
use super::names::{plain, plain_letters};

/// Why such a record is left out.
pub(super) const REASON: &str = "that are other spans than model calls";

/// Ends of the names that only tracing gives to a span's kind, in LangSmith, OpenInference and OpenTelemetry.
const KIND_NAMES: [&str; 3] = ["runtype", "spankind", "genaioperationname"];
/// The kinds of these conventions and of Langfuse that generate no text.
const OTHER_KINDS: [&str; 17] = [
    "span",
    "event",
    "agent",
    "tool",
    "chain",
    "retriever",
    "retrieval",
    "reranker",
    "evaluator",
    "guardrail",
    "embedding",
    "embeddings",
    "prompt",
    "parser",
    "executetool",
    "invokeagent",
    "createagent",
];
/// Depth of the kind in `attributes.openinference.span.kind`.
const DEPTH_MAX: u32 = 4;

/// A field that may say what a span is.
#[derive(Clone, Copy)]
pub(super) enum KindField {
    /// Only tracing uses the field's name.
    Certain,
    /// Langfuse's `type`. Other logs use that for the purpose of a request, so a record that names a model is a call.
    Plain,
}

impl KindField {
    /// `has_trace_id` says whether the record belongs to a trace.
    pub(super) fn named(name: &str, has_trace_id: bool) -> Option<Self> {
        match plain(name) {
            name if KIND_NAMES.iter().any(|end| name.ends_with(end)) => Some(Self::Certain),
            name => (name == "type" && has_trace_id).then_some(Self::Plain),
        }
    }

    /// Whether a record with this `kind` is no model call.
    pub(super) fn excludes(self, kind: &str, names_model: bool) -> bool {
        is_other_kind(kind) && (matches!(self, Self::Certain) || !names_model)
    }
}

pub(super) fn is_trace_id(name: &str) -> bool {
    plain(name) == "traceid"
}

fn is_other_kind(kind: &str) -> bool {
    OTHER_KINDS.iter().any(|other| plain_letters(kind).eq(other.chars()))
}

/// Whether a JSON record is another span than a model call.
pub(super) fn is_other(record: &Value, names_model: bool) -> bool {
    let excludes = |(name, value): &(String, &Value)| {
        let has_trace_id = record
            .as_object()
            .is_some_and(|fields| fields.keys().any(|name| is_trace_id(name)));
        let field = KindField::named(name, has_trace_id).zip(value.as_str());
        field.is_some_and(|(field, kind)| field.excludes(kind, names_model))
    };
    // Most records have no such value, and need no member names.
    has_other_kind(record, DEPTH_MAX)
        && members(record)
            .iter()
            .filter(|(name, _)| !is_content(name))
            .any(excludes)
}

/// A span's input and output can quote other spans.
fn is_content(path: &str) -> bool {
    path.split_once('.')
        .is_some_and(|(outer, _)| !["attributes", "openinference", "gen_ai", "span"].contains(&outer))
}

fn has_other_kind(value: &Value, depth: u32) -> bool {
    match value {
        Value::String(text) => is_other_kind(text),
        Value::Object(fields) => depth > 0 && fields.values().any(|value| has_other_kind(value, depth - 1)),
        _ => false,
    }
}
