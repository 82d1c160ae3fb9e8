//! Values that fit into a capacity, and which value to evict next.

use super::forecast::{CLASSES, Forecast};
use super::keys::{Key, Keys, List};

/// Leased keys that are skipped in each list before the other lists are looked at.
const LEASED_SKIPPED: usize = 64;

/// How values are compared.
#[derive(Clone, Copy, Debug)]
pub(super) enum Order<'a> {
    /// The least recently used value is evicted first.
    LeastRecent,
    /// The value with the fewest expected hits per time is evicted first, which may be the new value.
    Forecast(&'a Forecast),
}

/// A selection of all known keys. `N` is the selection's number: a key can be in several.
#[derive(Debug, Default)]
pub(super) struct Selection<const N: usize> {
    /// By class, and then by the time of the last use.
    lists: [List<N>; CLASSES],
    pub bytes: u64,
    pub len: usize,
}

impl<const N: usize> Selection<N> {
    pub fn end_burst(&mut self) {
        for list in &mut self.lists {
            list.end_burst();
        }
    }

    pub fn add(&mut self, keys: &mut Keys, slot: u32) {
        keys[slot].selected[N] = true;
        self.bytes += keys[slot].bytes;
        self.len += 1;
        self.lists[keys[slot].class()].add(keys, slot);
    }

    pub fn remove(&mut self, keys: &mut Keys, slot: u32) {
        keys[slot].selected[N] = false;
        self.bytes -= keys[slot].bytes;
        self.len -= 1;
        self.lists[keys[slot].class()].remove(keys, slot);
    }

    /// The key to evict next, unless all keys are leased. `uses` is the present time, and `new` the key that was stored
    /// last.
    pub fn worst(
        &mut self,
        keys: &mut Keys,
        uses: u64,
        new: Option<u32>,
        order: Order<'_>,
        leased: &dyn Fn(u64) -> bool,
    ) -> Option<u32> {
        let worth = |key: &Key| match order {
            Order::LeastRecent => -((uses - key.used_at) as f64),
            Order::Forecast(forecast) => forecast.worth(key.class(), uses - key.used_at),
        };
        for most_skipped in [LEASED_SKIPPED, usize::MAX] {
            let mut worst: Option<(f64, u32)> = None;
            for list in &mut self.lists {
                if let Some(slot) = oldest(list, keys, most_skipped, leased) {
                    let worth = worth(&keys[slot]);
                    // A tie goes to the key with fewer turns, which is nearer to the end of a prompt.
                    if worst.is_none_or(|(least, _)| worth < least) {
                        worst = Some((worth, slot));
                    }
                }
            }
            if let Some(new) = new
                && matches!(order, Order::Forecast(_))
                && keys[new].selected[N]
                && !leased(keys[new].hash)
            {
                let worth = worth(&keys[new]);
                if worst.is_none_or(|(least, _)| worth < least) {
                    worst = Some((worth, new));
                }
            }
            if let Some((_, slot)) = worst {
                return Some(slot);
            }
        }
        None
    }
}

/// The oldest key that isn't leased. Leased keys will be read soon, and move to the other end of the list, so later
/// searches skip fewer keys.
fn oldest<const N: usize>(
    list: &mut List<N>,
    keys: &mut Keys,
    most_skipped: usize,
    leased: &dyn Fn(u64) -> bool,
) -> Option<u32> {
    for _ in 0..list.len().min(most_skipped) {
        let slot = list.oldest()?;
        if !leased(keys[slot].hash) {
            return Some(slot);
        }
        list.remove(keys, slot);
        list.add_last(keys, slot);
    }
    None
}
