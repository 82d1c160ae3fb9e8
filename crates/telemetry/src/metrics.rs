//! The metrics registry that all crates of a process share, and common histogram buckets.

use std::sync::Arc;

use parking_lot::Mutex;
pub use prometheus_client;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

/// The release of this program.
pub const RELEASE: &str = env!("CARGO_PKG_VERSION");

/// Upper bounds of latency buckets in seconds, from 100 µs to two minutes.
pub const LATENCY_SECONDS: [f64; 18] = [
    0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 15.0, 45.0, 120.0,
];

/// The metrics registry of the process. Clones share the registry.
#[derive(Clone, Default)]
pub struct SharedRegistry(Arc<Mutex<Registry>>);

impl SharedRegistry {
    /// Creates a registry with the metrics that every process has.
    #[must_use]
    pub fn new() -> Self {
        let registry = Self::default();
        let build = Family::<[(&str, &str); 1], Gauge>::default();
        build.get_or_create(&[("version", RELEASE)]).set(1);
        registry.with(|registry| {
            registry.register(
                "cairn_build_info",
                "Always 1. The label is the process's release",
                build,
            )
        });
        registry.with(crate::log_queue::register_metric);
        registry.with(|registry| crate::exporter::losses::LOSSES.register(registry));
        registry
    }

    /// Calls `register` with exclusive access to the registry.
    pub fn with<T>(&self, register: impl FnOnce(&mut Registry) -> T) -> T {
        register(&mut self.0.lock())
    }

    /// Returns all metrics in the OpenMetrics text format.
    #[must_use]
    pub fn encode(&self) -> String {
        let mut text = String::with_capacity(16 << 10);
        prometheus_client::encoding::text::encode(&mut text, &self.0.lock()).expect("writing to a string can't fail");
        text
    }
}
