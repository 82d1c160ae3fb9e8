//! Decides at the end of a request whether its trace is exported.
//!
//! Requests that aren't sampled at the start are recorded all the same. The spans wait here until the request's root
//! span ends. The trace is exported if the root span has the attribute [`NOTABLE`], and dropped otherwise.

use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

use opentelemetry::trace::{Link, SpanContext, SpanId, SpanKind, TraceContextExt, TraceId};
use opentelemetry::{Context, KeyValue};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::trace::{
    Sampler, SamplingDecision, SamplingResult, ShouldSample, Span, SpanData, SpanProcessor,
};
use parking_lot::Mutex;

use crate::exporter::losses::LOSSES;

/// Attribute of a root span whose trace is always exported. The value says why.
pub const NOTABLE: &str = "cairn.notable";

/// Maximum number of attributes in waiting spans, including event attributes: 50 MB at 100 bytes each.
const WAITING_ATTRIBUTES_MAX: usize = 500_000;
/// Maximum time that spans wait for the end of the request.
const WAITING_TIME_MAX: Duration = Duration::from_secs(900);

/// Records traces that `head` doesn't sample, if the root is the server span of a request.
#[derive(Clone, Debug)]
pub(crate) struct TailSampler {
    /// The head sampler, which decides when a trace starts.
    pub head: Sampler,
}

impl ShouldSample for TailSampler {
    fn should_sample(
        &self,
        parent_context: Option<&Context>,
        trace_id: TraceId,
        name: &str,
        span_kind: &SpanKind,
        attributes: &[KeyValue],
        links: &[Link],
    ) -> SamplingResult {
        let head = &self.head;
        let mut result = head.should_sample(parent_context, trace_id, name, span_kind, attributes, links);
        if result.decision != SamplingDecision::Drop {
            return result;
        }
        let parent = parent_context.map(|context| context.span());
        let parent = parent.as_ref().filter(|parent| parent.span_context().is_valid());
        let records = match (parent, head) {
            (Some(parent), _) if !parent.span_context().is_remote() => parent.is_recording(),
            // The caller decided not to record the trace.
            (Some(_), Sampler::ParentBased(_)) => false,
            (Some(_) | None, _) => *span_kind == SpanKind::Server,
        };
        if records {
            result.decision = SamplingDecision::RecordOnly;
        }
        result
    }
}

/// Passes sampled spans on to `next`, and others once the request turns out to be notable.
#[derive(Debug)]
pub(crate) struct TailProcessor<P> {
    next: P,
    waiting: Mutex<Waiting>,
}

impl<P: SpanProcessor> TailProcessor<P> {
    pub(crate) fn new(next: P) -> Self {
        Self {
            next,
            waiting: Mutex::default(),
        }
    }

    fn export(&self, span: SpanData) {
        if LOSSES.admit() {
            self.next.on_end(span);
        }
    }
}

impl<P: SpanProcessor> SpanProcessor for TailProcessor<P> {
    fn on_start(&self, span: &mut Span, context: &Context) {
        self.next.on_start(span, context);
    }

    fn on_end(&self, mut span: SpanData) {
        for event in &mut span.events.events {
            // `tracing` adds `level` and `target` to every event. Targets name modules of the source code.
            event
                .attributes
                .retain(|attribute| !matches!(attribute.key.as_str(), "level" | "target"));
        }
        if span.span_context.is_sampled() {
            self.export(span);
            return;
        }
        let is_root = span.parent_span_is_remote || span.parent_span_id == SpanId::INVALID;
        if !is_root {
            self.waiting.lock().add(span, Instant::now());
            return;
        }
        let children = self.waiting.lock().take(&span);
        if span
            .attributes
            .iter()
            .any(|attribute| attribute.key.as_str() == NOTABLE)
        {
            for mut span in children.into_iter().chain([span]) {
                span.span_context = sampled(&span.span_context);
                self.export(span);
            }
        }
    }

    fn force_flush(&self) -> OTelSdkResult {
        self.next.force_flush()
    }

    fn shutdown_with_timeout(&self, timeout: Duration) -> OTelSdkResult {
        self.next.shutdown_with_timeout(timeout)
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.next.set_resource(resource);
    }
}

fn sampled(context: &SpanContext) -> SpanContext {
    SpanContext::new(
        context.trace_id(),
        context.span_id(),
        context.trace_flags().with_sampled(true),
        context.is_remote(),
        context.trace_state().clone(),
    )
}

/// The ended spans of unfinished requests.
#[derive(Debug, Default)]
struct Waiting {
    traces: HashMap<TraceId, Vec<SpanData>>,
    /// The traces by the end of the first span. Some may not wait any more.
    order: VecDeque<(Instant, TraceId)>,
    attributes: usize,
}

/// What a span adds to [`WAITING_ATTRIBUTES_MAX`].
fn size(span: &SpanData) -> usize {
    let events = span.events.iter().map(|event| event.attributes.len() + 1);
    span.attributes.len() + events.sum::<usize>() + 4
}

