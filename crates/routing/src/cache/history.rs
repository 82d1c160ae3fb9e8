//! The prompts that routers have sent to workers whose caches the index doesn't show.
//!
//! Routers tell each other the new part of each such prompt, once. So a conversation returns to its worker through any router.

use std::collections::VecDeque;

use cairn_blocks::BlockKey;

use super::overlay::{Overlay, OverlayId, OverlayLimits, STRIDE, SpeculativeBlocks};
use crate::Micros;
use crate::ids::Slot;

/// Minutes' worth of prompts.
const LIMITS: OverlayLimits = OverlayLimits {
    entries: 16_384,
    keys: 1_048_576,
};
/// The time for which a prompt is assumed to stay cached.
const LIFETIME: Micros = Micros::from_ms(600_000);
/// Maximum number of prompts in a frame, and of those that wait for one: enough for 50 ms at 20,000 requests a second.
pub(crate) const MAX_FRAME_PROMPTS: usize = 1_024;

/// The part of a prompt that the other routers lack.
pub(crate) struct NewPart {
    pub(crate) slot: Slot,
    /// As in [`crate::SpeculativePrefix`].
    pub(crate) first: u32,
    pub(crate) keys: Vec<BlockKey>,
}

#[derive(Debug)]
pub(crate) struct History {
    prompts: Overlay,
    /// This router's prompts since its last frame, each with the number of keys that the other routers know.
    untold: VecDeque<(OverlayId, u32)>,
}

impl Default for History {
    fn default() -> Self {
        Self {
            prompts: Overlay::new(LIMITS),
            untold: VecDeque::new(),
        }
    }
}

impl History {
    /// Adds a prompt of this router. The worker had the `known` leading blocks already.
    pub(crate) fn add(&mut self, now: Micros, slot: Slot, keys: &[BlockKey], known: u32) -> Option<OverlayId> {
        let id = self.prompts.insert(slot, keys, 0, now.plus(LIFETIME))?;
        if self.untold.len() == MAX_FRAME_PROMPTS {
            self.untold.pop_front();
        }
        // The last known key is repeated, so that a shared prefix lasts while any router uses it.
        self.untold.push_back((id, (known / STRIDE).saturating_sub(1)));
        Some(id)
    }

    /// Adds the new part of another router's prompt.
    pub(crate) fn adopt(&mut self, now: Micros, slot: Slot, first: u32, keys: &[BlockKey]) {
        self.prompts.insert_strided(slot, first, keys, now.plus(LIFETIME));
    }

    /// The prompts for the next frame, the oldest first, with about `keys_max` keys at most. The rest waits for later frames.
    pub(crate) fn take_untold(&mut self, keys_max: usize) -> Vec<NewPart> {
        let mut parts = Vec::new();
        let mut keys = 0;
        while keys < keys_max
            && let Some((id, known)) = self.untold.pop_front()
        {
            let Some(entry) = self.prompts.get(id) else { continue };
            let first = known.min(entry.keys.len() as u32 - 1);
            let new = entry.keys[first as usize..].to_vec();
            keys += new.len();
            parts.push(NewPart {
                slot: entry.slot,
                first,
                keys: new,
            });
        }
        parts
    }

    /// Finds the leading blocks of a request that each worker has been sent.
    pub(crate) fn look_up(&self, keys: &[BlockKey], out: &mut SpeculativeBlocks) {
        self.prompts.look_up_deepest(keys, out);
    }

    /// Removes a prompt that the worker didn't compute.
    pub(crate) fn withdraw(&mut self, id: OverlayId) {
        self.prompts.withdraw(id);
    }

    pub(crate) fn withdraw_worker(&mut self, slot: Slot) {
        self.prompts.withdraw_worker(slot);
    }

    pub(crate) fn expire(&mut self, now: Micros) {
        self.prompts.expire(now);
    }
}
