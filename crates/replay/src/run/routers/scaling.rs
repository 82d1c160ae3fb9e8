//! What the routers tell an autoscaler, and an engine that is drained.

use cairn_index::Role;
use cairn_routing::Ending;

use super::{POOL, Routers, time, worker};
use cairn_fleet::engine_model::Micros;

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

    /// Whether all routers agree that a drained engine may stop. Its conversations have `time_left` to move.
    pub(in crate::run) fn may_stop(&mut self, now: Micros, engine: usize, time_left: Micros) -> bool {
        let routers = self.routers.iter_mut();
        let progress = routers.map(|router| router.drain_progress(time(now), worker(engine), time(time_left)));
        // Each router has to be asked, or it ends the hand-over.
        progress.filter(|progress| !progress.may_stop()).count() == 0
    }

    /// Records the end of a copy. Its failure blames no engine.
    pub(in crate::run) fn finish_copy(&mut self, now: Micros, id: usize, is_done: bool) {
        if let Some((router, ticket)) = self.tickets.remove(&(id as u64)) {
            let ending = match is_done {
                true => Ending::Done { cached_tokens: None },
                false => Ending::Refused,
            };
            self.has_news = true;
            self.routers[router].finish(time(now), ticket, ending, None);
        }
    }

    /// Removes an engine that has stopped.
    pub(in crate::run) fn remove_worker(&mut self, now: Micros, engine: usize) {
        self.decode_workers.retain(|other| *other != worker(engine));
        for router in &mut self.routers {
            router.remove_worker(time(now), worker(engine));
        }
    }
}
