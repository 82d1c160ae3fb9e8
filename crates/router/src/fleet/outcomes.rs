//! Counts the attempts that an engine has served and failed, and compares their times with the model of its pool.

use std::time::Instant;

use cairn_checks::thresholds::{CUTS_AMONG, CUTS_MIN, CUTS_REPORTED_FOR};
use cairn_index::{Role, WorkerId};
use cairn_routing::{AttemptResult, Failure, Micros, Plan, Status, Times};
use parking_lot::Mutex;

/// Paces that are kept until they are taken.
const PACES_MAX: usize = 32;
/// A model with fewer observations is mostly its defaults.
const OBSERVATIONS_MIN: u32 = 16;
/// Shorter times are mostly the noise of hosts and network.
const EXPECTED_MIN: Micros = Micros::from_ms(50);

/// What the attempts of one engine have shown.
#[derive(Default)]
pub(crate) struct Outcomes(Mutex<(Taken, Cuts)>);

/// The latest attempts whose connection broke.
#[derive(Default)]
struct Cuts {
    /// A bit for each attempt, set for a cut.
    history: u128,
    attempts: u32,
    last: Option<Instant>,
}

impl Cuts {
    fn add(&mut self, is_cut: bool) {
        self.history = self.history << 1 | u128::from(is_cut);
        self.attempts = CUTS_AMONG.min(self.attempts + 1);
        if is_cut {
            self.last = Some(Instant::now());
        }
    }
}

/// The attempts since they were last taken.
#[derive(Default)]
pub(crate) struct Taken {
    pub served: u64,
    pub failed: u64,
    /// The requests that had an SLO, and those that missed it.
    pub judged: u64,
    pub missed: u64,
    /// Real times, each divided by the time that the pool's model gives for the same work.
    pub paces: Vec<f64>,
}

/// The factor by which routing expects a worker to differ from its pool's model; `None` while the model is unknown.
pub(crate) fn learned_pace(status: Status<'_>, worker: WorkerId) -> Option<f64> {
    let facts = status.worker(worker)?;
    if status.observations(&facts.pool) < OBSERVATIONS_MIN {
        return None;
    }
    let both = [status.speeds(worker)?, status.pool_speeds(&facts.pool)?];
    let [own, usual] = both.map(|speeds| match facts.role {
        Role::Prefill => speeds.prefill_ns_per_token,
        Role::Both | Role::Decode | Role::Store => speeds.step_us,
    });
    Some(f64::from(own) / f64::from(usual.max(1)))
}

/// The paces that a complete response shows, of the worker that computed the prompt and of the decode worker. Routing
/// itself sets a worker apart only if all its latest times agree, and so overlooks moderate differences.
pub(crate) fn paces(status: Status<'_>, plan: Plan, predicted: Times, real: Times) -> [Option<f64>; 2] {
    let pace = |worker, real: Option<Micros>, expected: Option<Micros>| {
        let expected = expected.filter(|time| *time >= EXPECTED_MIN)?;
        Some(real?.0 as f64 / expected.0 as f64 * learned_pace(status, worker)?)
    };
    let later_tokens = real.output_tokens.map(|tokens| u64::from(tokens.saturating_sub(1)));
    let decoding = predicted.output_token.zip(later_tokens);
    let decoding = decoding.map(|(each, tokens)| Micros(each.0.saturating_mul(tokens)));
    match plan {
        Plan::Whole { worker } => {
            let whole = predicted
                .first_token
                .zip(decoding)
                .map(|(first, rest)| first.plus(rest));
            [pace(worker, Some(real.whole), whole), None]
        }
        Plan::Split { prefill, decode } => [
            pace(prefill, real.first_token, predicted.first_token),
            pace(decode, real.first_token.map(|first| real.whole.since(first)), decoding),
        ],
    }
}

impl Outcomes {
    /// Ignores what says nothing about the engine's software, such as a full queue or a stopped engine.
    pub(crate) fn count(&self, ending: AttemptResult, pace: Option<f64>) {
        let (own, cuts) = &mut *self.0.lock();
        if own.paces.len() < PACES_MAX {
            own.paces.extend(pace);
        }
        match ending {
            AttemptResult::Done { .. } => {
                own.served += 1;
                cuts.add(false);
            }
            AttemptResult::Failed(Failure::Errored | Failure::Empty | Failure::Broken | Failure::Stalled) => {
                own.failed += 1;
                cuts.add(ending.failure() == Some(Failure::Broken));
            }
            AttemptResult::Failed(
                Failure::Unreachable
                | Failure::Overloaded { .. }
                | Failure::NotFound
                | Failure::TooLong
                | Failure::Paused,
            )
            | AttemptResult::Cancelled
            | AttemptResult::Interrupted
            | AttemptResult::Refused => {}
        }
    }

    /// Counts a request that had an SLO.
    pub(crate) fn judge(&self, has_missed: bool) {
        let own = &mut self.0.lock().0;
        own.judged += 1;
        own.missed += u64::from(has_missed);
    }

    /// Returns the attempts, and begins anew.
    pub(crate) fn take(&self) -> Taken {
        std::mem::take(&mut self.0.lock().0)
    }

    /// How many of how many latest attempts were cut; `None` if cuts are rare or long past.
    pub(crate) fn cuts(&self, now: Instant) -> Option<(u32, u32)> {
        let cuts = &self.0.lock().1;
        let count = cuts.history.count_ones();
        (count >= CUTS_MIN && now.duration_since(cuts.last?) < CUTS_REPORTED_FOR).then_some((count, cuts.attempts))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cuts_are_reported_while_they_are_frequent_and_recent() {
        let outcomes = Outcomes::default();
        let count = |ending, times| (0..times).for_each(|_| outcomes.count(ending, None));
        count(AttemptResult::Failed(Failure::Errored), 5);
        count(AttemptResult::Failed(Failure::Broken), 2);
        count(AttemptResult::Cancelled, 9);
        assert_eq!(outcomes.cuts(Instant::now()), None);
        count(AttemptResult::Failed(Failure::Broken), 1);
        assert_eq!(outcomes.take().failed, 8);
        assert_eq!(outcomes.cuts(Instant::now()), Some((3, 8)));
        assert_eq!(outcomes.cuts(Instant::now() + CUTS_REPORTED_FOR), None);
        count(AttemptResult::Done { cached_tokens: None }, 125);
        assert_eq!(outcomes.cuts(Instant::now()), Some((3, 128)));
        count(AttemptResult::Done { cached_tokens: None }, 1);
        assert_eq!(outcomes.cuts(Instant::now()), None);
    }
}
