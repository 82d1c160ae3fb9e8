//! Chooses the fleets to simulate, so that a search needs few simulations.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

/// Number of engines from which the search steps are a share of the fleet.
pub const LARGE: u32 = 32;
/// Divisors of a large fleet's size: for the first step of the size search, and for the finest step of the prefill
/// engines.
const SIZE_PARTS: u32 = 16;
const SPLIT_PARTS: u32 = 24;

/// How close a search comes to the smallest fleet.
#[derive(Clone, Copy)]
pub enum Precision {
    Exact,
    /// Within 2 %. Another sample of the same traffic would differ by more.
    Sampled,
}

impl Precision {
    /// The largest gap between a fleet that is enough and the next fleet that isn't.
    fn gap(self, engines: u32) -> u32 {
        match self {
            Self::Exact => 1,
            Self::Sampled => (engines / 50).max(1),
        }
    }
}

/// The next number of engines to try; `None` once the smallest that is enough is known, or that none is. `tried` says
/// for each number so far whether the fleet was enough. Steps grow with the distance from `start`, and a bisection ends
/// the search.
pub fn next_size(
    tried: &BTreeMap<u32, bool>,
    start: u32,
    limits: &RangeInclusive<u32>,
    precision: Precision,
) -> Option<u32> {
    let enough = tried.iter().find(|(_, is_enough)| **is_enough).map(|(size, _)| *size);
    let too_few = tried
        .range(..enough.unwrap_or(u32::MAX))
        .next_back()
        .map(|(size, _)| *size);
    let step = |size: u32| 2 * size.abs_diff(start) + if start < LARGE { 1 } else { start / SIZE_PARTS };
    let next = match (too_few, enough) {
        (None, None) => start,
        (Some(too_few), None) => too_few + step(too_few),
        // A fleet that is far too small tells little.
        (None, Some(enough)) => enough - step(enough).min(enough / 2),
        (Some(too_few), Some(enough)) if enough - too_few <= precision.gap(enough) => return None,
        (Some(too_few), Some(enough)) => too_few.midpoint(enough),
    };
    Some(next.clamp(*limits.start(), *limits.end())).filter(|next| !tried.contains_key(next))
}

/// The next number of prefill engines to try among two or more `engines`; `None` once the best is known. `tried` has a
/// score of at most 1 for each number so far. The search begins at the `guess`, or else at the quarters, and then
/// narrows the gaps next to the best.
pub fn next_split(tried: &BTreeMap<u32, f64>, engines: u32, guess: Option<u32>) -> Option<u32> {
    let best = tried.iter().rev().max_by(|a, b| a.1.total_cmp(b.1));
    let mut candidates = Vec::from_iter(guess.map(|guess| guess.clamp(1, engines - 1)));
    // In a small fleet, a single engine can make the best split jump.
    let climbs = guess.is_some() && engines >= LARGE / 2;
    if !climbs {
        candidates.extend([engines / 4, engines / 2, engines * 3 / 4]);
    }
    if let Some((&best, &score)) = best {
        if score >= 1.0 {
            return None;
        }
        let below = tried.range(..best).next_back().map_or(0, |(count, _)| *count);
        let above = tried.range(best + 1..).next().map_or(engines, |(count, _)| *count);
        let finest = (engines / SPLIT_PARTS).max(1);
        let reach = guess
            .filter(|_| climbs)
            .map_or(engines, |guess| finest + best.abs_diff(guess));
        let mut sides = [
            (best - below > finest).then(|| best.midpoint(below).max(best.saturating_sub(reach))),
            (above - best > finest).then(|| best.midpoint(above).min(best + reach)),
        ];
        // A climb keeps its direction.
        if climbs && guess < Some(best) && above == engines {
            sides.reverse();
        }
        candidates.extend(sides.into_iter().flatten());
    }
    candidates
        .into_iter()
        .find(|count| *count > 0 && !tried.contains_key(count))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn smallest_size_is_found_from_every_start() {
        for (start, needed) in (1..70).flat_map(|start| (1..70).map(move |needed| (start, needed))) {
            let mut tried = BTreeMap::new();
            while let Some(size) = next_size(&tried, start, &(2..=64), Precision::Exact) {
                tried.insert(size, size >= needed);
            }
            let found = tried.iter().find(|tried| *tried.1).map(|tried| *tried.0);
            assert_eq!(found, (needed <= 64).then_some(needed.max(2)));
            assert!(tried.len() <= 12, "{tried:?}");
        }
    }

    #[test]
    fn best_split_is_found_wherever_it_is() {
        for (engines, best) in (2..70).flat_map(|engines| (1..engines).map(move |best| (engines, best))) {
            for guess in [None, Some(0), Some(best), Some(engines / 3), Some(engines)] {
                let mut tried = BTreeMap::new();
                while let Some(count) = next_split(&tried, engines, guess) {
                    assert!((1..engines).contains(&count));
                    tried.insert(count, 0.9 - f64::from(count.abs_diff(best)) / 100.0);
                }
                let is_close = |count: &u32| count.abs_diff(best) < (engines / SPLIT_PARTS).max(1);
                assert!(tried.keys().any(is_close) && tried.len() <= 20, "{best}: {tried:?}");
            }
        }
    }

    #[test]
    fn large_fleet_takes_few_simulations() {
        for needed in 100..400 {
            let mut tried = BTreeMap::new();
            while let Some(size) = next_size(&tried, 200, &(1..=1_600), Precision::Sampled) {
                tried.insert(size, size >= needed);
            }
            let is_close = |size: &u32| (needed..=needed + needed / 50).contains(size);
            assert!(tried.keys().any(is_close) && tried.len() <= 11, "{tried:?}");
        }
        let mut tried = BTreeMap::new();
        while let Some(count) = next_split(&tried, 200, Some(80)) {
            tried.insert(count, -f64::from(count.abs_diff(81)));
        }
        assert_eq!(tried.len(), 3);
    }
}
