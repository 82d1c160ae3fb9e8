//! Independent ranks behind one address, as with vLLM's internal load balancing. Routers see one worker.

use super::World;
use crate::{Engine, Group, Report};

/// vLLM counts a waiting request as this number of running requests when choosing a rank.
const WAITING_WEIGHT: usize = 4;

impl World {
    /// Gives the latest engine further ranks of which routers know nothing. The engine must not be a DP group.
    pub fn add_hidden_ranks(&mut self, count: usize) {
        let front = self.engines.len() - 1;
        for at in front + 1..=front + count {
            let mut rank = Engine::new(
                at,
                self.groups.len(),
                *self.engines[front].model.config(),
                self.settings.seed,
            );
            rank.facts = self.engines[front].facts.clone();
            self.engines.push(rank);
            self.groups.push(Group::new(at..at + 1));
            self.tiers.add_engine(at);
        }
    }

    /// The positions of the ranks behind a worker's address, beginning with `front`; empty for a hidden rank.
    pub(super) fn ranks_behind(&self, front: usize) -> impl Iterator<Item = usize> {
        (front..self.engines.len()).take_while(move |at| self.engines[*at].facts.worker.0 as usize == front)
    }

    /// The rank that gets a request for this worker.
    pub(super) fn balance(&self, front: usize) -> usize {
        let load = |at: &usize| {
            let model = &self.engines[*at].model;
            model.gauges().running + WAITING_WEIGHT * model.queued()
        };
        self.ranks_behind(front).min_by_key(load).unwrap_or(front)
    }

    /// The metrics of a worker, summed over its ranks; `None` for a hidden rank.
    pub(super) fn report_of(&self, front: usize) -> Option<Report> {
        let reports = self.ranks_behind(front).map(|at| Report::of(&self.engines[at].model));
        reports.reduce(Report::plus)
    }
}
