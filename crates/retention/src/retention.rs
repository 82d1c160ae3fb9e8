//! Decides which values a store keeps.
//!
//! Most KV blocks are never read again, so that evicting the least recently used blocks (LRU) wastes most of the
//! memory. Three signals predict reuse better:
//!
//! - **The turns of a conversation.** The longer a conversation is, the more likely another turn is. A key has as many
//!   turns as uses. A new key that extends a known prompt takes over the turns of the previous key.
//! - **The time since the last use.** `forecast` learns for each number of turns how likely the next use is, and when.
//!   The forecast also observes keys whose values are gone. The value with the fewest expected hits per time is
//!   evicted, which may be the new value.
//! - **The order within a prompt.** A block is only useful with all earlier blocks, so the end of a prompt is evicted
//!   first.
//!
//! [`Retention`] also follows what each of the two methods would have kept, and evicts as LRU does while LRU would have more hits.
//!
//! This module holds no values. Keys are 64-bit hashes of names, sizes are bytes, and the time is a parameter.
//! Operations take constant time, except for keys that are leased. A key needs about 110 bytes, also after the value is
//! gone.

mod forecast;
mod keys;
mod selection;

use std::collections::HashMap;
use std::time::Duration;

use forecast::Forecast;
use keys::{Key, Keys, List};
use selection::{Order, Selection};

/// The values that are kept.
const KEPT: usize = 0;
/// The values that would be kept by the forecast alone.
const BY_FORECAST: usize = 1;
/// The values that would be kept by LRU alone.
const BY_LRU: usize = 2;

/// Uses of a key within this time are one use: an engine looks for a block, and then reads it.
const ONE_USE_MS: u64 = 250;
/// A longer pause ends a burst: the next key belongs to another prompt.
const PAUSE_MS: u64 = 20;
/// The longest burst. Many engines together may never pause.
const BURST_MS: u64 = 1_000;
/// Ghost keys (remembered without a value) per kept value. On public traces, 2 is too few to learn from, and 32 gains
/// nothing.
const GONE_PER_KEPT: usize = 8;
/// Keys without a value that are always remembered: more than the blocks of one prompt.
const GONE_MIN: usize = 1 << 12;
/// Most keys without a value: about 110 MB.
const GONE_MAX: usize = 1 << 20;
/// Bytes of capacity per ghost key, so that ghost keys add little memory to a store of small values.
const CAPACITY_PER_GONE: u64 = 1 << 14;
/// Length of the window over which both methods' hit rates are averaged, in uses per kept value.
const COMPARED_PER_KEPT: f64 = 4.0;
/// Lead in hit rate at which the other method takes over.
const LEAD_NEEDED: f64 = 0.003;

/// Which values to keep.
#[derive(Debug, Default)]
pub struct Retention {
    capacity: u64,
    /// The capacity that LRU has in the comparison.
    lru_capacity: u64,
    slots: HashMap<u64, u32>,
    keys: Keys,
    kept: Selection<KEPT>,
    by_forecast: Selection<BY_FORECAST>,
    by_lru: Selection<BY_LRU>,
    /// Keys without a value, ordered by when the value was removed.
    gone: List<KEPT>,
    forecast: Forecast,
    burst: Burst,
    /// Uses of all keys.
    uses: u64,
    /// How much higher the hit rate of the forecast is than that of LRU.
    lead: f64,
    is_lru_better: bool,
}

/// Uses without a pause: usually from one prompt.
#[derive(Debug, Default)]
struct Burst {
    began_ms: u64,
    last_ms: u64,
    /// Uses of all keys when the burst began. All keys of a burst have the same age.
    began: u64,
    /// The key that was used last in this burst.
    previous: Option<u32>,
    /// Whether a key wasn't in a selection. An engine can't use keys after a miss.
    missed: [bool; keys::SELECTIONS],
}

impl Retention {
    /// Keeps values of `capacity` bytes in total.
    #[must_use]
    pub fn new(capacity: u64) -> Self {
        Self {
            capacity,
            lru_capacity: capacity,
            ..Self::default()
        }
    }

    /// Changes the capacity. The next insertion evicts what no longer fits.
    pub fn set_capacity(&mut self, bytes: u64) {
        self.set_share(bytes, bytes);
    }

    /// Sets the capacity to a share of a `whole`, whose rest has recently used values. LRU would have the whole.
    pub(crate) fn set_share(&mut self, share: u64, whole: u64) {
        self.capacity = share;
        self.lru_capacity = whole;
    }

