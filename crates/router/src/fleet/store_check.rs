//! Checks that each store names chunks by the registered rule.
//!
//! An agent sees only the hashes, and a router only the tokens. So the router keeps the start of a few prompts until
//! engines have stored the prompts, and looks for the first chunk: under the store's rule, and under other usual rules.
//! The router reports the result to the store's agent, which marks the store as degraded or exact.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairn_blocks::{BlockKey, Chain, ChunkHash, ChunkRule, ClusterSeed, Depth, Namespace, chunk_key};
use cairn_index::{DegradedReason, HolderDigest, HolderId, Incarnation, IndexState, Query, Reach, WorkerId};
use cairn_proto::v1;
use parking_lot::Mutex;

use crate::fleet::view::View;

/// Length of a round. A prompt is checked at the end of the following round.
const ROUND: Duration = Duration::from_secs(2);
/// Prompts per round. For each, up to 100,000 tokens are hashed.
const SAMPLES_MAX: usize = 4;
/// Chunk sizes that are tried in addition to the sizes of the pool's stores.
const SIZES: [u32; 9] = [16, 32, 64, 128, 256, 512, 1_024, 2_048, 4_096];
/// Values of `PYTHONHASHSEED` that are tried in addition to the seeds of the pool's stores.
const SEEDS: [u32; 5] = [0, 1, 42, 123, 1_234];
/// Tokens that are kept of a prompt.
const TOKENS_MAX: usize = 16 << 10;
/// Consecutive prompts that a store must lack before the store's rule counts as wrong.
const MISSES_MAX: u32 = 8;
/// The same once the rule has found a prompt, since a full tier may drop many new chunks in a row.
const MISSES_MAX_CONFIRMED: u32 = 64;

/// The start of a prompt.
struct Sample {
    pool: String,
    salt: String,
    tokens: Vec<u32>,
}

/// The evidence about a store from sampled prompts.
#[derive(Clone, Copy, Default)]
pub(crate) struct Evidence {
    /// The rule that finds a prompt in the store where the registered rule doesn't.
    pub detected: Option<ChunkRule>,
    is_confirmed: bool,
    misses: u32,
    /// Digests of the store's content at the end of the last three rounds, the latest first.
    digests: [Option<HolderDigest>; 3],
}

/// A store in the view.
struct Store<'a> {
    id: (WorkerId, Incarnation),
    pool: &'a str,
    rule: ChunkRule,
    holder: HolderId,
    reach: &'a Reach,
    is_mismatch: bool,
}

/// The check of all stores.
#[derive(Default)]
pub(crate) struct StoreCheck {
    samples: Mutex<Vec<Sample>>,
    evidence: Mutex<BTreeMap<(WorkerId, Incarnation), Evidence>>,
}

impl StoreCheck {
    /// Checks the offered prompts for as long as the router runs. `report` sends a result to a store's agent.
    pub(crate) async fn run(&self, view: &View, report: impl Fn(v1::Reused)) {
        loop {
            let samples = std::mem::take(&mut *self.samples.lock());
            tokio::time::sleep(ROUND).await;
            let reports = self.round(&view.index(), &samples);
            reports.into_iter().for_each(&report);
        }
    }

    /// Keeps the first prompt of a request to a pool with stores, unless this round has enough.
    pub(crate) fn offer(&self, pool: &str, salt: &str, prompts: &[Vec<u32>]) {
        if let Some(prompt) = prompts.first().filter(|prompt| prompt.len() >= SIZES[0] as usize)
            && let Some(mut samples) = self.samples.try_lock()
            && samples.len() < SAMPLES_MAX
        {
            samples.push(Sample {
                pool: pool.to_owned(),
                salt: salt.to_owned(),
                tokens: prompt[..prompt.len().min(TOKENS_MAX)].to_vec(),
            });
        }
    }

    /// The evidence about an incarnation of a store.
    pub(crate) fn evidence(&self, store: WorkerId, incarnation: Incarnation) -> Evidence {
        self.evidence
            .lock()
            .get(&(store, incarnation))
            .copied()
            .unwrap_or_default()
    }

    /// Returns a report for each store whose state in the index contradicts the samples.
    fn round(&self, index: &IndexState, samples: &[Sample]) -> Vec<v1::Reused> {
        let Some(seed) = index.registry().seed else {
            return Vec::new();
        };
        let stores = stores(index);
        let mut all = self.evidence.lock();
        let before = std::mem::take(&mut *all);
        for store in &stores {
            let mut evidence = before.get(&store.id).copied().unwrap_or_default();
            evidence.digests.rotate_right(1);
            evidence.digests[0] = Some(index.residency().holder_digest(store.holder));
            all.insert(store.id, evidence);
        }
        let mut reports = BTreeMap::new();
        for sample in samples {
            let stores: Vec<&Store<'_>> = stores.iter().filter(|store| store.pool == sample.pool).collect();
            for (store, missed) in sample.judge(index, seed, &stores, &mut all) {
                let report = v1::Reused {
                    worker: store.id.0.0,
                    missed: missed.map_or(0, |key| key.0),
                    ..v1::Reused::default()
                };
                reports.insert(store.id, (missed.is_some() != store.is_mismatch).then_some(report));
            }
        }
        reports.into_values().flatten().collect()
    }
}

