//! Answers which stores have a chunk.

use cairn_blocks::{ChunkRule, chunk_key};
use cairn_index::{HolderId, IndexState, Reach, Tier};

use crate::node::Node;

use super::messages::{CacheTier, KeyPlacements, Lookup, LookupResult, ObjectKey, Placement};
use super::names::{self, Cache};
use super::registry::pool_of;

/// Largest number of tokens and of workers in a request, as in LMCache.
const TOKENS_MAX: usize = 1_000_000;
const WORKERS_MAX: u64 = 255;
/// Most keys in a response; a prompt of a million tokens has 31,000 for eight workers. Each takes about 300 bytes.
const KEYS_MAX: usize = 1 << 17;
/// Keys that are looked up at once. The index applies no changes meanwhile.
const KEYS_PER_READ: usize = 1_024;

/// Finds the stores that have the requested chunks.
///
/// # Errors
/// What is wrong with the request.
pub(super) async fn lookup(node: &Node, rule: ChunkRule, request: Lookup) -> Result<LookupResult, String> {
    let (chunks, keys) = match (request.keys.is_empty(), request.token_ids.is_empty()) {
        (false, true) => (request.keys.len(), request.keys),
        (true, false) => keys_of(rule, &request)?,
        (true, true) | (false, false) => return Err("send either keys or token_ids".to_owned()),
    };
    if keys.len() > KEYS_MAX {
        return Err(too_many_keys());
    }
    let (mut results, mut depths) = (Vec::with_capacity(keys.len()), Vec::new());
    let mut keys = keys.into_iter();
    while keys.len() > 0 {
        node.consensus.read(|index| {
            results.extend(keys.by_ref().take(KEYS_PER_READ).map(|key| KeyPlacements {
                placements: placements(index, &key, &mut depths).unwrap_or_default(),
                key,
                token_ids: [],
                access_count: 0,
            }));
        });
        tokio::task::yield_now().await;
    }
    Ok(LookupResult { chunks, results })
}

fn too_many_keys() -> String {
    format!("the request has more than {KEYS_MAX} keys, one for each chunk and worker; look up fewer tokens")
}

/// The keys of a prompt's complete chunks: one for each chunk and worker.
fn keys_of(rule: ChunkRule, request: &Lookup) -> Result<(usize, Vec<ObjectKey>), String> {
    if request.model_name.is_empty() {
        return Err("model_name is required with token_ids".to_owned());
    }
    if request.token_ids.len() > TOKENS_MAX {
        return Err(format!("token_ids has more than {TOKENS_MAX} tokens"));
    }
    if request.world_size == 0 || request.world_size > WORKERS_MAX {
        return Err(format!("world_size must be from 1 to {WORKERS_MAX}"));
    }
    let workers = request.world_size;
    let hashes = rule.hashes(&request.token_ids);
    if hashes.len() as u64 * workers > KEYS_MAX as u64 {
        return Err(too_many_keys());
    }
    let key = |hash: &u64, worker: u64| ObjectKey {
        chunk_hash_hex: format!("{hash:016x}"),
        model_name: request.model_name.clone(),
        kv_rank: workers << 24 | worker << 16 | workers << 8 | worker,
        object_group_id: 0,
        cache_salt: request.cache_salt.clone(),
    };
    let keys = hashes
        .iter()
        .flat_map(|hash| (0..workers).map(move |worker| key(hash, worker)));
    Ok((hashes.len(), keys.collect()))
}

/// The stores that have a key; `None` if the model or hash is unknown.
fn placements(index: &IndexState, key: &ObjectKey, depths: &mut Vec<u32>) -> Option<Vec<Placement>> {
    let registry = index.registry();
    let pool = pool_of(registry, &key.model_name)?;
    let chunk = chunk_key(registry.seed?, &pool.name, Some(&key.cache_salt), key.hash()?);
    index.residency().match_prefix(&[chunk], depths);
    let holders = (0u32..).zip(depths.iter()).filter(|(_, depth)| **depth > 0);
    let placement = |(id, _): (u32, &u32)| {
        let holder = registry.holders.get(&HolderId(id))?;
        let source = registry.sources.get(&holder.source)?;
        let (instance, cache) = match names::parse(&source.name) {
            Some((instance, cache)) => (instance, Some(cache)),
            None => (source.name.as_str(), None),
        };
        Some(Placement {
            instance_id: instance.to_owned(),
            incarnation: match cache {
                Some(Cache::L1 { run }) => run,
                Some(Cache::L2 | Cache::SharedL2) | None => 0,
            },
            tier: match (cache, holder.spec.tier) {
                (Some(Cache::L1 { .. }), _) | (None, Tier::Gpu | Tier::Cpu) => CacheTier::L1,
                (Some(Cache::L2 | Cache::SharedL2), _) | (None, Tier::Shared) => CacheTier::L2,
            },
            backend: if cache.is_some() { "lmcache" } else { "resp" },
            size_bytes: 0,
            shared: holder.spec.reach == Reach::Pool,
        })
    };
    Some(holders.filter_map(placement).collect())
}
