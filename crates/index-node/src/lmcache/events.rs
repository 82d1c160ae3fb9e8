//! The path of LMCache's events to the index.

use std::collections::BTreeMap;

use cairn_blocks::{BlockKey, ClusterSeed, Depth, chunk_root};
use cairn_index::{Batch, BatchOutcome, DegradedReason, HolderId, IndexState, RegisterOutcome, Seq, SyncState};
use tonic::Status;

use super::coordinator::{Coordinator, Stream};
use super::link;
use super::messages::{EventBatch, EventsResult, Registration};
use super::names::Cache;
use super::registry::{self, KnownSource};
use super::stream::{AFTER_GAP, Admission, Change, ChangeKind, ops};
use super::translate::translate;

/// Attempts to commit the events of a request. More than one is needed if another node has handled the instance since.
const ATTEMPTS: usize = 3;

/// Changes of one source that are to be committed.
#[derive(Default)]
struct Work {
    changes: Vec<Change>,
    after_gap: bool,
    /// Commit a batch even without changes, so that other nodes see who handles the instance now.
    takes_over: bool,
    /// The chunks don't follow the configured rule.
    mismatch: bool,
    redis: Option<Redis>,
}

/// An L2 that evicts chunks without telling LMCache.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Redis {
    /// An agent reports the store's chunks, so LMCache's events are left out.
    Followed,
    /// LMCache's events are all that the index has.
    Unfollowed,
}

/// The state of a source with chunks of [`Redis::Unfollowed`].
const WITHOUT_EVICTIONS: SyncState = SyncState::Degraded(DegradedReason::NoEvents);
const MISMATCH: SyncState = SyncState::Degraded(DegradedReason::Mismatch);

impl Work {
    /// Whether an agent has taken over the chunks of a source.
    fn hands_over(&self, before: SyncState) -> bool {
        self.redis == Some(Redis::Followed) && before == WITHOUT_EVICTIONS
    }

    /// The state of the source after this work. What the operator has to correct comes before a gap.
    fn state(&self, before: SyncState) -> SyncState {
        if self.mismatch {
            MISMATCH
        } else if self.hands_over(before) {
            SyncState::Exact
        } else if self.redis == Some(Redis::Unfollowed) && before != MISMATCH {
            WITHOUT_EVICTIONS
        } else if self.after_gap && before == SyncState::Exact {
            AFTER_GAP
        } else {
            before
        }
    }
}

impl Coordinator {
    /// Applies event batches. Returns once the index has committed the changes.
    pub(super) async fn apply(&self, batches: &[EventBatch]) -> Result<EventsResult, Status> {
        let mut result = EventsResult::default();
        for of_instance in batches.chunk_by(|one, next| one.instance_id == next.instance_id) {
            self.apply_stream(of_instance, &mut result).await?;
        }
        Ok(result)
    }

    async fn apply_stream(&self, batches: &[EventBatch], result: &mut EventsResult) -> Result<(), Status> {
        let id = &batches[0].instance_id;
        let Some(instance) = self.find(id) else {
            return Err(Status::failed_precondition(format!(
                "instance {id} isn't registered yet; register it first"
            )));
        };
        let seed = self.service.seed().await?;
        let mut stream = instance.stream.lock().await;
        // After a failure, this node itself may have changed the sources.
        let was_current = self.refresh(id, &mut stream) || stream.has_failed;
        let is_new_here = stream.position.begin(batches[0].incarnation, batches[0].seq);
        if is_new_here && batches[0].seq > 1 && stream.sources.is_empty() {
            stream.incomplete_run = Some(batches[0].incarnation);
        }
        let before = stream.position;
        let (mut work, counts) = self.plan(&instance.registration, batches, &mut stream, was_current, seed);
        if is_new_here && let Some(key) = stream.sources.keys().next() {
            work.entry(key.clone()).or_default().takes_over = true;
        }
        let committed = self.commit(&instance.registration, &mut stream, work, seed).await;
        stream.has_failed = committed.is_err();
        if let Err(status) = committed {
            // If LMCache doesn't send these batches again, the next batch shows a gap.
            stream.position = before;
            return Err(status);
        }
        result.applied += counts.applied;
        result.duplicates += counts.duplicates;
        result.stale += counts.stale;
        Ok(())
    }

