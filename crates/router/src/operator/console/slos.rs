//! The SLOs in force.

use cairn_routing::{Micros, Targets};

use crate::config::QueueConfig;
use crate::fleet::Fleet;

/// One text for the general SLOs, and one for each pool and class that has others. Empty if there is no SLO.
pub(super) fn in_force(queue: &QueueConfig, fleet: &Fleet) -> Vec<String> {
    let general = queue.targets();
    let mut all = vec![(String::new(), times(general, None))];
    for pool in fleet.settings.keys() {
        let own = fleet.targets_of(pool);
        if (own.first_token, own.output_token) != (general.first_token, general.output_token) {
            all.push((format!("pool {pool}: "), times(own, None)));
        }
    }
    for (class, own) in &queue.class_targets {
        let is_set = [own.target_ttft_ms, own.target_tpot_ms].map(|ms| ms.is_some());
        if is_set.contains(&true) {
            all.push((format!("class {class}: "), times(own.over(general), Some(is_set))));
        }
    }

    if all.iter().all(|(_, times)| times.is_none()) {
        return Vec::new();
    }
    let text = |(scope, times): (String, Option<String>)| match times {
        Some(times) => Some(scope + &times),
        None => (!scope.is_empty()).then(|| scope + "none"),
    };
    all.into_iter().filter_map(text).collect()
}

/// `is_set` says which SLOs a class has set. It takes the others from each request's pool.
fn times(targets: Targets, is_set: Option<[bool; 2]>) -> Option<String> {
    let slos = [("TTFT", targets.first_token), ("TPOT", targets.output_token)];
    let text = |((name, slo), is_set): ((&str, Option<Micros>), bool)| match slo {
        _ if !is_set => Some(format!("the pool's {name}")),
        Some(slo) if slo.ms() >= 1e3 => Some(format!("{name} {} s", slo.ms() / 1e3)),
        Some(slo) => Some(format!("{name} {} ms", slo.ms())),
        None => None,
    };
    let texts = Vec::from_iter(slos.into_iter().zip(is_set.unwrap_or([true; 2])).filter_map(text));
    (!texts.is_empty()).then(|| texts.join(", "))
}
