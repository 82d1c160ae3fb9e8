//! Steps engine models in virtual time.

use std::collections::VecDeque;
use std::ops::Range;

use crate::engine_model::{EngineModel, Micros, StepOutcome, step_together};

/// Interval at which a hanging group checks whether the hang is over.
const HANG_POLL: Micros = Micros::from_ms(10);

/// The ranks of an engine, which step and hang together.
///
/// Routers choose a rank, and each rank has a separate model. Only the group decides when the ranks step. The methods
/// take the ranks of the whole fleet. Results of the group's ranks are added to `outcomes`, with the rank's position
/// and in the fleet's time.
#[derive(Debug)]
pub struct Group {
    ranks: Range<usize>,
    /// A buffer per rank; empty between two calls.
    outcomes: Vec<StepOutcome>,
    /// The time of the next needed step, and the wakeup that the driver has scheduled.
    wanted: Option<Micros>,
    scheduled: Option<Micros>,
    /// Total time spent hanging, by which the models' clock lags the fleet's.
    lost: Micros,
    /// When the current hang was last noted; `None` without a hang.
    hung_at: Option<Micros>,
}

impl Group {
    /// A group of the ranks at these positions.
    #[must_use]
    pub fn new(ranks: Range<usize>) -> Self {
        Self {
            outcomes: vec![StepOutcome::default(); ranks.len()],
            ranks,
            wanted: None,
            scheduled: None,
            lost: Micros(0),
            hung_at: None,
        }
    }

    /// The positions of the group's ranks.
    #[must_use]
    pub fn ranks(&self) -> Range<usize> {
        self.ranks.clone()
    }

    /// When the running step ends; `None` if the group is idle.
    pub(crate) fn step_end(&self) -> Option<Micros> {
        self.wanted
    }

    /// Sets whether the group hangs from now on.
    #[inline]
    pub fn set_hanging(&mut self, now: Micros, hangs: bool) {
        if let Some(since) = std::mem::replace(&mut self.hung_at, hangs.then_some(now)) {
            self.lost = self.lost.plus(now.since(since));
        }
    }

    /// Call at each time that [`Group::next_wakeup`] has named. A wakeup that a later call has replaced does nothing.
    pub fn wake(
        &mut self,
        now: Micros,
        ranks: &mut [impl AsMut<EngineModel>],
        outcomes: &mut VecDeque<(usize, StepOutcome)>,
    ) {
        if self.scheduled.take_if(|at| *at == now).is_some() {
            self.step(now, ranks, outcomes);
        }
    }

    /// Changes the model of one rank between two steps, as [`crate::engine_model`] requires. `change` gets the model's time.
    pub fn change<R>(
        &mut self,
        now: Micros,
        (ranks, rank): (&mut [impl AsMut<EngineModel>], usize),
        outcomes: &mut VecDeque<(usize, StepOutcome)>,
        change: impl FnOnce(&mut EngineModel, Micros) -> R,
    ) -> R {
        self.step(now, ranks, outcomes);
        let result = change(ranks[rank].as_mut(), now.since(self.lost));
        self.step(now, ranks, outcomes);
        result
    }

    /// The next wakeup time; `None` if no new wakeup is needed. Call after each other method.
    pub fn next_wakeup(&mut self) -> Option<Micros> {
        let before = std::mem::replace(&mut self.scheduled, self.wanted);
        self.wanted.filter(|_| before != self.wanted)
    }

    fn step(
        &mut self,
        now: Micros,
        ranks: &mut [impl AsMut<EngineModel>],
        outcomes: &mut VecDeque<(usize, StepOutcome)>,
    ) {
        if self.hung_at.is_some() {
            self.wanted = Some(self.scheduled.unwrap_or(now.plus(HANG_POLL)));
            return;
        }
        let wanted = step_together(&mut ranks[self.ranks.clone()], now.since(self.lost), &mut self.outcomes);
        self.wanted = wanted.map(|at| at.plus(self.lost));
        for (rank, outcome) in self.ranks.clone().zip(&mut self.outcomes) {
            let starts_nothing = outcome.transfers.is_empty() && outcome.fetches.is_empty();
            if outcome.batches.is_empty() && outcome.outputs.is_empty() && starts_nothing {
                continue;
            }
            let batches = outcome.batches.iter_mut().map(|batch| &mut batch.at);
            let outputs = outcome.outputs.iter_mut().map(|output| &mut output.at);
            let transfers = outcome.transfers.iter_mut().map(|transfer| &mut transfer.at);
            let fetches = outcome.fetches.iter_mut().map(|fetch| &mut fetch.at);
            for at in batches.chain(outputs).chain(transfers).chain(fetches) {
                *at = at.plus(self.lost);
            }
            outcomes.push_back((rank, std::mem::take(outcome)));
        }
    }
}
