//! Counts the spans that don't reach the collector. The SDK only logs them.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::trace::{SpanData, SpanExporter};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;

/// Maximum number of spans that wait for export, for example while the collector is unreachable.
pub(crate) const SPAN_QUEUE_MAX: usize = 8_192;

/// The losses of this process.
pub(crate) static LOSSES: LazyLock<Arc<Losses>> = LazyLock::new(Arc::default);

/// The spans that wait for export, and those that were lost.
#[derive(Debug, Default)]
pub(crate) struct Losses {
    queued: AtomicUsize,
    by_reason: Family<[(&'static str, &'static str); 1], Counter>,
}

impl Losses {
    /// Adds the metric to a registry. Only a process that exports spans has series.
    pub(crate) fn register(&self, registry: &mut Registry) {
        let help = "Spans that didn't reach the collector, by reason: queue_full, export_failed";
        registry.register("cairn_lost_spans", help, self.by_reason.clone());
    }

    /// Takes a place in the queue for a span. Without a free place, counts the span as lost and returns `false`.
    pub(crate) fn admit(&self) -> bool {
        let has_place = self.queued.fetch_add(1, Ordering::Relaxed) < SPAN_QUEUE_MAX;
        if !has_place {
            self.queued.fetch_sub(1, Ordering::Relaxed);
            self.count("queue_full", 1);
        }
        has_place
    }

    fn count(&self, reason: &'static str, spans: usize) {
        self.by_reason.get_or_create(&[("reason", reason)]).inc_by(spans as u64);
    }
}

/// Frees the places of the spans that it exports, and counts the spans of failed exports.
#[derive(Debug)]
pub(crate) struct CountingExporter<E> {
    next: E,
    losses: Arc<Losses>,
}

impl<E> CountingExporter<E> {
    pub(super) fn new(next: E, losses: &Arc<Losses>) -> Self {
        // A series that begins at 0 shows its first increase.
        losses.count("queue_full", 0);
        losses.count("export_failed", 0);
        Self {
            next,
            losses: Arc::clone(losses),
        }
    }
}

impl<E: SpanExporter> SpanExporter for CountingExporter<E> {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let spans = batch.len();
        self.losses.queued.fetch_sub(spans, Ordering::Relaxed);
        let exported = self.next.export(batch).await;
        exported.inspect_err(|_| self.losses.count("export_failed", spans))
    }

    fn shutdown_with_timeout(&self, timeout: Duration) -> OTelSdkResult {
        self.next.shutdown_with_timeout(timeout)
    }

    fn force_flush(&self) -> OTelSdkResult {
        self.next.force_flush()
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.next.set_resource(resource);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spans_beyond_the_queue_are_counted() {
        let losses = Losses::default();
        let registry = crate::SharedRegistry::default();
        registry.with(|registry| losses.register(registry));
        let admitted = (0..SPAN_QUEUE_MAX + 3).filter(|_| losses.admit()).count();
        assert_eq!(admitted, SPAN_QUEUE_MAX);
        assert!(
            registry
                .encode()
                .contains("cairn_lost_spans_total{reason=\"queue_full\"} 3\n")
        );
    }
}