    /// Decides what the batches change.
    fn plan(
        &self,
        of: &Registration,
        batches: &[EventBatch],
        stream: &mut Stream,
        was_current: bool,
        seed: ClusterSeed,
    ) -> (BTreeMap<(Cache, String), Work>, EventsResult) {
        let (mut work, mut counts) = (BTreeMap::<(Cache, String), Work>::new(), EventsResult::default());
        let pool_of = |model: &str| {
            let node = &self.service.node;
            node.consensus
                .read(|state| registry::pool_of(state.registry(), model).map(|pool| pool.name.clone()))
        };
        for batch in batches {
            match stream.position.admit(batch.incarnation, batch.seq) {
                Admission::Duplicate => {
                    counts.duplicates += 1;
                    continue;
                }
                Admission::Stale => {
                    counts.stale += 1;
                    continue;
                }
                Admission::AfterGap if was_current => {
                    tracing::warn!(
                        instance = %batch.instance_id, seq = batch.seq,
                        "events of an LMCache server were lost; its L1 counts as empty until chunks are read or stored"
                    );
                    stream.incomplete_run = Some(batch.incarnation);
                    for key in stream.sources.keys() {
                        work.entry(key.clone()).or_default();
                    }
                    for ((cache, _), of_cache) in &mut work {
                        of_cache.after_gap = true;
                        if matches!(cache, Cache::L1 { .. }) {
                            of_cache.changes.clear();
                        }
                    }
                }
                // Another node may have applied the missing batches.
                Admission::AfterGap => {
                    if let Some(key) = stream.sources.keys().next() {
                        work.entry(key.clone()).or_default().takes_over = true;
                    }
                }
                Admission::Restarted | Admission::Next => {}
            }
            counts.applied += 1;
            let translated = translate(batch, seed, self.rule, pool_of);
            let cache = Cache::new(batch.tier, batch.shared, batch.incarnation);
            for (pool, changes) in translated.changes {
                let redis = batch.is_of_redis().then(|| self.redis(of, &pool));
                let key = (cache, pool);
                if redis != Some(Redis::Followed) {
                    let work = work.entry(key).or_default();
                    work.changes.extend(changes);
                    work.mismatch |= translated.mismatch.is_some();
                    work.redis = redis.or(work.redis);
                } else if stream.sources.contains_key(&key) {
                    work.entry(key).or_default().redis.get_or_insert(Redis::Followed);
                }
            }
            for model in translated.unknown_models {
                self.log_once(format!(
                    "no pool serves the model {model} of LMCache's chunks; they are ignored"
                ));
            }
            if let Some(mismatch) = translated.mismatch {
                self.log_once(format!("routers can't use LMCache's chunks: {mismatch}"));
            }
        }
        (work, counts)
    }

    fn has_followed_store(&self, of: &Registration, pool: &str) -> bool {
        let consensus = &self.service.node.consensus;
        consensus.read(|state| registry::has_followed_store(state.registry(), pool, &of.ip))
    }

    fn redis(&self, of: &Registration, pool: &str) -> Redis {
        if self.has_followed_store(of, pool) {
            return Redis::Followed;
        }
        self.log_once(format!(
            "LMCache doesn't report what its L2 evicts, so the index may list chunks of pool {pool} that are gone; let an agent follow \
             that store with [[store]]"
        ));
        Redis::Unfollowed
    }

    /// LMCache reports an access to the L1 for all chunks of a request, also for chunks that only passed through from
    /// the L2. So an access adds a chunk only if the store event may have been lost, and if no agent knows the chunk
    /// from the L2.
    fn credible(
        &self,
        of: &Registration,
        (cache, pool): &(Cache, String),
        state: SyncState,
        changes: &[Change],
    ) -> Vec<Change> {
        let with_accesses =
            !matches!(cache, Cache::L1 { .. }) || state == AFTER_GAP && !self.has_followed_store(of, pool);
        let is_credible = |change: &Change| with_accesses || change.kind != ChangeKind::Confirm;
        changes.iter().copied().filter(is_credible).collect()
    }

