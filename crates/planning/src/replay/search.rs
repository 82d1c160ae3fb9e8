//! Chooses the fleets to simulate, so that a search needs few simulations.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

/// The next number of engines to try; `None` once the smallest that is enough is known, or that none is. `tried` says for
/// each number so far whether it was enough. Steps grow with the distance from `start`, and a bisection ends the search.
pub fn next_size(tried: &BTreeMap<u32, bool>, start: u32, limits: &RangeInclusive<u32>) -> Option<u32> {
    let enough = tried.iter().find(|(_, is_enough)| **is_enough).map(|(size, _)| *size);
    let too_few = tried
        .range(..enough.unwrap_or(u32::MAX))
        .next_back()
        .map(|(size, _)| *size);
    let step = |size: u32| 2 * size.abs_diff(start) + 1;
    let next = match (too_few, enough) {
        (None, None) => start,
        (Some(too_few), None) => too_few + step(too_few),
        // A fleet that is far too small takes long to simulate.
        (None, Some(enough)) => enough - step(enough).min(enough / 2),
        (Some(too_few), Some(enough)) => too_few.midpoint(enough),
    };
    Some(next.clamp(*limits.start(), *limits.end())).filter(|next| !tried.contains_key(next))
}

/// The next number of prefill engines to try among two or more `engines`; `None` once the best is known. `tried` has a score of
/// at most 1 for each number so far. The search tries the quarters, and then narrows the gaps next to the best.
pub fn next_split(tried: &BTreeMap<u32, f64>, engines: u32) -> Option<u32> {
    let best = tried.iter().rev().max_by(|a, b| a.1.total_cmp(b.1));
    let mut candidates = vec![engines / 4, engines / 2, engines * 3 / 4];
    if let Some((&best, &score)) = best {
        if score >= 1.0 {
            return None;
        }
        let below = tried.range(..best).next_back().map_or(0, |(count, _)| *count);
        let above = tried.range(best + 1..).next().map_or(engines, |(count, _)| *count);
        candidates.extend([best.midpoint(below), best.midpoint(above)]);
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
            while let Some(size) = next_size(&tried, start, &(2..=64)) {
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
            let mut tried = BTreeMap::new();
            while let Some(count) = next_split(&tried, engines) {
                assert!((1..engines).contains(&count));
                tried.insert(count, 0.9 - f64::from(count.abs_diff(best)) / 100.0);
            }
            assert!(tried.contains_key(&best) && tried.len() <= 20, "{best}: {tried:?}");
        }
    }
}
