//! The paths from which engines have had each adapter. An engine starts with the adapters of its flags, which may have been replaced since.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_64;

/// Records of this number take a megabyte of the router's memory file.
const RECORDS_MAX: usize = 16_384;

/// What is known of one path of an adapter. Times are in ms since the Unix epoch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct PathRecord {
    /// When an engine first listed it.
    pub listed_ms: u64,
    /// When a running engine last loaded it; 0 if never.
    pub loaded_ms: u64,
}

impl PathRecord {
    /// When the path was last brought into use. A mere listing doesn't renew that.
    pub(super) fn came_ms(self) -> u64 {
        self.listed_ms.max(self.loaded_ms)
    }
}

/// The records by a hash of pool, name and path.
#[derive(Default)]
pub(crate) struct AdapterHistory(Mutex<BTreeMap<u64, PathRecord>>);

impl AdapterHistory {
    /// Adds what engines show of a path now. Returns all that is known of it.
    pub(super) fn note(&self, pool: &str, name: &str, path: &str, shown: PathRecord) -> PathRecord {
        let key = xxh3_64(format!("{pool}\0{name}\0{path}").as_bytes());
        let mut records = self.0.lock();
        let record = records.entry(key).or_insert(shown);
        record.listed_ms = record.listed_ms.min(shown.listed_ms);
        record.loaded_ms = record.loaded_ms.max(shown.loaded_ms);
        *record
    }

    /// Drops the oldest records beyond the limit. A trainer loads a new path in each step, so the paths that no running engine has
    /// loaded stay longest.
    pub(super) fn trim(&self) {
        let mut records = self.0.lock();
        let Some(excess) = records.len().checked_sub(RECORDS_MAX + 1) else {
            return;
        };
        let worth = |key: u64, record: PathRecord| (record.loaded_ms == 0, record.came_ms(), key);
        let mut worths = Vec::from_iter(records.iter().map(|(key, record)| worth(*key, *record)));
        let (_, &mut last_dropped, _) = worths.select_nth_unstable(excess);
        records.retain(|key, record| worth(*key, *record) > last_dropped);
    }

    /// The key and the fields of each record, for the memory file.
    pub(super) fn rows(&self) -> Vec<[u64; 3]> {
        let records = self.0.lock();
        Vec::from_iter(
            records
                .iter()
                .map(|(key, record)| [*key, record.listed_ms, record.loaded_ms]),
        )
    }

    /// Takes over the [rows](Self::rows) of an earlier run.
    pub(super) fn restore(&self, rows: &[[u64; 3]]) {
        let record = |&[key, listed_ms, loaded_ms]: &[u64; 3]| (key, PathRecord { listed_ms, loaded_ms });
        self.0.lock().extend(rows.iter().map(record));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_of_the_flags_outlasts_a_trainers_steps() {
        let history = AdapterHistory::default();
        let note = |path: &str, listed_ms, loaded_ms| history.note("p", "x", path, PathRecord { listed_ms, loaded_ms });
        note("/flags", 1, 0);
        for step in 2..RECORDS_MAX as u64 + 9 {
            note(&step.to_string(), step, step);
        }
        history.trim();
        assert_eq!(history.rows().len(), RECORDS_MAX);
        assert_eq!(note("/flags", u64::MAX, 0).came_ms(), 1);
    }
}
