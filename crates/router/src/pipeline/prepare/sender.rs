//! Describes the client of a request for a recording.

use std::collections::BTreeSet;

use xxhash_rust::xxh3::xxh3_64;

use super::Parsed;
use crate::config::QueueConfig;
use crate::record::Sender;

impl Parsed {
    /// The sender's hashes aren't keyed yet. `adapter` is empty for the base model.
    pub(super) fn sender(&self, adapter: &str, queue: &QueueConfig) -> Sender {
        let claim = self.claim;
        let own = self.own_targets;
        let between = claim.class.min(1)..=claim.class.max(-1);
        let classes: BTreeSet<i32> = queue.classes.values().copied().chain([claim.class]).collect();
        let places = classes.iter().filter(|class| between.contains(class)).count();
        Sender {
            is_streamed: self.streamed,
            class: claim.class.signum() * places as i32,
            tenant: claim.tenant,
            weight: claim.weight,
            adapter: (!adapter.is_empty()).then(|| xxh3_64(adapter.as_bytes())),
            targets_ms: [own.target_ttft_ms, own.target_tpot_ms],
            is_sheddable: claim.is_sheddable,
        }
    }
}
