//! The finding about long waits in the queue. Waits that the configuration intends are only a note.

use std::time::Duration;

use cairn_checks::Check;
use cairn_checks::thresholds::NOTABLE_WAIT;
use cairn_routing::Targets;

use super::list::{Findings, NOTE, WARNING};
use crate::config::QueueConfig;
use crate::fleet::Fleet;
use crate::fleet::pool::Pool;
use crate::operator::{Operator, demand};
use crate::pipeline::track::targets::is_batch_class;
use crate::pipeline::waiting_room::register::Tallies;

/// The waiting requests of all pools, which are read when the first pool has a long wait.
#[derive(Default)]
pub(super) struct Waits(Option<Tallies>);

impl Waits {
    pub(super) fn check(&mut self, operator: &Operator, fleet: &Fleet, pool: &Pool, findings: &mut Findings) {
        let demand = demand::of(operator, &pool.name);
        let longest = Duration::from_micros(demand.longest_wait.0);
        if longest < NOTABLE_WAIT {
            return;
        }
        let problem = format!(
            "{} requests wait for busy engines and {} for room in the caches, for up to {} s",
            demand.waiting_for_engines,
            demand.waiting_for_working_set,
            longest.as_secs()
        );
        let tallies = self
            .0
            .get_or_insert_with(|| operator.waiting_room.register.tallies(&operator.routing));
        let targets = fleet.targets_of(&pool.name);
        // The demand's waits include the time before the queue, so these may be shorter.
        let notable = || {
            let of_pool = tallies.iter().filter(|((group, _), _)| group.pool == pool.name);
            of_pool.filter(|(_, tally)| tally.longest >= NOTABLE_WAIT)
        };
        if notable().next().is_none() {
            return;
        }
        let queue = &operator.cluster.live.queue();
        if notable().all(|((group, _), tally)| tally.longest < allowed_wait(queue, targets, group.class)) {
            let change = "nothing: these requests can still meet their TTFT SLO, or are batch work, which waits for spare engines";
            findings.add(NOTE, Check::Queue, problem, change);
            return;
        }
        let change = demand::engines_to_add(&demand, pool).unwrap_or_else(|| {
            let engines = demand.engines;
            format!("nothing if this is a burst: the pool's {engines} engines are enough for its demand")
        });
        findings.add(WARNING, Check::Queue, problem, &change);
    }
}

/// The wait from which a class is overdue. If several names have its number, the strictest one decides.
fn allowed_wait(queue: &QueueConfig, of_pool: Targets, class: i32) -> Duration {
    let of_name = |name: Option<&str>| {
        let own = name.and_then(|name| queue.class_targets.get(name).copied());
        match own.unwrap_or_default().over(of_pool).first_token {
            Some(slo) => Duration::from_micros(slo.0).max(NOTABLE_WAIT),
            None if is_batch_class(queue, class, name) => Duration::MAX,
            None => NOTABLE_WAIT,
        }
    };
    let named = queue.classes.iter().filter(|(_, number)| **number == class);
    // Requests without a class have the number 0 too.
    let names = named
        .map(|(name, _)| Some(name.as_str()))
        .chain((class == 0).then_some(None));
    names.map(of_name).min().unwrap_or_else(|| of_name(None))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn class_may_wait_for_its_slo_and_batch_without_limit() {
        let classes = "classes = { voice = 10, reports = 1, nightly = -5, batch = -10, plain = 0 }\n\
            class_targets.voice.target_ttft_ms = 200\nclass_targets.reports.target_ttft_ms = 0\n\
            class_targets.nightly.target_ttft_ms = 60000\nclass_targets.plain.target_ttft_ms = 0";
        for (general_ms, class, seconds) in [
            (0, 10, 5),
            (0, 0, 5),
            (0, 1, u64::MAX),
            (0, -5, 60),
            (0, -10, u64::MAX),
            (0, -99, u64::MAX),
            (10_000, 10, 5),
            (10_000, 0, 10),
            (10_000, 1, u64::MAX),
            (10_000, -10, 10),
        ] {
            let queue: QueueConfig = toml::from_str(&format!("target_ttft_ms = {general_ms}\n{classes}")).unwrap();
            let allowed = allowed_wait(&queue, queue.targets(), class);
            assert_eq!(allowed.as_secs(), seconds, "{general_ms} {class}");
        }
    }
}
