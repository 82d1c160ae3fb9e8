//! Binary format of the registry, for commands, snapshots and digests.

use std::io::{self, Read, Write};

use cairn_blocks::{BlockSize, ClusterSeed};
use xxhash_rust::xxh3::Xxh3;

use super::command::feature_level;
use super::events::put_events;
use super::operations::{operations, put_operations};
use super::wire::{DecodeError, Decoder, Encoder};
use crate::register::{ADAPTERS_MAX, HOLDERS_PER_SOURCE_MAX, MODELS_MAX, NAME_BYTES_MAX, POOLS_MAX, SOURCES_MAX};
use crate::{
    DegradedReason, FeatureLevel, Holder, HolderId, HolderSpec, Incarnation, IndexState, LeaseState, LogIndex, Packed,
    Pool, PoolSpec, Reach, Registry, Role, Seq, Source, SourceId, SourceSpec, SyncState, Tier, Worker, WorkerId,
    WorkerSpec,
};

/// Maximum length of a decoded string in bytes. Registration enforces a lower limit, with an error that explains the
/// remedy.
const TEXT_MAX: usize = 64 * 1024;
/// Maximum number of holders of all sources together.
const HOLDERS_MAX: usize = SOURCES_MAX * HOLDERS_PER_SOURCE_MAX;

/// Digest of the registry and the next free ids, without the sequence numbers of the sources.
pub(crate) fn registry_digest(state: &IndexState) -> u64 {
    let mut hasher = Hasher(Xxh3::new());
    let mut out = Encoder::new(&mut hasher);
    put_registry(&mut out, state, false).expect("writing to a hasher never fails");
    hasher.0.digest()
}

struct Hasher(Xxh3);

