//! The seed with which each search of the soak begins.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::ops::Range;

use super::results;
use crate::check::Check;

/// The result of a search ends with this text and its first seed.
pub const REMARK: &str = ", from seed ";
/// Rules were tuned on lower seeds, and simulations give higher ones a meaning.
const NEW_SEEDS: Range<u64> = 30_000..900_000;

/// A search that didn't pass begins with the same seed again, because other seeds could hide its fault. The others get a new seed.
pub fn first_seeds(
    parts: impl Iterator<Item = &'static Check>,
    results: &BTreeMap<String, String>,
) -> BTreeMap<&'static str, u64> {
    let new = NEW_SEEDS.start + RandomState::new().hash_one(()) % (NEW_SEEDS.end - NEW_SEEDS.start);
    let of_failure = |part: &str| {
        let result = results.get(part).filter(|result| !results::has_passed(result))?;
        result.rsplit_once(REMARK)?.1.parse().ok()
    };
    let searches = parts.filter(|(_, _, action)| action.is_search());
    searches
        .map(|(part, ..)| (*part, of_failure(part).unwrap_or(new)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::super::parts;
    use super::*;

    #[test]
    fn only_a_search_that_has_passed_gets_new_seeds() {
        let results = [
            ("sim-units", "a Failed in 5 s, from seed 1"),
            ("sim-roles", "a Passed in 5 s, with flaky tests, from seed 2"),
            ("last-release", "a Failed in 5 s: cause, from seed 3"),
            ("sim-paths", "a Passed in 5 s, from seed 4"),
            ("kube", "a Failed in 5 s"),
        ];
        let results = results.map(|(part, result)| (part.to_owned(), result.to_owned()));
        let seeds = first_seeds(parts::all(), &results.into());
        assert_eq!(
            ["sim-units", "sim-roles", "last-release"].map(|part| seeds[part]),
            [1, 2, 3]
        );
        assert!(NEW_SEEDS.contains(&seeds["sim-paths"]) && NEW_SEEDS.contains(&seeds["sim-depth"]));
        assert!(!seeds.contains_key("kube"));
    }
}
