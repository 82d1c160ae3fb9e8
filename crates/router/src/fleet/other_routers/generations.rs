//! A map of bounded size that keeps the entries in use. Clients choose the keys.

use std::collections::HashMap;
use std::hash::Hash;

/// Entries in each of the two generations.
pub(super) const GENERATION_MAX: usize = 50_000;

pub(super) struct Generations<K, V> {
    recent: HashMap<K, V>,
    older: HashMap<K, V>,
}

impl<K, V> Default for Generations<K, V> {
    fn default() -> Self {
        Self {
            recent: HashMap::new(),
            older: HashMap::new(),
        }
    }
}

impl<K: Copy + Eq + Hash, V> Generations<K, V> {
    /// Doesn't count as a use.
    pub(super) fn get(&self, key: K) -> Option<&V> {
        self.recent.get(&key).or_else(|| self.older.get(&key))
    }

    pub(super) fn get_or_insert_with(&mut self, key: K, new: impl FnOnce() -> V) -> &mut V {
        if self.recent.len() >= GENERATION_MAX {
            self.older = std::mem::take(&mut self.recent);
        }
        let entry = self.recent.entry(key);
        entry.or_insert_with(|| self.older.remove(&key).unwrap_or_else(new))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flood_is_bounded_and_keeps_entries_in_use() {
        let mut map = Generations::default();
        map.get_or_insert_with(0, || "first");
        for number in 1..3 * GENERATION_MAX {
            map.get_or_insert_with(if number % 10_000 == 0 { 0 } else { number }, || "later");
        }
        assert_eq!([map.get(0), map.get(1)], [Some(&"first"), None]);
        assert!(map.recent.len() + map.older.len() <= 2 * GENERATION_MAX);
    }
}
