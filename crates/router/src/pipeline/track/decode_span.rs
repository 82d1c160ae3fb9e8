//! The span of a disaggregated request's decode half, which lasts until the end of the engine's response.
//!
//! Routers don't see the transfer of the KV blocks, so no span claims it.

use std::time::Instant;

use cairn_telemetry::{KeyValue, propagation};

use crate::fleet::pool::Worker;

/// The span `decode`. A drop ends the span.
pub(crate) struct DecodeSpan {
    pub span: tracing::Span,
    started: Instant,
}

impl DecodeSpan {
    /// Call right before the request is sent to `worker`.
    pub(crate) fn begin(worker: &Worker) -> Box<Self> {
        Box::new(Self {
            span: tracing::info_span!("decode", otel.kind = "client", worker = worker.name()),
            started: Instant::now(),
        })
    }

    /// The first token of a stream came `at` this time.
    pub(crate) fn first_token(&self, at: Instant) {
        let seconds = at.saturating_duration_since(self.started).as_secs_f64();
        propagation::annotate(&self.span, false, || {
            vec![KeyValue::new("gen_ai.response.time_to_first_chunk", seconds)]
        });
    }
}

impl Drop for DecodeSpan {
    fn drop(&mut self) {
        // A span's end time is the time of the last entry.
        let _entered = self.span.enter();
    }
}
