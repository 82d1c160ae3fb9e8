//! Estimates how many tokens of conversations a pool's caches keep, as a multiple of the GPU caches.
//!
//! Shared prefixes, outputs, other clients and uneven workers push the factor below 1, and tiers above. Each later turn
//! is a measurement: a known number of tokens was used during the pause, and the turn hits or misses the cache.

use super::pauses::{BUCKET, MEMORY};

/// Learning rate: the share of the distance that the estimate moves towards a contradicting measurement.
const RATE: f64 = 1.0 / 16.0;
/// Caches of unknown size are full when this share of the recent turns has missed the cache: three in a row. A single
/// loss may have another cause, such as a client that left before the prompt was computed.
const FULL_FROM: f64 = 2.0 * RATE;

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Retention {
    /// Whether the size of the GPU caches is known, and the pool has no other tier.
    is_bounded: bool,
    /// Whether `factor` is an estimate. Otherwise `factor` is the most that the caches have kept.
    is_known: bool,
    factor: f64,
    /// The share of recent turns that missed the cache; used only until `is_known` is set.
    lost_share: f64,
}

impl Retention {
    /// Resets the estimate if a tier was added or removed. Returns whether the estimate was reset.
    pub(crate) fn set_bounded(&mut self, is_bounded: bool) -> bool {
        let has_changed = self.is_bounded != is_bounded;
        if has_changed {
            *self = Self {
                is_bounded,
                is_known: is_bounded,
                factor: is_bounded.into(),
                lost_share: 0.0,
            };
        }
        has_changed
    }

    /// A conversation has kept or lost its cache while `used` times the GPU caches were in use.
    pub(crate) fn observe(&mut self, used: f64, is_lost: bool) {
        if !self.is_known {
            self.factor = self.factor.max(used);
            // A loss says nothing if the caches have kept far more.
            if used >= self.factor / 2.0 {
                self.lost_share += RATE * (f64::from(is_lost) - self.lost_share);
            }
            self.is_known = self.lost_share > FULL_FROM;
        } else if is_lost == (used < self.factor) {
            // Turns that wait count as used, so a measurement can say more than is possible.
            let most = if self.is_bounded {
                1.0
            } else {
                (2.0 * self.factor).max(1.0)
            };
            self.factor += RATE * (used.min(most) - self.factor);
        }
    }

    /// Call for each [`BUCKET`] in which a limit holds conversations back although the caches lose nothing. No turn can
    /// then show a higher retention, so the estimate grows without evidence, and doubles in about a minute.
    pub(crate) fn probe(&mut self) {
        let grown = self.factor * (1.0 + BUCKET.ms() / MEMORY.ms());
        self.factor = if self.is_bounded { grown.min(1.0) } else { grown };
    }

    /// `None` until caches of unknown size have lost conversations.
    pub(crate) fn factor(&self) -> Option<f64> {
        self.is_known.then_some(self.factor)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Turns after which 0.1 to 4 times the GPU caches were used, in caches that keep `kept` times as much.
    fn feed(retention: &mut Retention, kept: f64, turns: u32) {
        for turn in 0..turns {
            let used = f64::from(turn * 17 % 40 + 1) / 10.0;
            retention.observe(used, used > kept);
        }
    }

    #[test]
    fn estimate_follows_steps_without_overshoot() {
        let mut retention = Retention::default();
        (0..3).for_each(|_| retention.observe(1.0, true));
        for kept in [0.6, 3.0, 1.0] {
            let before = retention.factor().unwrap();
            for _ in 0..25 {
                feed(&mut retention, kept, 40);
                let factor = retention.factor().unwrap();
                assert!(
                    factor >= before.min(kept) && factor <= before.max(kept + 0.1),
                    "{factor}"
                );
            }
            assert!(
                (retention.factor().unwrap() / kept - 1.0).abs() < 0.25,
                "{kept}: {retention:?}"
            );
        }
    }

    #[test]
    fn tier_has_no_limit_until_it_loses_conversations() {
        let mut retention = Retention::default();
        retention.observe(0.03, true);
        assert_eq!(retention.factor(), None, "a single loss");
        feed(&mut retention, 10.0, 80);
        (0..9).for_each(|_| retention.observe(0.3, true));
        assert_eq!(retention.factor(), None);
        (0..3).for_each(|_| retention.observe(4.5, true));
        assert_eq!(retention.factor(), Some(4.5));
        retention.set_bounded(true);
        feed(&mut retention, 10.0, 80);
        assert_eq!(retention.factor(), Some(1.0));
    }
}
