//! Bloom filters of a tier's keys. Siblings read the filters, and query only the hosts that may have a key.

use std::time::{Duration, Instant};

use bloomfilter::Bloom;
use bytes::Bytes;
use tokio::sync::Mutex;

use crate::partition::{Partition, UserId};

/// False-positive rate of a filter. This rate takes 9.6 bits per key.
const FALSE_POSITIVES: f64 = 0.01;
/// Largest filter that is accepted from a sibling: 50 million keys.
pub const FILTER_BYTES_MAX: usize = 64 << 20;
/// Number of hash functions of a filter with this rate, and some more.
const HASHES_MAX: u32 = 32;
/// Minimum ratio of a filter's lifetime to its build time, so that large filters don't keep a CPU busy.
const USED_PER_MADE: u32 = 10;
/// Names that are added between two pauses in which others may use the partition.
const BATCH: usize = 4_096;

/// A filter that a sibling sent.
pub struct Filter(Bloom<[u8]>);

impl Filter {
    /// Reads a filter. `None`: the filter is damaged, or of another version.
    pub fn read(bytes: Vec<u8>) -> Option<Self> {
        let bloom = Bloom::<[u8]>::from_bytes(bytes).ok()?;
        // `is_empty` would say whether the filter has no keys.
        let bits = bloom.len();
        let valid = bits > 0 && (1..=HASHES_MAX).contains(&bloom.number_of_hash_functions());
        valid.then_some(Self(bloom))
    }

    /// Whether the sibling may have a key.
    pub fn may_have(&self, name: &[u8]) -> bool {
        self.0.check(name)
    }
}

/// The filter of a user's keys in this tier, built at a sibling's request.
pub struct PublishedFilter {
    /// How long a filter is used before a rebuild.
    age_max: Duration,
    current: Mutex<Option<Current>>,
}

struct Current {
    used_until: Instant,
    /// The user's change count at build time, which identifies the filter.
    changes: u64,
    bytes: Bytes,
}

impl PublishedFilter {
    /// A filter that is made again after `age_max`, if a key has changed.
    pub fn new(age_max: Duration) -> Self {
        Self {
            age_max,
            current: Mutex::new(None),
        }
    }

    /// The current filter and its version.
    pub async fn get(&self, partition: &Partition, user: UserId) -> (u64, Bytes) {
        let mut current = self.current.lock().await;
        let usage = partition.usage(user);
        if let Some(current) = &*current
            && (current.changes == usage.changes || Instant::now() < current.used_until)
        {
            return (current.changes, current.bytes.clone());
        }
        let begun = Instant::now();
        let bytes = make(partition, user, usage.keys).await;
        *current = Some(Current {
            used_until: begun + self.age_max.max(begun.elapsed() * USED_PER_MADE),
            changes: usage.changes,
            bytes: bytes.clone(),
        });
        (usage.changes, bytes)
    }
}

async fn make(partition: &Partition, user: UserId, keys: u64) -> Bytes {
    let keys = usize::try_from(keys).unwrap_or(usize::MAX).max(64);
    let seed: [u8; 32] = rand::random();
    let Ok(mut bloom) = Bloom::<[u8]>::new_for_fp_rate_with_seed(keys, FALSE_POSITIVES, &seed) else {
        return Bytes::new();
    };
    let mut cursor = 0;
    loop {
        let (next, names) = partition.scan(user, cursor, BATCH);
        for name in names {
            bloom.set(&name);
        }
        if next == 0 {
            return bloom.into_bytes().into();
        }
        cursor = next;
        tokio::task::yield_now().await;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::memory::Memory;

    async fn add(partition: &Partition, memory: &Arc<Memory>, names: std::ops::Range<u32>) {
        for name in names {
            let value = Arc::new(memory.reserve(0).await.finish().unwrap());
            partition.store(0, &name.to_be_bytes(), value, None, Duration::ZERO);
        }
    }

    #[tokio::test]
    async fn filter_has_all_keys_and_few_others() {
        let memory = Memory::new(64 << 20);
        let partition = Partition::new(64 << 20, Duration::from_secs(1), 1);
        let published = PublishedFilter::new(Duration::ZERO);
        add(&partition, &memory, 0..20_000).await;
        let (version, bytes) = published.get(&partition, 0).await;
        assert!(bytes.len() < 20_000 * 10 / 8 + 100);
        let filter = Filter::read(bytes.to_vec()).unwrap();
        assert!((0..20_000_u32).all(|name| filter.may_have(&name.to_be_bytes())));
        let wrong = (20_000..40_000_u32)
            .filter(|name| filter.may_have(&name.to_be_bytes()))
            .count();
        assert!(wrong < 400, "{wrong} false positives of 20,000");
        assert_eq!(published.get(&partition, 0).await.0, version);
        add(&partition, &memory, 20_000..20_001).await;
        let is_new = async || published.get(&partition, 0).await.0 != version;
        cairn_testkit::eventually("the filter is made again", is_new).await;
    }

    #[test]
    fn damaged_filters_are_rejected() {
        assert!(Filter::read(Vec::new()).is_none());
        assert!(Filter::read(vec![0; 200]).is_none());
        let mut bytes = Bloom::<[u8]>::new_for_fp_rate_with_seed(100, 0.01, &[1; 32])
            .unwrap()
            .into_bytes();
        assert!(Filter::read(bytes.clone()).is_some());
        bytes.truncate(bytes.len() / 2);
        assert!(Filter::read(bytes).is_none());
    }
}
