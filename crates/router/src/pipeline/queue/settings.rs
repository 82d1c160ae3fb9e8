//! Converts the queue's settings for the routing core.

use cairn_routing::{Micros, QueueLimits};

use crate::config::{Config, QueueConfig};

pub(crate) fn limits(config: &Config, queue: &QueueConfig) -> QueueLimits {
    QueueLimits {
        requests: queue.max_requests,
        // The rest stays free for reading bodies.
        bytes: (config.body_memory_bytes / 2).min(config.body_memory_bytes.saturating_sub(config.max_body_bytes))
            as u64,
        refuses: queue.refuse_when_full,
        targets: queue.targets(),
    }
}

/// The classes that may have a TTFT SLO, including the default class; see [`cairn_routing::Setting::Classes`].
pub(crate) fn classes(queue: &QueueConfig) -> Vec<(i32, Option<Micros>)> {
    let with_slo = |(name, class): (&String, &i32)| {
        let own_ms = queue.class_targets.get(name).and_then(|targets| targets.target_ttft_ms);
        (own_ms != Some(0)).then(|| (*class, own_ms.map(Micros::from_ms)))
    };
    queue.classes.iter().filter_map(with_slo).chain([(0, None)]).collect()
}

/// Whether the configuration has priority classes and a TTFT SLO, for which lower classes leave headroom.
pub(crate) fn needs_headroom(queue: &QueueConfig, pool_has_slo: impl FnOnce() -> bool) -> bool {
    let class_has_slo = || queue.class_targets.values().any(|own| own.target_ttft_ms > Some(0));
    queue.enabled && !queue.classes.is_empty() && (class_has_slo() || pool_has_slo())
}