impl Write for Hasher {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.update(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Writes the registry. Without `positions`, omits the last applied batch of each source, and abridges large parts.
pub(super) fn put_registry<W: Write>(out: &mut Encoder<'_, W>, state: &IndexState, positions: bool) -> io::Result<()> {
    let registry = &state.registry;
    match registry.seed {
        Some(seed) => {
            out.byte(1)?;
            out.bytes(&seed.0.to_le_bytes())?;
        }
        None => out.byte(0)?,
    }
    out.text(&registry.cluster)?;
    out.varint(registry.version)?;
    out.varint(state.next_source)?;
    out.varint(state.next_worker)?;
    out.varint(registry.pools.len() as u64)?;
    for pool in registry.pools.values() {
        put_pool(out, &pool.spec)?;
        out.text(&pool.policy)?;
    }
    out.varint(registry.workers.len() as u64)?;
    for (id, worker) in &registry.workers {
        out.varint(id.0)?;
        put_worker(out, &worker.spec)?;
        out.text(&worker.pool)?;
        out.varint(worker.source.0)?;
        out.byte(u8::from(worker.draining))?;
    }
    out.varint(registry.sources.len() as u64)?;
    for (id, source) in &registry.sources {
        out.varint(id.0)?;
        out.text(&source.name)?;
        out.text(&source.agent)?;
        out.varint(source.incarnation.0)?;
        if positions {
            out.varint(source.seq.0)?;
        }
        out.varint(source.worker.0)?;
        out.varint(source.holders.len() as u64)?;
        for holder in &source.holders {
            out.varint(holder.0)?;
        }
        put_sync_state(out, source.sync_state)?;
        match source.lease {
            LeaseState::Live => out.byte(0)?,
            LeaseState::Lapsed(at) => {
                out.byte(1)?;
                out.varint(at.0)?;
            }
        }
    }
    out.varint(registry.holders.len() as u64)?;
    for (id, holder) in &registry.holders {
        out.varint(id.0)?;
        put_holder(out, &holder.spec)?;
        out.varint(holder.source.0)?;
    }
    // Absent from the formats of the first level, so that older versions compute the same digest.
    if registry.feature_level > FeatureLevel::FIRST {
        out.varint(registry.feature_level.0)?;
    }
    if registry.feature_level >= FeatureLevel::OPERATIONS {
        put_operations(out, registry, positions)?;
    }
    if !registry.events.is_empty() {
        put_events(out, &registry.events, positions)?;
    }
    Ok(())
}

/// Reads a registry with positions, up to its events; `has_level` says that a feature level follows. Also returns the next free source id
/// and worker id.
pub(super) fn registry<R: Read>(input: &mut Decoder<R>, has_level: bool) -> Result<(Registry, u32, u32), DecodeError> {
    let mut registry = Registry::default();
    if input.flag("the cluster's seed")? {
        registry.seed = Some(ClusterSeed(input.word("the cluster's seed")?));
    }
    registry.cluster = input.text("the cluster's name", TEXT_MAX)?;
    registry.version = input.varint("the registry's version")?;
    let next_source = input.varint_u32("the next source id")?;
    let next_worker = input.varint_u32("the next worker id")?;
    for _ in 0..input.count("the number of pools", POOLS_MAX)? {
        let spec = pool(input)?;
        let policy = input.text("a policy", TEXT_MAX)?;
        registry.pools.insert(spec.name.clone(), Pool { spec, policy });
    }
    for _ in 0..input.count("the number of workers", SOURCES_MAX)? {
        let id = WorkerId(input.varint_u32("a worker's id")?);
        let spec = worker(input)?;
        let pool = input.text("a worker's pool", TEXT_MAX)?;
        let source = SourceId(input.varint_u32("a worker's source")?);
        let draining = input.flag("a worker's drain flag")?;
        registry.workers.insert(
            id,
            Worker {
                spec,
                pool,
                source,
                draining,
            },
        );
    }
    for _ in 0..input.count("the number of sources", SOURCES_MAX)? {
        let (id, source) = source(input)?;
        registry.sources.insert(id, source);
    }
    for _ in 0..input.count("the number of holders", HOLDERS_MAX)? {
        let id = HolderId(input.varint_u32("a holder's id")?);
        let spec = holder(input)?;
        let source = SourceId(input.varint_u32("a holder's source")?);
        registry.holders.insert(id, Holder { spec, source });
    }
    if has_level {
        registry.feature_level = feature_level(input)?;
    }
    if registry.feature_level >= FeatureLevel::OPERATIONS {
        operations(input, &mut registry)?;
    }
    check_links(&registry)?;
    Ok((registry, next_source, next_worker))
}

/// Checks that all references between entries of the registry are valid.
fn check_links(registry: &Registry) -> Result<(), DecodeError> {
    let workers = registry
        .workers
        .values()
        .all(|w| registry.pools.contains_key(&w.pool) && registry.sources.contains_key(&w.source));
    let sources = registry.sources.iter().all(|(id, s)| {
        registry.workers.contains_key(&s.worker)
            && s.holders
                .iter()
                .all(|h| registry.holders.get(h).is_some_and(|h| h.source == *id))
    });
    let listed: usize = registry.sources.values().map(|s| s.holders.len()).sum();
    let is_listed = |(id, holder): (&HolderId, &Holder)| {
        let source = registry.sources.get(&holder.source);
        source.is_some_and(|source| source.holders.contains(id))
    };
    // Holder ids must be dense, because queries allocate an array indexed by holder id.
    let dense = registry
        .holders
        .keys()
        .next_back()
        .is_none_or(|last| (last.0 as usize) < HOLDERS_MAX);
    let units = registry.holders.values().all(|h| h.spec.fetch_unit > 0);
    if workers
        && sources
        && dense
        && units
        && listed == registry.holders.len()
        && registry.holders.iter().all(is_listed)
    {
        Ok(())
    } else {
        Err(DecodeError::Invalid("a reference inside the registry"))
    }
}

fn source<R: Read>(input: &mut Decoder<R>) -> Result<(SourceId, Source), DecodeError> {
    let id = SourceId(input.varint_u32("a source's id")?);
    let name = input.text("a source's name", TEXT_MAX)?;
    let agent = input.text("a source's agent", TEXT_MAX)?;
    let incarnation = Incarnation(input.varint("a source's incarnation")?);
    let seq = Seq(input.varint("a source's sequence number")?);
    let worker = WorkerId(input.varint_u32("a source's worker")?);
    let count = input.count("the number of a source's holders", HOLDERS_PER_SOURCE_MAX)?;
    let mut holders = Vec::with_capacity(count);
    for _ in 0..count {
        holders.push(HolderId(input.varint_u32("a source's holder")?));
    }
    let sync_state = sync_state(input)?;
    let lease = if input.flag("a lease")? {
        LeaseState::Lapsed(LogIndex(input.varint("a lease")?))
    } else {
        LeaseState::Live
    };
    Ok((
        id,
        Source {
            name,
            agent,
            incarnation,
            seq,
            worker,
            holders,
            sync_state,
            lease,
        },
    ))
}

/// Writes a registration.
pub(super) fn put_spec<W: Write>(out: &mut Encoder<'_, W>, spec: &SourceSpec) -> io::Result<()> {
    out.text(&spec.name)?;
    out.text(&spec.agent)?;
    put_pool(out, &spec.pool)?;
    put_worker(out, &spec.worker)?;
    out.varint(spec.holders.len() as u64)?;
    spec.holders.iter().try_for_each(|h| put_holder(out, h))
}

/// Reads a registration.
pub(super) fn spec<R: Read>(input: &mut Decoder<R>) -> Result<SourceSpec, DecodeError> {
    let name = input.text("a source's name", TEXT_MAX)?;
    let agent = input.text("a source's agent", TEXT_MAX)?;
    let pool = pool(input)?;
    let worker = worker(input)?;
    let count = input.count("the number of a source's holders", HOLDERS_PER_SOURCE_MAX * 8)?;
    let holders = (0..count).map(|_| holder(input)).collect::<Result<_, _>>()?;
    Ok(SourceSpec {
        name,
        agent,
        pool,
        worker,
        holders,
    })
}

fn put_pool<W: Write>(out: &mut Encoder<'_, W>, spec: &PoolSpec) -> io::Result<()> {
    out.text(&spec.name)?;
    put_texts(out, &spec.models)?;
    out.varint(spec.block_size.tokens())?;
    match spec.max_model_len {
        Some(len) => {
            out.byte(1)?;
            out.varint(len)?;
        }
        None => out.byte(0)?,
    }
    out.optional_text(spec.model_root.as_deref())
}

fn pool<R: Read>(input: &mut Decoder<R>) -> Result<PoolSpec, DecodeError> {
    let name = input.text("a pool's name", TEXT_MAX)?;
    let models = texts(input, "a model's name", MODELS_MAX * 4)?;
    let block_size =
        BlockSize::new(input.varint_u32("a block size")?).map_err(|_| DecodeError::Invalid("a block size"))?;
    let max_model_len = if input.flag("a pool's maximum context length")? {
        Some(input.varint_u32("a pool's maximum context length")?)
    } else {
        None
    };
    let model_root = input.optional_text("a model's directory", TEXT_MAX)?;
    Ok(PoolSpec {
        name,
        models,
        block_size,
        max_model_len,
        model_root,
    })
}

fn put_worker<W: Write>(out: &mut Encoder<'_, W>, spec: &WorkerSpec) -> io::Result<()> {
    out.text(&spec.engine_url)?;
    out.varint(spec.rank)?;
    out.varint(spec.ranks)?;
    out.text(&spec.host)?;
    out.byte(match spec.role {
        Role::Both => 0,
        Role::Prefill => 1,
        Role::Decode => 2,
        Role::Store => 3,
    })?;
    out.text(spec.description.kind_text())?;
    out.varint(spec.engine_block_size)?;
    out.varint(spec.capacity_blocks)?;
    out.varint(spec.max_num_seqs)?;
    out.varint(spec.max_batched_tokens)?;
    put_texts(out, &spec.adapters)?;
    out.optional_text(spec.description.bootstrap_text())
}

fn worker<R: Read>(input: &mut Decoder<R>) -> Result<WorkerSpec, DecodeError> {
    let engine_url = input.text("an engine's URL", TEXT_MAX)?;
    let rank = input.varint_u32("a rank")?;
    let ranks = input.varint_u32("a number of ranks")?;
    let host = input.text("a host's name", TEXT_MAX)?;
    let role = match input.byte("a role")? {
        0 => Role::Both,
        1 => Role::Prefill,
        2 => Role::Decode,
        3 => Role::Store,
        tag => {
            return Err(DecodeError::Tag {
                what: "a role",
                tag: u64::from(tag),
            });
        }
    };
    let kind = input.text("an engine's type", TEXT_MAX)?;
    Ok(WorkerSpec {
        engine_url,
        rank,
        ranks,
        host,
        role,
        engine_block_size: input.varint_u32("an engine's block size")?,
        capacity_blocks: input.varint("an engine's capacity")?,
        max_num_seqs: input.varint_u32("an engine's maximum number of sequences")?,
        max_batched_tokens: input.varint_u32("an engine's maximum number of batched tokens")?,
        adapters: texts(input, "an adapter's name", ADAPTERS_MAX * 4)?,
        description: Packed::parse(kind, input.optional_text("a bootstrap address", TEXT_MAX)?),
    })
}

fn put_holder<W: Write>(out: &mut Encoder<'_, W>, spec: &HolderSpec) -> io::Result<()> {
    out.byte(match spec.tier {
        Tier::Gpu => 0,
        Tier::Cpu => 1,
        Tier::Shared => 2,
    })?;
    out.varint(spec.fetch_unit)?;
    match &spec.reach {
        Reach::Worker => out.byte(0),
        Reach::Host(host) => {
            out.byte(1)?;
            out.text(host)
        }
        Reach::Pool => out.byte(2),
    }
}

fn holder<R: Read>(input: &mut Decoder<R>) -> Result<HolderSpec, DecodeError> {
    let tier = match input.byte("a tier")? {
        0 => Tier::Gpu,
        1 => Tier::Cpu,
        2 => Tier::Shared,
        tag => {
            return Err(DecodeError::Tag {
                what: "a tier",
                tag: u64::from(tag),
            });
        }
    };
    let fetch_unit = input.varint_u32("a fetch unit")?;
    let reach = match input.byte("a reach")? {
        0 => Reach::Worker,
        1 => Reach::Host(input.text("a host's name", TEXT_MAX)?),
        2 => Reach::Pool,
        tag => {
            return Err(DecodeError::Tag {
                what: "a reach",
                tag: u64::from(tag),
            });
        }
    };
    Ok(HolderSpec {
        tier,
        fetch_unit,
        reach,
    })
}

fn put_texts<W: Write>(out: &mut Encoder<'_, W>, texts: &[String]) -> io::Result<()> {
    out.varint(texts.len() as u64)?;
    texts.iter().try_for_each(|text| out.text(text))
}

fn texts<R: Read>(input: &mut Decoder<R>, what: &'static str, max: usize) -> Result<Vec<String>, DecodeError> {
    let count = input.count(what, max)?;
    (0..count).map(|_| input.text(what, NAME_BYTES_MAX * 4)).collect()
}

/// Writes a sync state.
pub(super) fn put_sync_state<W: Write>(out: &mut Encoder<'_, W>, sync_state: SyncState) -> io::Result<()> {
    out.byte(match sync_state {
        SyncState::Exact => 0,
        SyncState::Degraded(reason) => match reason {
            DegradedReason::Gap => 1,
            DegradedReason::Replaying => 2,
            DegradedReason::Hybrid => 3,
            DegradedReason::Silent => 4,
            DegradedReason::NoEvents => 5,
            DegradedReason::Mismatch => 6,
            DegradedReason::LeaseLapsed => 7,
            DegradedReason::Bounded => 8,
        },
    })
}

/// Reads a sync state.
pub(super) fn sync_state<R: Read>(input: &mut Decoder<R>) -> Result<SyncState, DecodeError> {
    Ok(match input.byte("a sync state")? {
        0 => SyncState::Exact,
        1 => SyncState::Degraded(DegradedReason::Gap),
        2 => SyncState::Degraded(DegradedReason::Replaying),
        3 => SyncState::Degraded(DegradedReason::Hybrid),
        4 => SyncState::Degraded(DegradedReason::Silent),
        5 => SyncState::Degraded(DegradedReason::NoEvents),
        6 => SyncState::Degraded(DegradedReason::Mismatch),
        7 => SyncState::Degraded(DegradedReason::LeaseLapsed),
        8 => SyncState::Degraded(DegradedReason::Bounded),
        tag => {
            return Err(DecodeError::Tag {
                what: "a sync state",
                tag: u64::from(tag),
            });
        }
    })
}
