//! What the routers know of one engine's cache: its KV events, a moment after it has published them.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::hash::{BuildHasherDefault, Hasher};

use cairn_blocks::BlockKey;
use cairn_fleet::engine_model::{CacheEvent, Medium};
use cairn_routing::{Micros, Reuse};

const LAG: Micros = Micros::from_ms(30);

#[derive(Default)]
pub struct View {
    coming: VecDeque<(Micros, CacheEvent)>,
    /// Copies by block hash, on the GPU and in the CPU tier. Nothing iterates over them.
    copies: [Copies; 2],
}

impl View {
    /// Takes the events that were just published, and applies those that have arrived.
    pub fn advance(&mut self, now: Micros, published: impl Iterator<Item = CacheEvent>) {
        self.coming.extend(published.map(|event| (now.plus(LAG), event)));
        while self.coming.front().is_some_and(|(due, _)| *due <= now) {
            match self.coming.pop_front().unwrap().1 {
                CacheEvent::Stored { hashes, medium, .. } => {
                    for hash in hashes {
                        *self.tier(medium).entry(hash.0).or_default() += 1;
                    }
                }
                CacheEvent::Removed { hashes, medium } => {
                    for hash in hashes {
                        if let Entry::Occupied(copies) = self.tier(medium).entry(hash.0).and_modify(|n| *n -= 1)
                            && *copies.get() == 0
                        {
                            copies.remove();
                        }
                    }
                }
                CacheEvent::Cleared => self.copies = Default::default(),
            }
        }
    }

    pub fn reuse(&self, keys: &[BlockKey], block_tokens: u32) -> Reuse {
        let leading = |tier: usize, keys: &[BlockKey]| {
            keys.iter()
                .take_while(|key| self.copies[tier].contains_key(&key.0))
                .count()
        };
        let gpu = leading(0, keys);
        Reuse {
            gpu: gpu as u32 * block_tokens,
            cpu: leading(1, &keys[gpu..]) as u32 * block_tokens,
            ..Reuse::default()
        }
    }

    fn tier(&mut self, medium: Medium) -> &mut Copies {
        &mut self.copies[usize::from(medium == Medium::Cpu)]
    }
}

type Copies = HashMap<u64, u32, BuildHasherDefault<Unhashed>>;

/// Block hashes need no further hashing.
#[derive(Default)]
struct Unhashed(u64);

impl Hasher for Unhashed {
    fn write(&mut self, bytes: &[u8]) {
        self.0 = u64::from_ne_bytes(bytes.try_into().unwrap());
    }

    fn finish(&self) -> u64 {
        self.0
    }
}
