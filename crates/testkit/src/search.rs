//! The seeds of a search for faults, within its time budget.

use std::ops::Range;
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

use crate::env_or;

/// The seeds of the search `name`: the `usual` ones, unless the environment selects others.
///
/// - `CAIRN_<name>_FIRST` and `CAIRN_<name>_SEEDS` select another range.
/// - `CAIRN_<name>_ONLY=7,19` selects single seeds.
/// - `CAIRN_SEARCH_SECONDS` ends the search early, but not before it has tried as many seeds as usual. It counts the CPU time of the
///   process, so a search is as deep on a busy machine as on an idle one.
pub fn seeds(name: &str, usual: Range<u64>) -> SeedSearch {
    SeedSearch::from_env(name, usual, Vec::from_iter)
}

/// An iterator over seeds. If the test panics while it holds this iterator, the output names the current seed.
pub struct SeedSearch {
    name: String,
    seeds: Vec<u64>,
    tried: usize,
    tried_min: usize,
    deadline: Option<Duration>,
}

impl SeedSearch {
    /// Like [`seeds`]. `expand` turns the selected range into seeds.
    pub fn from_env(name: &str, usual: Range<u64>, expand: fn(Range<u64>) -> Vec<u64>) -> Self {
        let first = env_or(&format!("CAIRN_{name}_FIRST"), usual.start);
        let count = env_or(&format!("CAIRN_{name}_SEEDS"), usual.end - usual.start);
        let seeds = match env_or(&format!("CAIRN_{name}_ONLY"), String::new()).as_str() {
            "" => expand(first..first + count),
            list => list.split(',').map(|seed| seed.trim().parse().unwrap()).collect(),
        };
        let budget = Duration::from_secs(env_or("CAIRN_SEARCH_SECONDS", 0));
        Self {
            name: name.to_owned(),
            seeds,
            tried: 0,
            tried_min: expand(usual).len(),
            deadline: (!budget.is_zero()).then(|| cpu_time() + budget),
        }
    }
}

impl Iterator for SeedSearch {
    type Item = u64;

    fn next(&mut self) -> Option<u64> {
        let is_late = self.deadline.is_some_and(|deadline| cpu_time() >= deadline);
        if is_late && self.tried >= self.tried_min {
            return None;
        }
        let seed = *self.seeds.get(self.tried)?;
        self.tried += 1;
        Some(seed)
    }
}

impl Drop for SeedSearch {
    fn drop(&mut self) {
        let name = &self.name;
        match &self.seeds[..self.tried] {
            [] => {}
            [.., seed] if std::thread::panicking() => eprintln!("CAIRN_{name}_ONLY={seed} repeats the failed seed"),
            [first, ..] => eprintln!(
                "tried {} seeds from {first}; CAIRN_{name}_ONLY=<seed> repeats one",
                self.tried
            ),
        }
    }
}

fn cpu_time() -> Duration {
    clock_gettime(ClockId::ProcessCPUTime).try_into().unwrap()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spent_budget_ends_a_search_after_its_usual_seeds() {
        let tried = |deadline| {
            let search = SeedSearch {
                name: "TEST".to_owned(),
                seeds: vec![7, 8, 9],
                tried: 0,
                tried_min: 2,
                deadline,
            };
            Vec::from_iter(search)
        };
        assert_eq!(tried(None), [7, 8, 9]);
        assert_eq!(tried(Some(cpu_time() + Duration::from_secs(3_600))), [7, 8, 9]);
        assert_eq!(tried(Some(cpu_time())), [7, 8]);
    }
}
