//! Finds the settings of tenants, pools and the queue that won't have the stated effect.

use cairn_routing::PolicyConfig;
use cairn_telemetry::ConfigWarning;

use super::{Config, TenantConfig, routing_policy};

/// Even an idle engine needs about this time for an ordinary prompt.
const DEADLINE_MS_MIN: u64 = 100;

impl Config {
    /// Gives pools with wrong options a policy that works, and returns the warnings about the pools and the queue.
    pub(crate) fn correct_sections(&mut self) -> Vec<ConfigWarning> {
        let mut found = Vec::new();
        for (i, pool) in self.pool.iter_mut().enumerate() {
            if pool.options.is_empty() || PolicyConfig::by_name(&pool.policy).is_err() {
                continue;
            }
            let Some(problem) = pool.options_problem(&self.policy) else {
                continue;
            };
            found.push(ConfigWarning::new(format!("pool[{i}].options"), problem, "correct or remove them").costly());
            if !pool.policy.is_empty() && pool.with_options(&pool.policy).is_err() {
                pool.policy = "kv".into();
                pool.options.clear();
            }
        }
        found.extend(of_queue(self));
        found
    }

    /// The warnings about tenants whose class doesn't exist.
    pub(crate) fn class_warnings(&self, tenants: &[TenantConfig]) -> Vec<ConfigWarning> {
        // A gateway's objectives are classes too.
        if !self.picker.inference_pools.is_empty() {
            return Vec::new();
        }
        let is_unknown = |class: &String| !class.is_empty() && !self.queue.classes.contains_key(class);
        let problem = "queue.classes lacks this class, so the tenant has priority 0";
        let remedy = "correct the name, or add the class";
        let wrong = tenants
            .iter()
            .enumerate()
            .filter(|(_, tenant)| is_unknown(&tenant.class));
        wrong
            .map(|(i, _)| ConfigWarning::new(format!("tenant[{i}].class"), problem, remedy).costly())
            .collect()
    }
}

/// Warnings about queue settings that won't have the stated effect.
fn of_queue(config: &Config) -> impl Iterator<Item = ConfigWarning> {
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
    let is_too_short = (1..DEADLINE_MS_MIN).contains(&queue.deadline_ms) && queue.enabled && has_kv;
    let too_short = is_too_short.then(|| {
        let problem = "is so short that only the shortest prompts won't get status 429";
        let remedy = "give the time in milliseconds, such as 30000 for 30 s";
        // Not `costly`, which fails an apply: such a deadline can suit embeddings.
        ConfigWarning::new("queue.deadline_ms", problem, remedy)
    });
    found.chain(too_short).chain(missing_classes(config))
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
