//! Guesses the files of prompts whose file names routers can't compute, as with adapters, EAGLE or another hash seed.
//!
//! An engine writes a prompt's files soon after the prompt's first announcement. So when the prompt returns, all unannounced files of that
//! time count as used. The guess includes the files of simultaneous prompts. It only changes what is deleted first, and gives no credit.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use super::inventory::key;

/// Files are grouped into slots of this time.
const SLOT: Duration = Duration::from_millis(100);
/// An announcement passes the index, so it may arrive this long after the first file.
const EARLY: Duration = Duration::from_millis(200);
/// The last file is expected within this time, and a further time for each new token: 5,000 tokens a second.
const LATE: Duration = Duration::from_millis(500);
const LATE_PER_TOKEN: Duration = Duration::from_micros(200);
/// A slot is used again only after this part of the directory was written, so that the work grows with the new files.
const USED_AGAIN_AFTER_PART: u64 = 16;
/// Chunks that are remembered at least, however few files the directory has.
const CHUNKS_MIN: u64 = 4_096;

/// When the file of an announced chunk was expected.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Arrival {
    first_slot: u64,
    last_slot: u64,
    /// [`Unnamed::written`] at the announcement.
    written: u64,
}

struct Slot {
    keys: Vec<u64>,
    /// [`Unnamed::written`] at the last use.
    used: u64,
}

/// What the directory has at the moment.
pub(super) struct Stored<F> {
    pub(super) files: u64,
    /// Whether a key has a file.
    pub(super) has: F,
}

/// Times are since the Unix epoch.
#[derive(Default)]
pub(super) struct Unnamed {
    /// The chunks of prompts without any file of their names. `newer` replaces `older` when it has as many as the directory has files.
    newer: HashMap<u64, Arrival>,
    older: HashMap<u64, Arrival>,
    /// The unannounced chunks, by the key of their folder and the number of their slot.
    slots: BTreeMap<(u64, u64), Slot>,
    keys_in_slots: u64,
    /// Number of all new chunks so far.
    written: u64,
}

impl Unnamed {
    /// An announced chunk has got its first file.
    pub(super) fn expected(&mut self, chunk: u64) {
        self.written += 1;
        self.newer.remove(&chunk);
        self.older.remove(&chunk);
    }

    /// Another chunk has got its first file.
    pub(super) fn unexpected(&mut self, folder: &str, chunk: u64, at: Duration, stored: &Stored<impl Fn(u64) -> bool>) {
        self.written += 1;
        let slot = self.slots.entry((key(folder, 0), slot_of(at))).or_insert(Slot {
            keys: Vec::new(),
            used: self.written,
        });
        slot.keys.push(chunk);
        self.keys_in_slots += 1;
        if self.keys_in_slots > 2 * stored.files + CHUNKS_MIN {
            // Of a chunk that was written several times, only the newest entry stays.
            let mut seen = std::collections::HashSet::new();
            for slot in self.slots.values_mut().rev() {
                slot.keys.retain(|chunk| (stored.has)(*chunk) && seen.insert(*chunk));
            }
            self.slots.retain(|_, slot| !slot.keys.is_empty());
            self.keys_in_slots = seen.len() as u64;
        }
    }

    /// A prompt was announced whose chunks of `tokens` each have no file of their names. Returns the chunks that count as used.
    pub(super) fn announced(
        &mut self,
        folder: &str,
        (chunks, tokens): (&[u64], u32),
        now: Duration,
        stored: &Stored<impl Fn(u64) -> bool>,
    ) -> Vec<u64> {
        if self.newer.len() as u64 >= stored.files.max(CHUNKS_MIN) {
            self.older = std::mem::take(&mut self.newer);
        }
        let folder = key(folder, 0);
        let mut used = Vec::new();
        let mut new = Vec::new();
        let mut last: Option<(Arrival, bool)> = None;
        for chunk in chunks {
            let Some(arrival) = self.newer.get(chunk).or(self.older.get(chunk)).copied() else {
                new.push(*chunk);
                continue;
            };
            let holds = match last {
                Some((same, holds)) if same == arrival => holds,
                Some(_) | None => self.use_slots(folder, arrival, stored, &mut used),
            };
            last = Some((arrival, holds));
            if holds {
                self.newer.insert(*chunk, arrival);
            } else {
                new.push(*chunk);
            }
        }
        let new_tokens = u32::try_from(new.len()).unwrap_or(u32::MAX).saturating_mul(tokens);
        let arrival = Arrival {
            first_slot: slot_of(now.saturating_sub(EARLY)),
            last_slot: slot_of(now + LATE + LATE_PER_TOKEN * new_tokens),
            written: self.written,
        };
        self.newer.extend(new.into_iter().map(|chunk| (chunk, arrival)));
        used
    }

    /// Adds the chunks of an arrival to `used`. Returns `false` if they are gone, so that the engine writes them at another time.
    fn use_slots(
        &mut self,
        folder: u64,
        arrival: Arrival,
        stored: &Stored<impl Fn(u64) -> bool>,
        used: &mut Vec<u64>,
    ) -> bool {
        // A scan may not have found the files yet.
        let mut holds = self.written - arrival.written <= stored.files;
        for (_, slot) in self
            .slots
            .range_mut((folder, arrival.first_slot)..=(folder, arrival.last_slot))
        {
            if self.written - slot.used > stored.files / USED_AGAIN_AFTER_PART {
                slot.used = self.written;
                slot.keys.retain(|chunk| (stored.has)(*chunk));
                used.extend(&slot.keys);
            }
            holds |= !slot.keys.is_empty();
        }
        holds
    }
}

fn slot_of(time: Duration) -> u64 {
    u64::try_from(time.as_millis() / SLOT.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use cairn_retention::FileRetention;

    use super::*;

    /// Each file's key is the inverse of the announced one.
    #[test]
    fn returning_prompts_keep_their_files_among_others() {
        let mut unnamed = Unnamed::default();
        let mut retention = FileRetention::new(1_000);
        let keys = |prompt: u64| Vec::from_iter(4 * prompt..4 * prompt + 4);
        let mut written = std::collections::HashSet::new();
        for round in 0..5_000 {
            let now = Duration::from_millis(1_000 + 150 * round);
            // The engines never write the documents again.
            for prompt in [round % 16, 100 + round] {
                let stored = Stored {
                    files: retention.bytes(),
                    has: |chunk| retention.has_files(chunk),
                };
                let used = unnamed.announced("v1", (&keys(prompt), 256), now, &stored);
                let new = Vec::from_iter(
                    keys(prompt)
                        .into_iter()
                        .map(|key| !key)
                        .filter(|key| written.insert(*key)),
                );
                for chunk in &new {
                    unnamed.unexpected("v1", *chunk, now + Duration::from_millis(300), &stored);
                }
                retention.used(&used);
                new.into_iter().for_each(|chunk| retention.set_bytes(chunk, 1));
                retention.sweep();
            }
        }
        assert!((0..16).flat_map(keys).all(|key| retention.has_files(!key)));
        assert!(unnamed.newer.len() + unnamed.older.len() < 9_000 && unnamed.keys_in_slots < 7_000);
    }
}