impl Waiting {
    fn add(&mut self, span: SpanData, now: Instant) {
        self.attributes += size(&span);
        let trace = span.span_context.trace_id();
        let spans = self.traces.entry(trace).or_default();
        if spans.is_empty() {
            self.order.push_back((now, trace));
        }
        spans.push(span);
        while let Some((since, oldest)) = self.order.front().copied()
            && (self.attributes > WAITING_ATTRIBUTES_MAX
                || now.saturating_duration_since(since) > WAITING_TIME_MAX
                || !self.traces.contains_key(&oldest))
        {
            self.order.pop_front();
            let dropped = self.traces.remove(&oldest).unwrap_or_default();
            self.attributes -= dropped.iter().map(size).sum::<usize>();
        }
        // A long request at the front would keep all later finished requests in the list.
        if self.order.len() > 2 * self.traces.len() + 1_024 {
            self.order.retain(|(_, trace)| self.traces.contains_key(trace));
        }
    }

    /// Removes the spans below `root`. Several requests can belong to one trace.
    fn take(&mut self, root: &SpanData) -> Vec<SpanData> {
        let trace = root.span_context.trace_id();
        let Some(mut others) = self.traces.remove(&trace) else {
            return Vec::new();
        };
        let mut below = Vec::with_capacity(others.len());
        let mut parents = vec![root.span_context.span_id()];
        while let Some(parent) = parents.pop() {
            for span in others.extract_if(.., |span| span.parent_span_id == parent) {
                parents.push(span.span_context.span_id());
                below.push(span);
            }
        }
        self.attributes -= below.iter().map(size).sum::<usize>();
        if !others.is_empty() {
            self.traces.insert(trace, others);
        }
        below
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use opentelemetry::trace::{Span as _, TraceFlags, TraceState, Tracer, TracerProvider};
    use opentelemetry_sdk::trace::SdkTracerProvider;

    use super::*;

    #[derive(Clone, Debug, Default)]
    struct Exported(Arc<Mutex<Vec<SpanData>>>);

    impl SpanProcessor for Exported {
        fn on_start(&self, _: &mut Span, _: &Context) {}

        fn on_end(&self, span: SpanData) {
            self.0.lock().push(span);
        }

        fn force_flush(&self) -> OTelSdkResult {
            Ok(())
        }

        fn shutdown_with_timeout(&self, _: Duration) -> OTelSdkResult {
            Ok(())
        }
    }

    /// A provider whose head sampler samples nothing.
    fn provider() -> (SdkTracerProvider, Exported) {
        let exported = Exported::default();
        let head = Sampler::ParentBased(Box::new(Sampler::TraceIdRatioBased(0.0)));
        let provider = SdkTracerProvider::builder()
            .with_sampler(TailSampler { head })
            .with_span_processor(TailProcessor::new(exported.clone()))
            .build();
        (provider, exported)
    }

    /// A request with two nested spans below the root.
    fn request(provider: &SdkTracerProvider, kind: SpanKind, caller: &Context, notable: bool) {
        let tracer = provider.tracer("test");
        let root = tracer
            .span_builder("root")
            .with_kind(kind)
            .start_with_context(&tracer, caller);
        let root = Context::new().with_span(root);
        let child = Context::new().with_span(tracer.start_with_context("child", &root));
        tracer.start_with_context("grandchild", &child).end();
        child.span().end();
        if notable {
            root.span().set_attribute(KeyValue::new(NOTABLE, "slow"));
        }
        root.span().end();
    }

    #[test]
    fn only_notable_requests_are_exported() {
        let (provider, exported) = provider();
        request(&provider, SpanKind::Server, &Context::new(), false);
        request(&provider, SpanKind::Internal, &Context::new(), true);
        assert_eq!(exported.0.lock().len(), 0);
        request(&provider, SpanKind::Server, &Context::new(), true);
        let spans = std::mem::take(&mut *exported.0.lock());
        let mut names: Vec<&str> = spans.iter().map(|span| &*span.name).collect();
        names.sort_unstable();
        assert_eq!(names, ["child", "grandchild", "root"]);
        assert!(spans.iter().all(|span| span.span_context.is_sampled()));
    }

    #[test]
    fn callers_decision_is_kept() {
        let (provider, exported) = provider();
        for (flags, expected) in [(TraceFlags::default(), 0), (TraceFlags::SAMPLED, 3)] {
            let caller = SpanContext::new(
                TraceId::from_bytes([7; 16]),
                SpanId::from_bytes([7; 8]),
                flags,
                true,
                TraceState::default(),
            );
            let caller = Context::new().with_remote_span_context(caller);
            request(&provider, SpanKind::Server, &caller, true);
            assert_eq!(exported.0.lock().len(), expected);
        }
    }

    #[test]
    fn waiting_spans_have_a_limit() {
        let (provider, exported) = provider();
        request(&provider, SpanKind::Server, &Context::new(), true);
        let span = exported.0.lock()[0].clone();
        let mut waiting = Waiting::default();
        let (start, per_span) = (Instant::now(), size(&span));
        for i in 0..200_000_u128 {
            let mut span = span.clone();
            let trace = TraceId::from_bytes((i / 2 + 1).to_be_bytes());
            span.span_context = SpanContext::new(
                trace,
                SpanId::from_bytes([1; 8]),
                TraceFlags::default(),
                false,
                TraceState::default(),
            );
            waiting.add(span, start);
            assert!(waiting.attributes <= WAITING_ATTRIBUTES_MAX);
        }
        assert!(waiting.traces.len() * 2 * per_span > WAITING_ATTRIBUTES_MAX / 2);
        assert!(waiting.order.len() <= 2 * waiting.traces.len() + 1_024);
        waiting.add(span, start + 2 * WAITING_TIME_MAX);
        assert_eq!(waiting.traces.len(), 1);
    }
}
