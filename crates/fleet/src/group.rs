//! Steps engine models in virtual time.

use std::collections::VecDeque;
use std::ops::Range;

use crate::engine_model::{EngineModel, Micros, StepOutcome, step_together};

/// A group that hangs looks so often whether it may go on.
const HANG_POLL: Micros = Micros::from_ms(10);

/// The ranks of one engine. They make each step together, and hang together.
///
/// Routers choose a rank, and each rank has its own model. Only the group knows when they step. Its methods take the ranks of the whole
/// fleet, and add what happens to each of its own to `outcomes`, with the rank's position and with the fleet's times.
#[derive(Debug)]
pub struct Group {
    ranks: Range<usize>,
    /// One for each rank; empty between two calls.
    outcomes: Vec<StepOutcome>,
    /// When it needs its next step, and the wakeup that its driver knows of.
    wanted: Option<Micros>,
    scheduled: Option<Micros>,
    /// Time for which it has hung. The clock of its models is so much behind.
    lost: Micros,
    /// When it was last seen to hang, if it still does.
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

    /// The positions of its ranks.
    #[must_use]
    pub fn ranks(&self) -> Range<usize> {
        self.ranks.clone()
    }

    /// Says whether it hangs from now on.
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

    /// A time at which it has to be woken, unless it has named that before. Ask after each other call.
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
            if outcome.batches.is_empty() && outcome.outputs.is_empty() && outcome.transfers.is_empty() {
                continue;
            }
            let batches = outcome.batches.iter_mut().map(|batch| &mut batch.at);
            let outputs = outcome.outputs.iter_mut().map(|output| &mut output.at);
            let transfers = outcome.transfers.iter_mut().map(|transfer| &mut transfer.at);
            for at in batches.chain(outputs).chain(transfers) {
                *at = at.plus(self.lost);
            }
            outcomes.push_back((rank, std::mem::take(outcome)));
        }
    }
}