    /// Bytes of all kept values.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.kept.bytes
    }

    /// A value was read, or found.
    pub fn hit(&mut self, key: u64, now: Duration) {
        self.used(key, now);
    }

    /// A key was requested and isn't stored.
    pub fn miss(&mut self, key: u64, now: Duration) {
        self.used(key, now);
    }

    /// A value was deleted. Does nothing for an evicted value.
    pub fn remove(&mut self, key: u64) {
        if let Some(slot) = self.slots.get(&key).copied()
            && self.keys[slot].selected[KEPT]
        {
            self.forget(slot);
        }
    }

    /// A value was stored, or replaced by a value of another size. Adds the keys to evict to `evict`, possibly the new
    /// key, which then isn't admitted. Never adds a key for which `leased` is true; if leased values alone exceed the
    /// capacity, so does [`Retention::bytes`].
    pub fn insert(&mut self, key: u64, bytes: u64, now: Duration, leased: &dyn Fn(u64) -> bool, evict: &mut Vec<u64>) {
        self.advance(now);
        let slot = if let Some(slot) = self.slots.get(&key) {
            *slot
        } else {
            // The key had no lookup, and so belongs to no prompt.
            self.begin_burst();
            self.remember(key)
        };
        self.leave(slot);
        self.keys[slot].bytes = bytes;
        let fits = bytes <= self.capacity;
        self.enter(slot, [fits || leased(key), fits, fits]);
        if !self.keys[slot].selected[KEPT] {
            evict.push(key);
        }
        self.evict(Some(slot), leased, evict);
        self.evict_compared(Some(slot));
    }

    /// Evicts what no longer fits after [`Retention::set_share`].
    pub(crate) fn shrink(&mut self, evict: &mut Vec<u64>) {
        self.evict(None, &|_| false, evict);
        self.evict_compared(None);
    }

    /// Evicts until the kept values fit.
    fn evict(&mut self, new: Option<u32>, leased: &dyn Fn(u64) -> bool, evict: &mut Vec<u64>) {
        let order = if self.is_lru_better {
            Order::LeastRecent
        } else {
            Order::Forecast(&self.forecast)
        };
        while self.kept.bytes > self.capacity
            && let Some(slot) = self.kept.worst(&mut self.keys, self.uses, new, order, leased)
        {
            evict.push(self.keys[slot].hash);
            self.kept.remove(&mut self.keys, slot);
            self.gone.add_last(&mut self.keys, slot);
        }
    }

    /// Evicts what each method alone would have evicted.
    fn evict_compared(&mut self, new: Option<u32>) {
        let (keys, uses) = (&mut self.keys, self.uses);
        let forecast = Order::Forecast(&self.forecast);
        while self.by_forecast.bytes > self.capacity
            && let Some(slot) = self.by_forecast.worst(keys, uses, new, forecast, &|_| false)
        {
            self.by_forecast.remove(keys, slot);
        }
        while self.by_lru.bytes > self.lru_capacity
            && let Some(slot) = self.by_lru.worst(keys, uses, new, Order::LeastRecent, &|_| false)
        {
            self.by_lru.remove(keys, slot);
        }
    }

    /// Counts a use of a key, whether the value is kept or not.
    fn used(&mut self, key: u64, now: Duration) {
        self.advance(now);
        let slot = if let Some(slot) = self.slots.get(&key).copied() {
            self.used_again(slot);
            slot
        } else {
            self.remember(key)
        };
        self.burst.previous = Some(slot);
    }

    fn used_again(&mut self, slot: u32) {
        let now_ms = self.burst.last_ms;
        let key = self.keys[slot];
        let counts = now_ms - key.counted_ms >= ONE_USE_MS;
        if !counts && key.used_at == self.burst.began {
            return;
        }
        self.leave(slot);
        if counts {
            self.uses += 1;
            self.compare(key.selected);
            self.forecast.used_again(key.class(), self.uses - key.used_at);
            self.keys[slot].turns = key.turns.saturating_add(1);
            self.keys[slot].counted_ms = now_ms;
        }
        if counts && key.selected[KEPT] && key.bytes <= self.capacity {
            // A method that had evicted the value would get the value again now.
            self.enter(slot, [true; keys::SELECTIONS]);
            self.evict_compared(Some(slot));
        } else {
            self.enter(slot, key.selected);
        }
    }

    /// Compares the methods. Only hits before the first miss count, since an engine can't use the others.
    fn compare(&mut self, selected: [bool; keys::SELECTIONS]) {
        for (missed, selected) in self.burst.missed.iter_mut().zip(selected) {
            *missed |= !selected;
        }
        let hit = |selection: usize| f64::from(u8::from(!self.burst.missed[selection]));
        let lead = hit(BY_FORECAST) - hit(BY_LRU);
        self.lead += (lead - self.lead) / (self.kept.len as f64 * COMPARED_PER_KEPT).max(1_024.0);
        if self.lead.abs() > LEAD_NEEDED {
            self.is_lru_better = self.lead < 0.0;
        }
    }

    /// Adds a key that is used for the first time, or was forgotten.
    fn remember(&mut self, hash: u64) -> u32 {
        self.uses += 1;
        self.compare([false; keys::SELECTIONS]);
        // A key's only successor continues the conversation. After a prefix that many prompts share, each key begins a
        // new conversation.
        let turns = self.burst.previous.map_or(1, |previous| {
            let previous = &mut self.keys[previous];
            previous.branches = previous.branches.saturating_add(1);
            (previous.turns / previous.branches).max(1)
        });
        let slot = self.keys.add(Key::new(hash, turns, self.burst.last_ms));
        self.slots.insert(hash, slot);
        self.enter(slot, [false; keys::SELECTIONS]);
        let most = (self.kept.len * GONE_PER_KEPT)
            .min(usize::try_from(self.capacity / CAPACITY_PER_GONE).unwrap_or(GONE_MAX))
            .clamp(GONE_MIN, GONE_MAX);
        while self.gone.len() > most
            && let Some(oldest) = self.gone.oldest()
            && oldest != slot
        {
            self.forget(oldest);
        }
        slot
    }

    fn forget(&mut self, slot: u32) {
        self.leave(slot);
        self.slots.remove(&self.keys[slot].hash);
        self.keys.free(slot);
        if self.burst.previous == Some(slot) {
            self.burst.previous = None;
        }
    }

    /// Takes a key out of all lists and sums before a change. The key has to [enter](Self::enter) the lists again or be
    /// freed.
    fn leave(&mut self, slot: u32) {
        let key = self.keys[slot];
        let keys = &mut self.keys;
        self.forecast.end(key.class(), key.used_at);
        if key.selected[KEPT] {
            self.kept.remove(keys, slot);
        } else {
            self.gone.remove(keys, slot);
        }
        if key.selected[BY_FORECAST] {
            self.by_forecast.remove(keys, slot);
        }
        if key.selected[BY_LRU] {
            self.by_lru.remove(keys, slot);
        }
    }

    /// Adds a key to these selections, as used in this burst.
    fn enter(&mut self, slot: u32, selected: [bool; keys::SELECTIONS]) {
        let keys = &mut self.keys;
        keys[slot].used_at = self.burst.began;
        self.forecast.begin(keys[slot].class(), self.burst.began);
        if selected[KEPT] {
            self.kept.add(keys, slot);
        } else {
            self.gone.add_last(keys, slot);
        }
        if selected[BY_FORECAST] {
            self.by_forecast.add(keys, slot);
        }
        if selected[BY_LRU] {
            self.by_lru.add(keys, slot);
        }
    }

    fn advance(&mut self, now: Duration) {
        let now_ms = u64::try_from(now.as_millis())
            .unwrap_or(u64::MAX)
            .max(self.burst.last_ms);
        if now_ms - self.burst.last_ms > PAUSE_MS || now_ms - self.burst.began_ms >= BURST_MS {
            self.burst.began_ms = now_ms;
            self.begin_burst();
        }
        self.burst.last_ms = now_ms;
        self.forecast.advance(self.uses, self.kept.len as u64);
    }

    fn begin_burst(&mut self) {
        self.burst.began = self.uses;
        self.burst.previous = None;
        self.burst.missed = [false; keys::SELECTIONS];
        self.kept.end_burst();
        self.by_forecast.end_burst();
        self.by_lru.end_burst();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Conversations among prompts that never come back: LRU loses the conversations.
    #[test]
    #[ignore = "slow; `cargo xtask verify` runs it"]
    fn forecast_takes_over_when_it_would_have_more_hits() {
        let mut retention = Retention::new(200);
        (retention.is_lru_better, retention.lead) = (true, -0.1);
        let mut stored = std::collections::HashSet::new();
        for second in 0..20_000 {
            let first = match second % 4 {
                0 => second / 4 % 10 * 100,
                1 => 5_000,
                _ => 1_000_000 + second * 100,
            };
            let now = Duration::from_secs(second);
            for key in first..first + 10 {
                retention.used(key, now);
            }
            let mut evicted = Vec::new();
            for key in first..first + 10 {
                if stored.insert(key) {
                    retention.insert(key, 1, now, &|_| false, &mut evicted);
                }
            }
            for key in evicted {
                stored.remove(&key);
            }
        }
        assert!(!retention.is_lru_better && retention.lead > 0.2, "{}", retention.lead);
    }
}
