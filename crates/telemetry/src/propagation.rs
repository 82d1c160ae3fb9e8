//! Propagates the W3C trace context from incoming to outgoing requests, even if traces aren't exported.

use http::{HeaderMap, HeaderName, HeaderValue};
use opentelemetry::trace::{SpanContext, SpanId, Status, TraceContextExt, TraceFlags, TraceId, TraceState};
use opentelemetry::{Context, KeyValue};
use tracing::Span;
use tracing_opentelemetry::OpenTelemetrySpanExt;

/// Header with the trace context.
pub const TRACEPARENT: HeaderName = HeaderName::from_static("traceparent");
/// The flag that says that the trace id is random, of Trace Context Level 2. Samplers rely on it.
const RANDOM: TraceFlags = TraceFlags::new(2);

/// Identifies a span within a trace, see <https://www.w3.org/TR/trace-context/>.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TraceContext {
    /// Trace id, never 0.
    pub trace_id: u128,
    /// Span id, never 0.
    pub span_id: u64,
    /// Whether the caller records the trace.
    pub sampled: bool,
    /// Whether the caller says that the trace id is random.
    pub is_random: bool,
}

impl TraceContext {
    /// Starts a new trace with random ids.
    #[must_use]
    pub fn generate(sampled: bool) -> Self {
        Self {
            // 0 is invalid and practically never drawn. Replacing 0 is cheaper than drawing from a nonzero range.
            trace_id: rand::random::<u128>().max(1),
            span_id: rand::random::<u64>().max(1),
            sampled,
            is_random: false,
        }
    }

    /// Parses the value of a `traceparent` header. Returns `None` if the value is malformed.
    #[must_use]
    pub fn parse(value: &str) -> Option<Self> {
        let bytes = value.as_bytes();
        let lower_hex = |part: &str| part.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
        if bytes.len() < 55 || !value.is_ascii() {
            return None;
        }
        let (version, trace, span, flags) = (&value[0..2], &value[3..35], &value[36..52], &value[53..55]);
        let dashes = bytes[2] == b'-' && bytes[35] == b'-' && bytes[52] == b'-';
        let tail_ok = bytes.len() == 55 || (version != "00" && bytes[55] == b'-');
        if !dashes || !tail_ok || version == "ff" || ![version, trace, span, flags].into_iter().all(lower_hex) {
            return None;
        }
        let trace_id = u128::from_str_radix(trace, 16).ok().filter(|id| *id != 0)?;
        let span_id = u64::from_str_radix(span, 16).ok().filter(|id| *id != 0)?;
        let flags = u8::from_str_radix(flags, 16).ok()?;
        Some(Self {
            trace_id,
            span_id,
            sampled: flags & 1 == 1,
            is_random: TraceFlags::new(flags) & RANDOM == RANDOM,
        })
    }

    /// The value of the `traceparent` header.
    #[must_use]
    pub fn to_header(self) -> String {
        self.header().into_iter().map(char::from).collect()
    }

    /// The value as bytes. Written by hand, because every request needs one and `format!` takes ten times as long.
    fn header(self) -> [u8; 55] {
        let mut text = *b"00-00000000000000000000000000000000-0000000000000000-00";
        let parts: [(&[u8], usize); 3] = [
            (&self.trace_id.to_be_bytes(), 3),
            (&self.span_id.to_be_bytes(), 36),
            (&[self.flags().to_u8()], 53),
        ];
        for (bytes, at) in parts {
            hex::encode_to_slice(bytes, &mut text[at..at + 2 * bytes.len()])
                .expect("the slice has two digits per byte");
        }
        text
    }

    /// The trace id as 32 hexadecimal digits.
    #[must_use]
    pub fn trace_id_hex(self) -> String {
        format!("{:032x}", self.trace_id)
    }

    /// This context with the flag `is_random` of its `parent`. The SDK clears that flag in a span that it doesn't record.
    #[must_use]
    pub fn below(self, parent: Option<Self>) -> Self {
        let is_random = parent.is_some_and(|parent| parent.is_random);
        Self { is_random, ..self }
    }

    /// The known flags. The standard demands that others are cleared.
    fn flags(self) -> TraceFlags {
        let flags = if self.is_random { RANDOM } else { TraceFlags::default() };
        flags.with_sampled(self.sampled)
    }