impl Sample {
    /// The stores for whose rule this prompt is evidence. A store with a wrong rule comes with the key that proved the
    /// rule wrong.
    fn judge<'a>(
        &self,
        index: &IndexState,
        seed: ClusterSeed,
        stores: &[&'a Store<'a>],
        all: &mut BTreeMap<(WorkerId, Incarnation), Evidence>,
    ) -> Vec<(&'a Store<'a>, Option<BlockKey>)> {
        let has = |store: &Store<'_>, key| index.residency().match_from(store.holder, &[key], Depth(0)).0 > 0;
        let rules: BTreeSet<ChunkRule> = stores.iter().map(|store| store.rule).collect();
        let own = self.keys(seed, &rules);
        let others = LazyCell::new(|| self.keys(seed, &usual_rules(&rules)));
        let computed = LazyCell::new(|| self.computed(index, seed));
        let found = |store: &Store<'_>| own.get(&store.rule)?.iter().position(|key| has(store, *key));
        let served: Vec<&Reach> = stores
            .iter()
            .filter_map(|store| found(store).map(|_| store.reach))
            .collect();
        let mut verdicts = Vec::new();
        for &store in stores {
            let evidence = all.entry(store.id).or_default();
            if found(store).is_some() {
                (evidence.is_confirmed, evidence.misses, evidence.detected) = (true, 0, None);
                verdicts.push((store, None));
                continue;
            }
            // Engines may write to only one of several stores. A store that doesn't change isn't written to at all.
            let can_read = |host: &str| !matches!(store.reach, Reach::Host(own) if own != host);
            let is_expected = evidence.digests[0] != evidence.digests[2]
                && index.residency().holder_blocks(store.holder) > 0
                && !served.contains(&store.reach)
                && computed
                    .iter()
                    .any(|(host, tokens)| can_read(host) && *tokens >= store.rule.tokens);
            if evidence.is_confirmed && !is_expected {
                continue;
            }
            if let Some((rule, keys)) = others.iter().find(|(_, keys)| keys.iter().any(|key| has(store, *key))) {
                evidence.detected = Some(*rule);
                verdicts.push((store, Some(keys[0])));
            } else if is_expected && let Some(keys) = own.get(&store.rule) {
                evidence.misses = evidence.misses.saturating_add(1);
                if evidence.misses >= MISSES_MAX_CONFIRMED || !evidence.is_confirmed && evidence.misses >= MISSES_MAX {
                    verdicts.push((store, Some(keys[0])));
                }
            }
        }
        verdicts
    }

    /// The keys that the first chunk may have under each rule: with and without the request's salt.
    fn keys(&self, seed: ClusterSeed, rules: &BTreeSet<ChunkRule>) -> BTreeMap<ChunkRule, [BlockKey; 2]> {
        let keys = |rule: &ChunkRule| {
            let hash = *rule.hashes(self.tokens.get(..rule.tokens as usize)?).first()?;
            let salt = Some(self.salt.as_str());
            // LMCache's server always uses the salt, so an unsalted key belongs to another request.
            let salts = [salt, salt.filter(|_| rule.hash == ChunkHash::Blake3)];
            Some((*rule, salts.map(|salt| chunk_key(seed, &self.pool, salt, hash))))
        };
        rules.iter().filter_map(keys).collect()
    }

    /// The hosts whose engines have the prompt on a GPU, with the number of tokens.
    fn computed<'a>(&self, index: &'a IndexState, seed: ClusterSeed) -> Vec<(&'a str, u32)> {
        let registry = index.registry();
        let Some(pool) = registry.pools.get(&self.pool) else {
            return Vec::new();
        };
        let (block_size, pool) = (pool.spec.block_size, &self.pool);
        let namespace = Namespace {
            seed,
            pool,
            block_size,
            adapter: "",
            salt: &self.salt,
        };
        let query = Query {
            pool,
            keys: &Chain::new(namespace.root(), block_size, &self.tokens, &[]).keys,
            prompt_tokens: self.tokens.len() as u32,
            block_size,
            chunks: &[],
        };
        let mut overlaps = Vec::new();
        index.overlap(&query, &mut overlaps);
        let found = overlaps.iter().filter(|found| found.overlap.gpu > 0);
        found
            .filter_map(|found| Some((&*registry.workers.get(&found.worker)?.spec.host, found.overlap.gpu)))
            .collect()
    }
}

fn stores(index: &IndexState) -> Vec<Store<'_>> {
    let registry = index.registry();
    let stores = registry.workers.iter().filter_map(|(id, worker)| {
        // The agent of a directory checks the names itself.
        if worker.spec.directory().is_some() {
            return None;
        }
        let rule = worker.spec.chunk_rule().ok()??;
        let source = registry.sources.get(&worker.source)?;
        let holder = *source.holders.first()?;
        Some(Store {
            id: (*id, source.incarnation),
            pool: &worker.pool,
            rule,
            holder,
            reach: &registry.holders.get(&holder)?.spec.reach,
            is_mismatch: source.effective_sync_state().reason() == Some(DegradedReason::Mismatch),
        })
    });
    stores.collect()
}

/// All combinations of the usual sizes and hash functions, and of the values in `known`.
fn usual_rules(known: &BTreeSet<ChunkRule>) -> BTreeSet<ChunkRule> {
    let mut hashes = vec![ChunkHash::Blake3, ChunkHash::Sha256Cbor { seed: None }];
    hashes.extend(SEEDS.map(|seed| ChunkHash::Builtin { seed }));
    hashes.extend(SEEDS.map(|seed| ChunkHash::Sha256Cbor { seed: Some(seed) }));
    hashes.extend(known.iter().map(|rule| rule.hash));
    let sizes = known.iter().map(|rule| rule.tokens).chain(SIZES);
    sizes
        .flat_map(|tokens| hashes.iter().map(move |&hash| ChunkRule { tokens, hash }))
        .collect()
}
