//! Compares the predicted with the real times of a pool's latest responses.

use crate::Micros;

/// Number of responses that are kept.
const KEPT: usize = 128;
/// A prediction is far off if one of the times is this multiple of the other, and they differ by [`NOISE_US`].
const FAR_OFF: f32 = 2.0;
const NOISE_US: f64 = 250_000.0;

/// The predicted or the real times of a response, from its decision.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Times {
    /// Time to the first token; `None` if it wasn't seen.
    pub first_token: Option<Micros>,
    /// Mean time of each later token.
    pub output_token: Option<Micros>,
    /// Time to the end.
    pub whole: Micros,
    /// Its length; `None` if the engine didn't report it.
    pub output_tokens: Option<u32>,
}

/// How well the model of a pool predicts its responses.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct Accuracy {
    /// For the time from the decision to the first token; `None` before a streamed response.
    pub first_token: Option<Errors>,
    /// For the time of each later token; for a response that isn't streamed, for its whole time.
    pub output_token: Option<Errors>,
}

/// The errors of one predicted time.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Errors {
    /// Median difference from the real time, as a share of that.
    pub median: f64,
    /// Whether most of the last 128 predictions were wrong by a factor of two and a quarter of a second.
    pub is_far_off: bool,
}

/// The latest errors of one predicted time, each with whether it is far off.
#[derive(Clone, Debug, Default)]
pub(crate) struct ErrorLog {
    errors: Vec<(f32, bool)>,
    next: usize,
}

impl ErrorLog {
    pub(crate) fn observe(&mut self, predicted_us: f64, real_us: f64) {
        let ratio = (predicted_us / real_us.max(1.0)) as f32;
        let is_far_off = !(1.0 / FAR_OFF..FAR_OFF).contains(&ratio) && (predicted_us - real_us).abs() > NOISE_US;
        let error = ((ratio - 1.0).abs(), is_far_off);
        match self.errors.get_mut(self.next) {
            Some(oldest) => *oldest = error,
            None => self.errors.push(error),
        }
        self.next = (self.next + 1) % KEPT;
    }

    pub(crate) fn errors(&self) -> Option<Errors> {
        let mut errors = self.errors.clone();
        errors.sort_by(|a, b| a.0.total_cmp(&b.0));
        let far_off = errors.iter().filter(|(_, is_far_off)| *is_far_off).count();
        errors.get(errors.len() / 2).map(|(median, _)| Errors {
            median: f64::from(*median),
            is_far_off: errors.len() == KEPT && 2 * far_off > KEPT,
        })
    }
}
