//! Translates LMCache's events to changes of the index.
//!
//! LMCache stores a chunk in parts: one for each worker and group of layers. The index has the chunk once the part of
//! the last worker on the host is stored, and until any part is removed. LMCache removes the parts of a chunk at nearly
//! the same time, and reads all parts. So reads of that part also show chunks whose store was lost.

use std::collections::BTreeMap;

use cairn_blocks::{ChunkRule, ClusterSeed, chunk_key};

use super::messages::{EventBatch, EventType};
use super::stream::{Change, ChangeKind};

/// The changes of one batch, by name of the pool.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Translated {
    pub(super) changes: BTreeMap<String, Vec<Change>>,
    /// Models that no pool serves.
    pub(super) unknown_models: Vec<String>,
    /// What contradicts the configured chunk rule, and the remedy.
    pub(super) mismatch: Option<String>,
}

/// Translates a batch. `pool_of` returns the pool of a model.
pub(super) fn translate(
    batch: &EventBatch,
    seed: ClusterSeed,
    rule: ChunkRule,
    pool_of: impl Fn(&str) -> Option<String>,
) -> Translated {
    let mut translated = Translated::default();
    let kind = match batch.event_type {
        EventType::Store => ChangeKind::Add,
        EventType::Delete => ChangeKind::Remove,
        EventType::Access => ChangeKind::Confirm,
        EventType::Config => return translated,
    };
    let mut pools: BTreeMap<&str, Option<String>> = BTreeMap::new();
    for entry in &batch.entries {
        let key = &entry.key;
        if key.object_group_id != 0 || kind != ChangeKind::Remove && !key.is_last_on_host() {
            continue;
        }
        // The handler has checked all keys.
        let Some(hash) = key.hash() else { continue };
        if translated.mismatch.is_none() && !entry.token_ids.is_empty() {
            translated.mismatch = mismatch(rule, &entry.token_ids, entry.token_offset, hash);
        }
        let model = key.model_name.as_str();
        let Some(pool) = pools.entry(model).or_insert_with(|| pool_of(model)) else {
            continue;
        };
        let key = chunk_key(seed, pool, Some(&key.cache_salt), hash);
        match translated.changes.get_mut(pool) {
            Some(changes) => changes.push(Change { key, kind }),
            None => {
                translated.changes.insert(pool.clone(), vec![Change { key, kind }]);
            }
        }
    }
    let unknown = pools.iter().filter(|(_, pool)| pool.is_none());
    translated.unknown_models = unknown.map(|(model, _)| (*model).to_owned()).collect();
    translated
}

/// Compares a chunk with the rule. Only the hash of a prompt's first chunk can be computed from the chunk's tokens
/// alone.
fn mismatch(rule: ChunkRule, tokens: &[u32], offset: i64, hash: u64) -> Option<String> {
    let remedy = "set lmcache_chunks as the LMCache servers have --chunk-size and --hash-algorithm";
    if tokens.len() != rule.tokens as usize {
        return Some(format!(
            "chunks have {} tokens, not {}; {remedy}",
            tokens.len(),
            rule.tokens
        ));
    }
    let is_other = offset == 0 && rule.hashes(tokens).first() != Some(&hash);
    is_other.then(|| format!("chunks have other hashes than `{rule}` gives; {remedy}"))
}

#[cfg(test)]
mod tests {
    use cairn_blocks::BlockKey;

    use super::super::messages::{CacheTier, EventEntry, ObjectKey};
    use super::*;

    const SEED: ClusterSeed = ClusterSeed(7);

    fn rule() -> ChunkRule {
        "chunk=256; hash=blake3".parse().unwrap()
    }

    fn entry(model: &str, hash: u64, kv_rank: u64, salt: &str) -> EventEntry {
        EventEntry {
            key: ObjectKey {
                chunk_hash_hex: format!("{hash:016x}{}", "5a".repeat(24)),
                model_name: model.to_owned(),
                kv_rank,
                object_group_id: 0,
                cache_salt: salt.to_owned(),
            },
            token_ids: Vec::new(),
            token_offset: -1,
        }
    }

    fn batch(event_type: EventType, entries: Vec<EventEntry>) -> EventBatch {
        EventBatch {
            instance_id: "mp".to_owned(),
            incarnation: 1,
            seq: 1,
            event_type,
            tier: CacheTier::L1,
            entries,
            shared: false,
            backend: "dram".to_owned(),
        }
    }

    fn check(batch: &EventBatch, expect: &[(&str, BlockKey, ChangeKind)]) {
        let pool_of = |model: &str| (model != "unknown").then(|| format!("pool-{model}"));
        let translated = translate(batch, SEED, rule(), pool_of);
        let changes = translated
            .changes
            .iter()
            .flat_map(|(pool, changes)| changes.iter().map(|change| (pool.as_str(), change.key, change.kind)));
        assert_eq!(changes.collect::<Vec<_>>(), expect);
    }

    #[test]
    fn chunk_is_complete_with_its_last_part_and_gone_with_any() {
        let ranks = [0x0200_0200, 0x0201_0201];
        let parts = || ranks.map(|rank| entry("m", 9, rank, "")).to_vec();
        let key = chunk_key(SEED, "pool-m", None, 9);
        check(&batch(EventType::Store, parts()), &[("pool-m", key, ChangeKind::Add)]);
        check(&batch(EventType::Store, parts()[..1].to_vec()), &[]);
        check(
            &batch(EventType::Access, parts()),
            &[("pool-m", key, ChangeKind::Confirm)],
        );
        let removed = ("pool-m", key, ChangeKind::Remove);
        check(&batch(EventType::Delete, parts()), &[removed, removed]);
    }

    #[test]
    fn salts_and_pools_have_keys_of_their_own() {
        let one = 0x0100_0100;
        let entries = vec![
            entry("a", 9, one, "tenant"),
            entry("b", 9, one, ""),
            entry("unknown", 9, one, ""),
        ];
        let salted = chunk_key(SEED, "pool-a", Some("tenant"), 9);
        let plain = chunk_key(SEED, "pool-b", None, 9);
        let stored = batch(EventType::Store, entries);
        check(
            &stored,
            &[("pool-a", salted, ChangeKind::Add), ("pool-b", plain, ChangeKind::Add)],
        );
        assert_eq!(
            translate(&stored, SEED, rule(), |_| None).unknown_models,
            ["a", "b", "unknown"]
        );
    }

    #[test]
    fn other_chunk_sizes_and_hashes_are_noticed() {
        let tokens: Vec<u32> = (0..256).collect();
        let right = rule().hashes(&tokens)[0];
        let found = |hash, tokens: &[u32], token_offset| {
            let mut stored = entry("m", hash, 0x0100_0100, "");
            (stored.token_ids, stored.token_offset) = (tokens.to_vec(), token_offset);
            let stored = batch(EventType::Store, vec![stored]);
            translate(&stored, SEED, rule(), |_| None).mismatch
        };
        assert_eq!(found(right, &tokens, 0), None);
        assert_eq!(found(right + 1, &tokens, 256), None);
        assert!(found(right + 1, &tokens, 0).unwrap().contains("hashes"));
        assert!(found(right, &tokens[..128], 0).unwrap().contains("128 tokens"));
    }
}
