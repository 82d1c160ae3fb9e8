//! Counts the attempts that an engine has served and failed, and compares their times with the model of its pool.

use cairn_index::{Role, WorkerId};
use cairn_routing::{AttemptResult, Failure, Micros, Plan, Status, Times};
use parking_lot::Mutex;

/// Paces that are kept until they are taken.
const PACES_MAX: usize = 32;
/// A model with fewer observations is mostly its defaults.
const OBSERVATIONS_MIN: u32 = 16;
/// Shorter times are mostly the noise of hosts and network.
const EXPECTED_MIN: Micros = Micros::from_ms(50);

/// The attempts of one engine since they were last taken.
#[derive(Default)]
pub(crate) struct Outcomes(Mutex<Taken>);

#[derive(Default)]
pub(crate) struct Taken {
    pub served: u64,
    pub failed: u64,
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
        let mut own = self.0.lock();
        if own.paces.len() < PACES_MAX {
            own.paces.extend(pace);
        }
        match ending {
            AttemptResult::Done { .. } => own.served += 1,
            AttemptResult::Failed(Failure::Errored | Failure::Empty | Failure::Broken | Failure::Stalled) => {
                own.failed += 1;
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

    /// Returns the attempts, and begins anew.
    pub(crate) fn take(&self) -> Taken {
        std::mem::take(&mut *self.0.lock())
    }
}
