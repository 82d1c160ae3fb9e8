//! Finds out from the load reports whether the ranks of one API server wait for each other's prefills.
//!
//! Each interval between two reports of a rank that only generates is one sample: the interval was slow or not, and a
//! sibling computed a long prompt or none did. Ranks in lockstep are slow in the first case and not in the second.
//! Other causes, such as a busy host or counters that move in bursts, don't tell the two cases apart.

use std::collections::{BTreeMap, VecDeque};

use cairn_routing::Micros;

/// The number of uncached prompt tokens from which a step takes several times as long.
pub(crate) const LONG_PREFILL_TOKENS: u64 = 1_024;
/// An interval is slow if the responses had less than this share of the rank's usual pace.
const SLOW_BELOW: f64 = 0.5;
/// Weight of an interval in the usual pace.
const NEW_WEIGHT: f64 = 0.25;
/// Time for which that pace holds.
const USUAL_FOR: Micros = Micros::from_ms(30_000);
/// Number of samples of each case that are kept.
const SAMPLES_MAX: usize = 64;
/// Samples that a verdict needs, without and with a busy sibling. In a busy engine, the first are rare.
const SAMPLES_MIN: [usize; 2] = [6, 12];
/// By how much the share of slow samples must be larger while a sibling computes a prompt.
const CONTRAST_MIN: f64 = 0.6;

/// One load report of a rank, and what the routers had sent then.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Reading {
    pub at: Micros,
    pub running: u32,
    /// The rank's counters of generated and prompt tokens.
    pub generated: u64,
    pub prompted: u64,
    /// Whether the rank has prompts to compute.
    pub has_prefill: bool,
    /// Whether another rank has a long prefill.
    pub has_busy_sibling: bool,
}

/// The samples of all ranks of an API server.
#[derive(Default)]
pub(crate) struct CommonPauses {
    ranks: BTreeMap<u32, Rank>,
    /// Whether the last samples were slow, without and with a busy sibling.
    samples: [VecDeque<bool>; 2],
}

#[derive(Default)]
struct Rank {
    last: Option<Reading>,
    usual: Option<Usual>,
}

/// The pace of a rank while no sibling is busy.
#[derive(Clone, Copy)]
struct Usual {
    /// Tokens per microsecond of one response.
    pace: f64,
    running: u32,
    at: Micros,
}

impl Usual {
    /// Whether the pace is recent and from a comparable batch. A much larger batch is slower even without interference.
    fn applies_to(self, now: Micros, running: u32) -> bool {
        now.since(self.at) <= USUAL_FOR && running.saturating_sub(self.running) <= self.running / 2 + 2
    }
}

impl CommonPauses {
    pub(crate) fn on_reading(&mut self, rank: u32, new: Reading) {
        let rank = self.ranks.entry(rank).or_default();
        let Some(old) = rank.last.replace(new) else { return };
        let (fewest, most) = (old.running.min(new.running), old.running.max(new.running));
        let only_generates = fewest > 0 && !old.has_prefill && !new.has_prefill && old.prompted == new.prompted;
        let tokens = new.generated.checked_sub(old.generated);
        let Some(tokens) = tokens.filter(|_| only_generates && new.at > old.at) else {
            return;
        };
        if old.has_busy_sibling != new.has_busy_sibling {
            return;
        }
        // Responses end within the interval, so the pace is between two bounds.
        let pace = |responses: u32| tokens as f64 / f64::from(responses) / new.at.since(old.at).0 as f64;
        let usual = rank.usual.filter(|usual| usual.applies_to(new.at, most));
        if let Some(usual) = usual {
            let samples = &mut self.samples[usize::from(new.has_busy_sibling)];
            samples.push_front(pace(fewest) < SLOW_BELOW * usual.pace);
            samples.truncate(SAMPLES_MAX);
        }
        if !new.has_busy_sibling {
            rank.usual = Some(Usual {
                pace: usual.map_or(pace(most), |usual| usual.pace + NEW_WEIGHT * (pace(most) - usual.pace)),
                running: most,
                at: new.at,
            });
        }
    }

    /// Whether the ranks wait for each other.
    pub(crate) fn are_found(&self) -> bool {
        let slow_share = |case: usize| {
            let samples = &self.samples[case];
            let slow = samples.iter().filter(|is_slow| **is_slow).count();
            (samples.len() >= SAMPLES_MIN[case]).then(|| slow as f64 / samples.len() as f64)
        };
        let shares = slow_share(0).zip(slow_share(1));
        shares.is_some_and(|(quiet, busy)| busy - quiet >= CONTRAST_MIN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A sibling is busy in every other period of 2 s. `tokens` gives an interval's tokens, from the interval's number
    /// and that state.
    fn finds(has_prefill: fn(bool) -> bool, tokens: fn(u64, bool) -> u64) -> bool {
        let (mut pauses, mut generated, mut was_found) = (CommonPauses::default(), 0, false);
        for n in 0..400 {
            let is_busy = n / 8 % 2 == 1;
            generated += tokens(n, is_busy);
            let reading = Reading {
                at: Micros::from_ms(250 * n),
                running: 3,
                generated,
                prompted: 0,
                has_prefill: has_prefill(is_busy),
                has_busy_sibling: is_busy,
            };
            pauses.on_reading(0, reading);
            was_found |= pauses.are_found();
        }
        was_found
    }

    #[test]
    fn rank_that_waits_for_a_sibling_is_found() {
        assert!(finds(|_| false, |_, is_busy| if is_busy { 3 } else { 30 }));
        assert!(finds(|_| false, |_, is_busy| if is_busy { 0 } else { 30 }));
    }

    #[test]
    fn surge_of_load_raises_no_alarm() {
        let (mut pauses, mut generated) = (CommonPauses::default(), 0);
        for n in 0..100 {
            // Twenty times the responses make a step three times as long.
            let (running, steps) = if n < 40 { (3, 9) } else { (60, 3) };
            generated += u64::from(running * steps);
            let reading = Reading {
                at: Micros::from_ms(250 * n),
                running,
                generated,
                prompted: 0,
                has_prefill: false,
                has_busy_sibling: n >= 40,
            };
            pauses.on_reading(0, reading);
            assert!(!pauses.are_found());
        }
    }

    #[test]
    fn independent_rank_raises_no_alarm() {
        assert!(!finds(|_| false, |_, _| 30), "an even pace");
        assert!(
            !finds(|_| false, |n, _| if n % 5 == 0 { 150 } else { 0 }),
            "counters in bursts"
        );
        assert!(
            !finds(|_| false, |n, _| if n < 200 { 30 } else { 6 }),
            "a host that becomes slow"
        );
        assert!(
            !finds(|is_busy| is_busy, |_, is_busy| if is_busy { 3 } else { 30 }),
            "prompts at the same times"
        );
    }
}
