//! The settings that give routers the priority classes of a replay.

use cairn_replay::trace::{Trace, TraceClass};
use serde_json::json;

/// The values of `service_tier` in OpenAI's API that differ from the default.
const SERVICE_TIERS: [&str; 3] = ["flex", "priority", "scale"];
const NO_SLO: &str = "{ target_ttft_ms = 0, target_tpot_ms = 0 }";

/// Lines for the routers' section `[queue]`; none if all requests have the same priority.
pub fn queue_settings(trace: &Trace) -> Vec<String> {
    let priorities = || trace.rows.iter().map(|row| trace.class(row).priority);
    if priorities().min() == priorities().max() {
        return Vec::new();
    }
    let classes = || trace.classes.iter().filter(|class| class.priority != 0);
    let background = || classes().filter(|class| class.is_background);
    // A recording has only the numbers of classes, and its routers have the names.
    if trace.rows.iter().any(|row| trace.recorded(row).is_some()) {
        let advice = format!("# Keep your classes. Each batch class needs class_targets.NAME = {NO_SLO}");
        return Vec::from_iter(background().next().and(Some(advice)));
    }
    // A JSON string is a valid TOML key.
    let name = |class: &TraceClass| json!(class.name);
    let numbers = classes().map(|class| format!("classes.{} = {}", name(class), class.priority));
    let slos = background().map(|class| format!("class_targets.{} = {NO_SLO}", name(class)));
    let tiers = classes().filter(|class| SERVICE_TIERS.contains(&class.name.as_str()));
    let tiers = tiers.map(|class| format!("service_tiers.{0} = {0}", name(class)));
    let advice = "# Requests name their class in x-cairn-class. A class above 0 needs a tenant: docs/queue.md#tenants-and-classes";
    numbers.chain(slos).chain(tiers).chain([advice.to_owned()]).collect()
}
