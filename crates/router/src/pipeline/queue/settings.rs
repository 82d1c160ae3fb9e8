//! Checks the queue's settings against the rest of the configuration.

use cairn_routing::{Micros, QueueLimits};
use cairn_telemetry::ConfigWarning;

use crate::config::{Config, QueueConfig, routing_policy};

pub(crate) fn limits(config: &Config) -> QueueLimits {
    QueueLimits {
        requests: config.queue.max_requests,
        // The rest stays free for reading bodies.
        bytes: (config.body_memory_bytes / 2).min(config.body_memory_bytes.saturating_sub(config.max_body_bytes))
            as u64,
        refuses: config.queue.refuse_when_full,
        targets: config.queue.targets(),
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

/// Warnings about queue settings that won't have the stated effect.
pub(crate) fn warnings(config: &Config) -> impl Iterator<Item = ConfigWarning> {
    let queue = &config.queue;
    let is_kv = |policy: &str| routing_policy(policy) == "kv";
    let has_kv = is_kv(&config.policy) || config.pool.iter().any(|pool| is_kv(&pool.policy));
    let without_queue = |is_set: bool| is_set && !(queue.enabled && has_kv);
    let no_queue = (
        "has no effect, because no pool has a queue",
        "enable the queue, with the policy kv",
    );
    let no_classes = queue.classes.is_empty() && config.picker.listen.is_empty();
    let checks = [
        (without_queue(queue.deadline_ms > 0), "queue.deadline_ms", no_queue),
        // Targets also size the pools of other policies.
        (
            queue.target_ttft_ms > 0 && !queue.enabled,
            "queue.target_ttft_ms",
            no_queue,
        ),
        (
            queue.target_tpot_ms > 0 && !queue.enabled,
            "queue.target_tpot_ms",
            no_queue,
        ),
        (
            without_queue(queue.refuse_when_full),
            "queue.refuse_when_full",
            no_queue,
        ),
        (
            queue.classes.keys().any(|name| name.trim().is_empty()),
            "queue.classes",
            (
                "has a class with an empty name",
                "write the name that requests send in x-cairn-class",
            ),
        ),
        (
            queue.engine_priorities && no_classes,
            "queue.engine_priorities",
            ("has no effect without classes", "set queue.classes"),
        ),
    ];
    let found = checks.into_iter().filter(|check| check.0);
    let found = found.map(|(_, field, (problem, remedy))| ConfigWarning::new(field, problem, remedy));
    found.chain(missing_classes(config))
}

/// A batch job whose class is missing competes with chat, or gets the SLOs of the chat.
fn missing_classes(config: &Config) -> impl Iterator<Item = ConfigWarning> {
    let queue = &config.queue;
    // A gateway's objectives are classes too, and appear later.
    let is_missing = |name: &&String| config.picker.listen.is_empty() && !queue.classes.contains_key(*name);
    let settings = [
        (
            "queue.class_targets",
            Vec::from_iter(queue.class_targets.keys().filter(is_missing)),
        ),
        (
            "queue.service_tiers",
            Vec::from_iter(queue.service_tiers.values().filter(is_missing)),
        ),
    ];
    let wrong = settings.into_iter().filter(|(_, names)| !names.is_empty());
    wrong.map(|(setting, names)| {
        let problem = format!("names a class that doesn't exist: {names:?}");
        ConfigWarning::new(setting, problem, "correct the name, or add it to queue.classes").costly()
    })
}