    /// Commits the work, and removes the L1 of earlier runs.
    async fn commit(
        &self,
        of: &Registration,
        stream: &mut Stream,
        mut work: BTreeMap<(Cache, String), Work>,
        seed: ClusterSeed,
    ) -> Result<(), Status> {
        let run = stream.position.run;
        let is_old = |cache: &Cache| matches!(cache, Cache::L1 { run: of } if *of < run);
        work.retain(|(cache, _), _| !is_old(cache));
        let sources = stream.sources.iter();
        let old = sources.filter(|((cache, _), _)| is_old(cache));
        for (key, source) in old.map(|(key, source)| (key.clone(), *source)).collect::<Vec<_>>() {
            link::remove(&self.service, source.id, source.incarnation).await?;
            stream.sources.remove(&key);
        }
        for _ in 0..ATTEMPTS {
            let (mut batches, mut states) = (Vec::new(), BTreeMap::new());
            for (key, work) in &work {
                let Some(source) = self.source(of, stream, key).await? else {
                    continue;
                };
                let state = work.state(match source.seq {
                    Seq(0) if stream.incomplete_run == Some(run) => AFTER_GAP,
                    Seq(0) => SyncState::Exact,
                    _ => source.state,
                });
                states.insert(source.id, state);
                let changes = self.credible(of, key, state, &work.changes);
                let state = (state != source.state || source.seq == Seq(0) || work.takes_over).then_some(state);
                let clear = work.after_gap && matches!(key.0, Cache::L1 { .. }) || work.hands_over(source.state);
                let root = chunk_root(seed, &key.1);
                let groups = self.service.node.consensus.read(|index| {
                    let is_held = |chunk| is_held(index, source.holder, chunk);
                    ops(source.holder, root, &changes, state, clear, is_held)
                });
                batches.extend((source.seq.0 + 1..).zip(groups).map(|(seq, ops)| Batch {
                    source: source.id,
                    incarnation: source.incarnation,
                    seq: Seq(seq),
                    ops,
                }));
            }
            if batches.is_empty() {
                return Ok(());
            }
            let answers = link::push(&self.service, batches, &[]).await?;
            let mut is_complete = true;
            for answer in answers {
                let is_applied = matches!(answer.outcome, BatchOutcome::Applied { .. });
                is_complete &= is_applied;
                for source in stream
                    .sources
                    .values_mut()
                    .filter(|source| source.id == answer.source && is_applied)
                {
                    source.seq = answer.seq;
                }
            }
            if is_complete {
                for source in stream.sources.values_mut() {
                    source.state = states.remove(&source.id).unwrap_or(source.state);
                }
                return Ok(());
            }
            // Another node has changed these sources since. Changes can be applied twice.
            self.service.node.catch_up(None).await?;
            let node = &self.service.node;
            stream.sources = node
                .consensus
                .read(|state| registry::sources(state.registry(), &of.instance_id));
        }
        Err(Status::aborted(
            "another index node handles events of the same instance; send them to one node",
        ))
    }

    /// The source of a cache and pool, registered if needed; `None` if that isn't possible yet.
    async fn source(
        &self,
        of: &Registration,
        stream: &mut Stream,
        key: &(Cache, String),
    ) -> Result<Option<KnownSource>, Status> {
        if let Some(source) = stream.sources.get(key) {
            return Ok(Some(*source));
        }
        // Another node may have registered the source.
        self.service.node.catch_up(None).await?;
        let node = &self.service.node;
        let (known, pool, host) = node.consensus.read(|state| {
            let registry = state.registry();
            let known = registry::sources(registry, &of.instance_id).remove(key);
            let pool = registry.pools.get(&key.1).map(|pool| pool.spec.clone());
            (known, pool, registry::host_of(registry, &key.1, &of.ip))
        });
        if let Some(known) = known {
            stream.sources.insert(key.clone(), known);
            return Ok(Some(known));
        }
        let Some(pool) = pool else { return Ok(None) };
        let Some(host) = host else {
            self.log_once(format!(
                "no engine has the address {} of an LMCache server, so it isn't known which engines read its chunks; start it with \
                 --coordinator-advertise-ip and the address in their URLs",
                of.ip
            ));
            return Ok(None);
        };
        let answer = link::register(&self.service, registry::spec(of, key.0, pool, host, self.rule)).await?;
        let source = match answer.outcome {
            RegisterOutcome::Registered {
                source,
                incarnation,
                holders,
                seq,
                ..
            } if !holders.is_empty() => KnownSource {
                id: source,
                incarnation,
                holder: holders[0],
                seq,
                state: SyncState::Exact,
            },
            RegisterOutcome::Registered { .. } => return Err(Status::internal("the index gave the source no holder")),
            RegisterOutcome::HeldBy { agent } => {
                return Err(Status::failed_precondition(format!(
                    "agent {agent} owns the source of this cache"
                )));
            }
            RegisterOutcome::Invalid { reason } => return Err(Status::failed_precondition(reason)),
        };
        stream.sources.insert(key.clone(), source);
        Ok(Some(source))
    }
}

/// Whether the index has a chunk in a holder.
fn is_held(index: &IndexState, holder: HolderId, chunk: BlockKey) -> bool {
    index.residency().match_from(holder, &[chunk], Depth(0)).0 > 0
}
