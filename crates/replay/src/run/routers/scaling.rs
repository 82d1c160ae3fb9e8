//! What the routers tell an autoscaler, and an engine that is drained.

use cairn_index::Role;

use super::{POOL, Routers, time, worker};
use crate::engine_model::Micros;

/// The routers' gauges of needed engines. Each is the highest value of any router, as in the query of docs/autoscaling.md.
#[derive(Default)]
pub(in crate::run) struct Signal {
    whole: f64,
    by_role: [f64; 2],
    pub(in crate::run) is_unreachable: bool,
}

impl Signal {
    pub(in crate::run) fn of(&self, role: Role) -> f64 {
        match role {
            Role::Prefill => self.by_role[0],
            Role::Decode => self.by_role[1],
            Role::Both | Role::Store => self.whole,
        }
    }
}

impl Routers {
    pub(in crate::run) fn signal(&mut self, now: Micros) -> Signal {
        let mut signal = Signal::default();
        for router in &mut self.routers {
            let demand = router.demand(time(now), POOL);
            signal.whole = signal
                .whole
                .max(demand.workers_for_compute.max(demand.workers_for_working_set));
            for (highest, workers) in signal
                .by_role
                .iter_mut()
                .zip(demand.workers_by_role.unwrap_or_default())
            {
                *highest = highest.max(workers);
            }
            signal.is_unreachable |= demand
                .for_targets
                .is_some_and(|sizing| sizing.least_first_token.or(sizing.least_output_token).is_some());
        }
        signal
    }

    /// What the conversations of all routers would lose without an engine.
    pub(in crate::run) fn cache_in_use(&self, now: Micros, engine: usize) -> u64 {
        self.routers[0].cache_in_use(time(now), worker(engine))
    }

    /// Whether all routers agree that a drained engine may stop.
    pub(in crate::run) fn may_stop(&mut self, now: Micros, engine: usize) -> bool {
        let mut routers = self.routers.iter_mut();
        routers.all(|router| router.load(time(now), worker(engine)).own.requests == 0)
    }

    /// Removes an engine that has stopped.
    pub(in crate::run) fn remove_worker(&mut self, now: Micros, engine: usize) {
        self.decode_workers.retain(|other| *other != worker(engine));
        for router in &mut self.routers {
            router.remove_worker(time(now), worker(engine));
        }
    }
}
