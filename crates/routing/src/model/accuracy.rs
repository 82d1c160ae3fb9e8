//! Compares the predicted with the real times of a pool's latest responses.

use crate::Micros;

/// Number of responses that are kept.
pub const KEPT: usize = 128;
/// A prediction is far off if the predicted and the real time differ by this factor and by [`NOISE_US`].
pub const FAR_OFF: f64 = 2.0;
/// A smaller error, in microseconds, is the noise of hosts and network.
pub const NOISE_US: f64 = 250_000.0;

/// The predicted or the real times of a response, measured from the routing decision.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Times {
    /// The TTFT; `None` if the first token wasn't observed.
    pub first_token: Option<Micros>,
    /// The TPOT.
    pub output_token: Option<Micros>,
    /// The end-to-end latency.
    pub whole: Micros,
    /// Length of the response in tokens; `None` if the engine reported no length.
    pub output_tokens: Option<u32>,
}

/// How well the model of a pool predicts its responses.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct Accuracy {
    /// Errors of the time from the decision to the first token; `None` before the first streamed response.
    pub first_token: Option<Errors>,
    /// Errors of the TPOT, or of the end-to-end latency for responses that aren't streamed.
    pub output_token: Option<Errors>,
}

/// The errors of one predicted time.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Errors {
    /// Median error, relative to the real time.
    pub median: f64,
    /// Whether most of the last 128 predictions were wrong by a factor of two and a quarter of a second.
    is_far_off: bool,
    /// Whether the mean prediction is wrong by the same margins.
    is_biased: bool,
}

/// The latest predictions of one time.
#[derive(Clone, Debug, Default)]
pub(crate) struct ErrorLog {
    /// Predicted and real microseconds.
    times: Vec<(f64, f64)>,
    next: usize,
}

fn is_far_off(predicted_us: f64, real_us: f64) -> bool {
    !(1.0 / FAR_OFF..FAR_OFF).contains(&(predicted_us / real_us)) && (predicted_us - real_us).abs() > NOISE_US
}

impl ErrorLog {
    pub(crate) fn observe(&mut self, predicted_us: f64, real_us: f64) {
        let times = (predicted_us, real_us.max(1.0));
        match self.times.get_mut(self.next) {
            Some(oldest) => *oldest = times,
            None => self.times.push(times),
        }
        self.next = (self.next + 1) % KEPT;
    }

    pub(crate) fn errors(&self) -> Option<Errors> {
        let times = || self.times.iter().copied();
        let mut errors: Vec<f64> = times()
            .map(|(predicted, real)| (predicted / real - 1.0).abs())
            .collect();
        errors.sort_by(f64::total_cmp);
        let far_off = times().filter(|(predicted, real)| is_far_off(*predicted, *real));
        let (predicted, real) = times().fold((0.0, 0.0), |sums, one| (sums.0 + one.0, sums.1 + one.1));
        errors.get(errors.len() / 2).map(|median| Errors {
            median: *median,
            is_far_off: errors.len() == KEPT && 2 * far_off.count() > KEPT,
            is_biased: is_far_off(predicted / errors.len() as f64, real / errors.len() as f64),
        })
    }
}

impl Accuracy {
    /// The errors that show a model that doesn't fit.
    ///
    /// Later prompts stall a running response. If such prompts are rare and long, most responses are faster than
    /// predicted and a few are much slower. Only the mean time is predictable then.
    #[must_use]
    pub fn unfit(self) -> Self {
        Self {
            first_token: self.first_token.filter(|errors| errors.is_far_off),
            output_token: self.output_token.filter(|errors| errors.is_far_off && errors.is_biased),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether first tokens and responses are unfit, if each was predicted to take 1.2 s.
    fn unfit(responses: usize, real_s: impl Fn(usize) -> f64) -> [bool; 2] {
        let mut log = ErrorLog::default();
        (0..responses).for_each(|n| log.observe(1.2e6, real_s(n) * 1e6));
        let first_token = log.errors();
        let output_token = log.errors();
        let unfit = Accuracy {
            first_token,
            output_token,
        }
        .unfit();
        [unfit.first_token.is_some(), unfit.output_token.is_some()]
    }

    #[test]
    fn responses_that_long_prefills_pause_at_random_fit_by_their_mean() {
        assert_eq!(unfit(300, |n| if n % 4 == 0 { 3.6 } else { 0.4 }), [true, false]);
    }

    #[test]
    fn times_that_are_wrong_in_one_direction_do_not_fit() {
        assert_eq!(unfit(300, |_| 3.0), [true, true]);
        assert_eq!(unfit(300, |_| 0.4), [true, true]);
        assert_eq!(unfit(KEPT - 1, |_| 3.0), [false, false], "too few");
        assert_eq!(unfit(600, |n| if n < 300 { 3.0 } else { 1.0 }), [false, false]);
    }

    #[test]
    fn one_stalled_response_does_not_make_a_model_unfit() {
        assert_eq!(unfit(KEPT, |n| if n == 7 { 600.0 } else { 1.2 }), [false, false]);
    }
}
