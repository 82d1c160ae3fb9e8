//! How long whole responses take on a worker, compared with the other workers of its pool.
//!
//! The estimate of a response is its time to the first token, the prefills that interrupt it, and a step for each token. A
//! worker's pace is the smallest ratio of real to estimated time among its last responses: load and slow clients make some
//! responses late, but only a slow engine makes all of them late. This needs no stream, and follows a change within three
//! responses.

use crate::Micros;

/// Number of responses that are kept for each worker.
const RESPONSES: usize = 3;
/// A worker is slow from this multiple of the usual pace. Estimates on healthy fleets differ by less.
const SLOW_FROM: f64 = 2.0;
/// Largest slowdown that is believed.
const SLOWDOWN_MAX: f64 = 64.0;
/// A response that is late by less than this says nothing about the engine.
pub(crate) const NOISE_US: f64 = 100_000.0;
/// Age at which a pace is no longer a measure for other workers.
const FRESH: Micros = Micros::from_ms(60_000);
/// Time without a request after which a slow worker gets one as a trial.
const TRIAL_INTERVAL: Micros = Micros::from_ms(15_000);
/// Time of a step before anything was learned, for a 70B model.
pub(crate) const DEFAULT_STEP_US: f64 = 20_000.0;

/// The real and the estimated time of a response.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Timed {
    pub(crate) took_us: f64,
    /// Estimated time of its own prefill and of those that it waited for, on a worker that isn't slow.
    pub(crate) prefills_us: f64,
    /// Prefills that other routers sent meanwhile. They may have delayed it, or not.
    pub(crate) others_us: f64,
    /// Steps after its first token.
    pub(crate) steps: f64,
}

impl Timed {
    /// The estimate, if each step takes `step_us`.
    pub(crate) fn estimate_us(&self, step_us: f64) -> f64 {
        (self.prefills_us + self.steps * step_us).max(1.0)
    }

    /// The longest time that is normal in a pool with the `usual` ratio. Waits for prefills are often shorter than estimated,
    /// which says nothing about the next wait.
    pub(crate) fn usual_us(&self, step_us: f64, usual: f64) -> f64 {
        ((self.prefills_us + self.others_us) * usual.max(1.0) + self.steps * step_us * usual).max(1.0)
    }
}

/// The pace of one worker.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pace {
    last: [Timed; RESPONSES],
    count: usize,
    observed: Micros,
    pub(crate) sent: Option<Micros>,
    /// How long the latest response took, or has taken so far.
    pub(crate) response_time: Micros,
    /// By which factor the worker is slower than usual in its pool; 1 unless it is slow.
    pub(crate) slowdown: f64,
}

impl Default for Pace {
    fn default() -> Self {
        Self {
            last: Default::default(),
            count: 0,
            observed: Micros(0),
            sent: None,
            response_time: Micros(0),
            slowdown: 1.0,
        }
    }
}

impl Pace {
    pub(crate) fn on_sent(&mut self, now: Micros) {
        self.sent = Some(now);
    }

    pub(crate) fn observe(&mut self, now: Micros, timed: Timed) {
        self.last[self.count % RESPONSES] = timed;
        self.count += 1;
        self.observed = now;
        self.response_time = Micros(timed.took_us as u64);
    }

    fn least(&self, ratio: impl Fn(&Timed) -> f64) -> f64 {
        self.last
            .iter()
            .take(self.count)
            .map(ratio)
            .fold(f64::INFINITY, f64::min)
    }

    /// The ratio of real to estimated time; `None` without a recent response.
    pub(crate) fn recent(&self, now: Micros, step_us: f64) -> Option<f64> {
        (self.count > 0 && now.since(self.observed) < FRESH)
            .then(|| self.least(|timed| timed.took_us / timed.estimate_us(step_us)))
    }

    /// Compares the worker with the `usual` ratio of its pool.
    pub(crate) fn compare(&mut self, step_us: f64, usual: f64) {
        let late = |noise_us: f64| self.least(|timed| (timed.took_us - noise_us) / timed.usual_us(step_us, usual));
        // The first response of an engine is often slow.
        self.slowdown = if self.count > 1 && late(NOISE_US) >= SLOW_FROM {
            late(0.0).min(SLOWDOWN_MAX)
        } else {
            1.0
        };
    }

    /// Whether the worker has had no request for so long that its pace may be another one.
    pub(crate) fn is_trial_due(&self, now: Micros) -> bool {
        self.sent
            .is_none_or(|sent| now.since(sent.max(self.observed)) >= TRIAL_INTERVAL)
    }
}
