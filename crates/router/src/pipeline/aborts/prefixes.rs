//! The ids that trainers have aborted. As in SGLang, each id matches as a prefix.

use std::collections::{BTreeMap, HashMap, VecDeque};

use cairn_routing::Micros;
use serde_json::Value;
use xxhash_rust::xxh3::xxh3_64;

/// Number of aborted ids that are remembered. The matching requests notice within moments.
const IDS_MAX: usize = 16_384;

/// The length and the hash of an id.
type Key = (usize, u64);

/// The latest aborts.
#[derive(Default)]
pub(super) struct Prefixes {
    times: HashMap<Key, Micros>,
    order: VecDeque<Key>,
    /// Number of ids of each length. A trainer's ids have few lengths, so a lookup needs few hashes.
    lengths: BTreeMap<usize, usize>,
}

impl Prefixes {
    pub(super) fn insert(&mut self, prefix: &[u8], now: Micros) {
        let key = (prefix.len(), xxh3_64(prefix));
        if self.times.insert(key, now).is_none() {
            self.order.push_back(key);
            *self.lengths.entry(key.0).or_default() += 1;
        }
        if self.order.len() > IDS_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            self.times.remove(&oldest);
            self.lengths.entry(oldest.0).and_modify(|count| *count -= 1);
            self.lengths.retain(|_, count| *count > 0);
        }
    }

    /// The time of the latest abort that includes an id.
    pub(super) fn latest(&self, id: &[u8]) -> Option<&Micros> {
        let lengths = self.lengths.range(..=id.len());
        lengths
            .filter_map(|(&length, _)| self.times.get(&(length, xxh3_64(&id[..length]))))
            .max()
    }
}

/// The prefix that all ids of a request share. A batch waits as one request, so only an abort of all parts ends the
/// batch.
pub(super) fn common_prefix(ids: &Value) -> Vec<u8> {
    let ids = ids.as_array().map_or(std::slice::from_ref(ids), Vec::as_slice);
    let shared = ids
        .iter()
        .map(|id| id.as_str().unwrap_or_default().as_bytes())
        .reduce(|shared, id| &shared[..shared.iter().zip(id).take_while(|(a, b)| a == b).count()]);
    shared.unwrap_or_default().to_vec()
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};
    use serde_json::json;

    use super::*;

    #[test]
    fn aborts_match_like_starts_with() {
        let mut random = SmallRng::seed_from_u64(1);
        let mut id = |least| -> Vec<u8> {
            let length = random.random_range(least..9);
            (0..length).map(|_| random.random_range(b'a'..b'd')).collect()
        };
        let mut prefixes = Prefixes::default();
        let mut all = Vec::new();
        for now in (0..300).map(Micros) {
            all.push((id(2), now));
            prefixes.insert(&all[all.len() - 1].0, now);
            let asked = id(0);
            let expected = all.iter().rfind(|(prefix, _)| asked.starts_with(prefix));
            assert_eq!(prefixes.latest(&asked), expected.map(|(_, time)| time));
        }
    }

    #[test]
    fn oldest_abort_is_forgotten() {
        let mut prefixes = Prefixes::default();
        prefixes.insert(b"old", Micros(1));
        for number in 0..IDS_MAX {
            assert!(prefixes.latest(b"older").is_some());
            prefixes.insert(format!("{number:08}").as_bytes(), Micros(2));
        }
        assert_eq!((prefixes.latest(b"older"), prefixes.lengths.len()), (None, 1));
    }

    #[test]
    fn batch_has_the_prefix_of_all_its_ids() {
        for (ids, expected) in [
            (json!("a-1"), "a-1"),
            (json!(["a-10", "a-11", "a-2"]), "a-"),
            (json!(["a", 7]), ""),
            (json!([]), ""),
            (json!(null), ""),
        ] {
            assert_eq!(common_prefix(&ids), expected.as_bytes(), "{ids}");
        }
    }
}