    fn to_span_context(self) -> SpanContext {
        SpanContext::new(
            TraceId::from_bytes(self.trace_id.to_be_bytes()),
            SpanId::from_bytes(self.span_id.to_be_bytes()),
            self.flags(),
            true,
            TraceState::default(),
        )
    }
}

/// Reads the caller's trace context. Returns `None` if the header is missing or malformed.
#[must_use]
pub fn extract(headers: &HeaderMap) -> Option<TraceContext> {
    headers.get(TRACEPARENT)?.to_str().ok().and_then(TraceContext::parse)
}

/// Sets the `traceparent` header of an outgoing request.
pub fn inject(headers: &mut HeaderMap, context: TraceContext) {
    if let Ok(value) = HeaderValue::from_bytes(&context.header()) {
        headers.insert(TRACEPARENT, value);
    }
}

/// Makes `span` a child of `parent`. Call this before entering the span. Does nothing if traces aren't exported.
pub fn set_parent(span: &Span, parent: TraceContext) {
    if span.is_disabled() {
        return;
    }
    // Fails if traces aren't exported. `outgoing` then uses the caller's context.
    let _ = span.set_parent(Context::new().with_remote_span_context(parent.to_span_context()));
}

/// Adds a link from `span` to another span.
pub fn add_link(span: &Span, to: TraceContext) {
    span.add_link(to.to_span_context());
}

/// Adds attributes to `span`, and the status of a failed operation if `failed`. One call for all costs less than a field
/// each. Does nothing if the span isn't recorded.
pub fn annotate(span: &Span, failed: bool, attributes: impl FnOnce() -> Vec<KeyValue>) {
    if span.is_disabled() {
        return;
    }
    let context = span.context();
    let span = context.span();
    if !span.is_recording() {
        return;
    }
    span.set_attributes(attributes());
    if failed {
        span.set_status(Status::error(""));
    }
}

/// The context for requests sent within `span`: that of `span` if traces are exported, otherwise `fallback`.
#[must_use]
pub fn outgoing(span: &Span, fallback: TraceContext) -> TraceContext {
    of_span(span).map_or(fallback, |own| own.below(Some(fallback)))
}

/// Like [`outgoing`], for a request whose trace is certain to be exported: a recorded span counts as sampled, so that
/// engines record their part too.
#[must_use]
pub fn outgoing_notable(span: &Span, fallback: TraceContext) -> TraceContext {
    match recorded(span) {
        Some((own, is_recorded)) => TraceContext {
            sampled: own.sampled || is_recorded,
            ..own.below(Some(fallback))
        },
        None => fallback,
    }
}

/// The context of `span`. `None` if traces aren't exported.
#[must_use]
pub fn of_span(span: &Span) -> Option<TraceContext> {
    recorded(span).map(|(context, _)| context)
}

/// The context of `span`, and whether the span is recorded. A span is recorded if sampled, or if the request may turn
/// out to be notable. `None` if traces aren't exported.
#[must_use]
pub fn recorded(span: &Span) -> Option<(TraceContext, bool)> {
    if span.is_disabled() {
        return None;
    }
    let context = span.context();
    let span = context.span();
    let span_context = span.span_context();
    let own = TraceContext {
        trace_id: u128::from_be_bytes(span_context.trace_id().to_bytes()),
        span_id: u64::from_be_bytes(span_context.span_id().to_bytes()),
        sampled: span_context.is_sampled(),
        is_random: span_context.trace_flags() & RANDOM == RANDOM,
    };
    span_context.is_valid().then(|| (own, span.is_recording()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn context_round_trips_through_header() {
        let context = TraceContext::generate(true);
        assert_eq!(TraceContext::parse(&context.to_header()), Some(context));
    }

    #[test]
    fn malformed_headers_are_rejected() {
        for bad in [
            "",
            "00-0-0-0",
            "00-00000000000000000000000000000000-00f067aa0ba902b7-01",
            "00-4bf92f3577b34da6a3ce929d0e0e4736-0000000000000000-01",
            "ff-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01",
            "00-4BF92F3577B34DA6A3CE929D0E0E4736-00f067aa0ba902b7-01",
            "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01-extra",
            "00-4bf92f3577b34da6a3ce929d0e0e473é-00f067aa0ba902b7-01",
        ] {
            assert_eq!(TraceContext::parse(bad), None, "{bad}");
        }
        let future = "01-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-00-what";
        assert!(TraceContext::parse(future).is_some_and(|c| !c.sampled));
    }
}
