//! Compares the cached tokens that the index predicts with those that the engine reports.
//!
//! If an engine keeps reporting less than predicted, the engine's predictions are scaled down within about ten
//! requests. Trust recovers equally fast.
//!
//! Single misses leave the trust alone. A hit is mostly whole or absent, so a scaled prediction would be wrong for every request.

use crate::average::MovingMean;

/// Full trust in the predictions for a worker.
pub const TRUST_FULL: u32 = 1024;

/// Errors of up to 1/32 of the prediction are ignored: the last block is often counted differently.
const TOLERATED_SHARE: f64 = 1.0 / 32.0;

/// Trust falls only while this number of the last 16 hits were shorter than predicted. With 5 % of random misses, that holds for
/// 0.1 % of the time.
const SHORTFALLS_MIN: u32 = 5;

/// Minimum trust. The minimum is above 0, so that an engine that never reported cached tokens can recover.
pub(crate) const TRUST_MIN: u32 = TRUST_FULL / 64;

/// Maximum number of tokens that one request contributes, so that a single huge prompt doesn't outweigh all later
/// requests.
const MAX_TOKENS: u32 = 1 << 20;

/// Predicted and actual cached tokens of one worker.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct PredictionError {
    /// Predicted and confirmed tokens. After 20 requests, 93 % of an old error is gone.
    predicted: MovingMean<8>,
    confirmed: MovingMean<8>,
    /// One bit for each of the last hits, which is set if the hit was shorter than predicted.
    shortfalls: u16,
    /// Number of requests compared.
    pub compared: u64,
    /// Total of predicted tokens.
    pub predicted_tokens: u64,
    /// Total of cached tokens that the engine reported.
    pub cached_tokens: u64,
    /// Total of tokens predicted but not cached.
    pub over_tokens: u64,
    /// Total of tokens cached but not predicted.
    pub under_tokens: u64,
}

impl PredictionError {
    /// Adds a request to the totals without changing the trust. `cached` is the engine's `cached_tokens`.
    pub(crate) fn count(&mut self, predicted: u32, cached: u32) {
        let predicted = predicted.min(MAX_TOKENS);
        let cached = cached.min(MAX_TOKENS);
        self.compared += 1;
        self.predicted_tokens += u64::from(predicted);
        self.cached_tokens += u64::from(cached);
        self.over_tokens += u64::from(predicted.saturating_sub(cached));
        self.under_tokens += u64::from(cached.saturating_sub(predicted));
    }

    /// Adds a request to the totals, and updates the trust.
    pub fn observe(&mut self, predicted: u32, cached: u32) {
        self.count(predicted, cached);
        let predicted = predicted.min(MAX_TOKENS);
        let cached = cached.min(MAX_TOKENS);
        if predicted > 0 {
            self.predicted.add(predicted.into());
            // Trust never exceeds 100 %.
            self.confirmed.add(cached.min(predicted).into());
            let is_short = f64::from(cached) < (1.0 - TOLERATED_SHARE) * f64::from(predicted);
            self.shortfalls = self.shortfalls << 1 | u16::from(is_short);
        }
    }

    /// The share of predicted tokens to count on, in 1/1024.
    #[must_use]
    pub fn trust(&self) -> u32 {
        if self.shortfalls.count_ones() < SHORTFALLS_MIN {
            return TRUST_FULL;
        }
        let share = self
            .confirmed
            .get()
            .zip(self.predicted.get())
            .map(|(confirmed, predicted)| confirmed / predicted);
        match share.filter(|share| *share < 1.0 - TOLERATED_SHARE) {
            Some(share) => ((share * f64::from(TRUST_FULL)) as u32).max(TRUST_MIN),
            None => TRUST_FULL,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn constant_shortfall_is_corrected_in_twenty_requests() {
        let mut error = PredictionError::default();
        for _ in 0..50 {
            error.observe(1_000, 1_000);
        }
        assert_eq!(error.trust(), TRUST_FULL);
        for _ in 0..20 {
            error.observe(1_000, 400);
        }
        let trusted = 1_000 * error.trust() / TRUST_FULL;
        assert!((390..=450).contains(&trusted), "{trusted}");
        assert_eq!(error.over_tokens, 20 * 600);
    }

    #[test]
    fn single_misses_keep_full_trust() {
        let mut error = PredictionError::default();
        for request in 0..100 {
            error.observe(1_000, if request % 5 == 0 { 0 } else { 1_000 });
            assert_eq!(error.trust(), TRUST_FULL);
        }
    }

    #[test]
    fn trust_recovers_and_small_errors_are_ignored() {
        let mut error = PredictionError::default();
        for _ in 0..20 {
            error.observe(1_000, 0);
        }
        assert!(error.trust() >= TRUST_MIN);
        for _ in 0..40 {
            error.observe(1_000, 984);
        }
        assert_eq!(error.trust(), TRUST_FULL);
    }

    #[test]
    fn underpredictions_and_huge_values_keep_full_trust() {
        let mut error = PredictionError::default();
        error.observe(0, u32::MAX);
        error.observe(u32::MAX, u32::MAX);
        error.observe(10, u32::MAX);
        assert_eq!(error.trust(), TRUST_FULL);
    }
}
