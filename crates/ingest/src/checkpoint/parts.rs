//! Writes and reads the parts of a checkpoint.

use cairn_blocks::BlockKey;
use cairn_index::{HolderId, Incarnation, Seq, SourceId, Tier};

use super::bytes::{Reader, Writer};
use super::reuse;
use super::{CheckpointError, FIRST_VERSION, GROUPS_VERSION};
use crate::mirror::{
    Blocks, Details, Groups, MAX_BLOCKS, MAX_END, Mirror, PERSISTED, ROOT, RestoredBlock, Slot, TIERS,
};
use crate::outbox::Outbox;
use crate::session::{Recent, Session};
use crate::source::{Unknown, mirror_config};
use crate::{EngineHash, Millis, Registration, SourceConfig};

type Read<T> = Result<T, CheckpointError>;

/// Writes the settings that block keys depend on.
pub(super) fn write_identity(out: &mut Writer, config: &SourceConfig) {
    out.u64(config.seed.0);
    out.text(&config.pool);
    out.u32(config.block_size.tokens());
    out.u32(config.tiers.len() as u32);
    for tier in &config.tiers {
        out.u8(tier_code(*tier));
    }
}

fn tier_code(tier: Tier) -> u8 {
    match tier {
        Tier::Gpu => 0,
        Tier::Cpu => 1,
        Tier::Shared => 2,
    }
}

/// Fails if the checkpoint was written with other settings, because all block keys would be wrong.
pub(super) fn check_identity(input: &mut Reader<'_>, config: &SourceConfig) -> Read<()> {
    if input.u64("seed")? != config.seed.0 {
        return Err(CheckpointError::Other("cluster seed"));
    }
    if input.text("pool")? != config.pool {
        return Err(CheckpointError::Other("pool"));
    }
    if input.u32("block size")? != config.block_size.tokens() {
        return Err(CheckpointError::Other("canonical block size"));
    }
    if input.count("tiers", 1)? != config.tiers.len() {
        return Err(CheckpointError::Other("set of tiers"));
    }
    for tier in &config.tiers {
        if input.u8("tiers")? != tier_code(*tier) {
            return Err(CheckpointError::Other("set of tiers"));
        }
    }
    Ok(())
}

pub(super) fn write_session(out: &mut Writer, session: &Session) {
    let (next, recent, last_ts, process_start) = session.cursor();
    out.u64(next);
    out.u64(last_ts.to_bits());
    out.option(process_start);
    out.u32(recent.len() as u32);
    for (seq, content) in recent.iter() {
        out.u64(seq);
        out.u64(content);
    }
}

pub(super) fn read_session(input: &mut Reader<'_>, replay: bool, now: Millis) -> Read<Session> {
    let next = input.u64("cursor")?;
    let last_ts = f64::from_bits(input.u64("engine time")?);
    let process_start = input.option("process start")?;
    let mut recent = Recent::default();
    for _ in 0..input.count("recent batches", 16)? {
        recent.push(input.u64("recent batches")?, input.u64("recent batches")?);
    }
    Ok(Session::resume(replay, now, next, recent, last_ts, process_start))
}

/// `has_changes` says whether the mirror has changes that aren't in a batch yet. Such changes aren't stored.
pub(super) fn write_outbox(out: &mut Writer, outbox: &Outbox, has_changes: bool) {
    let registration = outbox.registration();
    out.u8(u8::from(registration.is_some()));
    if let Some(registration) = registration {
        out.u32(registration.source.0);
        out.u64(registration.incarnation.0);
        out.u32(registration.holders.len() as u32);
        for holder in &registration.holders {
            out.u32(holder.0);
        }
        out.u64(outbox.last_seq().0);
        out.u8(u8::from(has_changes));
    }
}

/// Largest batch sequence number in a checkpoint. No source comes near this limit, which leaves room for later batches.
const SEQ_MAX: u64 = u64::MAX >> 1;

/// Returns the outbox, and whether changes that weren't in a batch yet were lost.
pub(super) fn read_outbox(input: &mut Reader<'_>) -> Read<(Outbox, bool)> {
    if !input.flag("registration")? {
        return Ok((Outbox::default(), false));
    }
    let source = SourceId(input.u32("source")?);
    let incarnation = Incarnation(input.u64("incarnation")?);
    let mut holders = Vec::new();
    for _ in 0..input.count("holders", 4)? {
        holders.push(HolderId(input.u32("holders")?));
    }
    let seq = Seq(input.u64("seq")?);
    if seq.0 > SEQ_MAX {
        return Err(CheckpointError::Invalid("seq"));
    }
    let lost_changes = input.flag("changes")?;
    let registration = Registration {
        source,
        incarnation,
        holders,
        seq,
        resumed: true,
    };
    Ok((Outbox::restore(registration), lost_changes))
}

pub(super) fn write_unknown(out: &mut Writer, unknown: Unknown) {
    out.option(unknown.gap_ends);
    out.option(unknown.bound_ends);
}

pub(super) fn read_unknown(input: &mut Reader<'_>) -> Read<Unknown> {
    Ok(Unknown {
        gap_ends: input.option("gap")?,
        bound_ends: input.option("bound")?,
    })
}

pub(super) fn write_mirror(out: &mut Writer, mirror: &Mirror) {
    out.u64(mirror.gpu_stores());
    let groups = mirror.groups();
    out.option(groups.primary.map(u64::from));
    out.u8(u8::from(groups.is_certain));
    out.u8(u8::from(groups.inexact.is_some()));
    // Holders to clear, by tier, in checkpoints of older versions. The outbox's flag covers this.
    [0; TIERS].iter().for_each(|clear| out.u8(*clear));
    let blocks = mirror.blocks();
    let slots = blocks.slots();
    // Blocks name their parents by position in the checkpoint.
    let mut positions = vec![0; blocks.slot_bound() as usize];
    for (position, slot) in (0u32..).zip(&slots) {
        positions[*slot as usize] = position;
    }
    out.u32(slots.len() as u32);
    for slot in slots {
        write_block(out, blocks, slot, &positions);
    }
}

fn write_block(out: &mut Writer, blocks: &Blocks, slot: Slot, positions: &[u32]) {
    let node = blocks.get(slot);
    out.u32(u32::from(node.flags() & PERSISTED));
    out.u64(node.key().0);
    if node.has(ROOT) {
        return;
    }
    out.u64(node.hash().0);
    out.u32(positions[node.parent() as usize]);
    out.u32(node.end());
    for tier in 0..TIERS {
        out.u32(blocks.copies(slot, tier));
    }
    let details = blocks.details(slot);
    out.u8(u8::from(details.is_some()));
    if let Some(details) = details {
        // The last key was written above.
        let keys = &details.keys[..details.keys.len().saturating_sub(1)];
        out.u32(keys.len() as u32);
        keys.iter().for_each(|k| out.u64(k.0));
        out.u32(details.tail.len() as u32);
        details.tail.iter().for_each(|t| out.u32(*t));
        out.u32(details.tail_identities.len() as u32);
        details.tail_identities.iter().for_each(|i| out.text(i));
    }
}

/// `holders` belong to a registration to which everything was reported. Also returns whether the checkpoint's version
/// lacks blocks of the engine's cache groups.
pub(super) fn read_mirror(
    input: &mut Reader<'_>,
    config: &SourceConfig,
    holders: Option<&[HolderId]>,
    version: u32,
) -> Read<(Mirror, bool)> {
    let gpu_stores = input.u64("stores")?;
    let primary = input.option("group")?.map(u32::try_from).transpose();
    let mut groups = Groups {
        primary: primary.map_err(|_| CheckpointError::Invalid("group"))?,
        is_certain: input.flag("group")?,
        ..Groups::default()
    };
    let is_hybrid = input.flag("group")?;
    let mut must_clear = false;
    for _ in 0..TIERS {
        must_clear |= input.flag("clears")?;
    }
    let count = input.count("blocks", 12)?;
    if count > MAX_BLOCKS {
        return Err(CheckpointError::Invalid("blocks"));
    }
    let blocks = (0..count).map(|_| read_block(input)).collect::<Read<Vec<_>>>()?;
    let (learned, ends) = if version > FIRST_VERSION {
        reuse::read(input, version, &mut groups)?
    } else if is_hybrid && config.replay {
        // A replay brings back more than such a checkpoint has.
        return Err(CheckpointError::NoWindows);
    } else {
        Default::default()
    };
    // Earlier versions reported all keys of a block at which a hit can end, and had no windows outside of the GPU.
    let is_migrated = version < GROUPS_VERSION && !ends.rule.is_empty();
    let has_outer = blocks.iter().any(|block| block.copies[1..] != [0; TIERS - 1]);
    let lacks_groups = version < GROUPS_VERSION && is_hybrid || is_migrated && has_outer;
    let mut mirror = Mirror::new(mirror_config(config));
    mirror.set_learned(gpu_stores, groups, learned, ends);
    let mirror = mirror.restore(blocks, holders.filter(|_| !must_clear && !is_migrated && !lacks_groups));
    Ok((mirror.map_err(CheckpointError::Invalid)?, lacks_groups))
}

fn read_block(input: &mut Reader<'_>) -> Read<RestoredBlock> {
    let flags = u16::try_from(input.u32("flags")?).ok().filter(|f| f & !PERSISTED == 0);
    let mut block = RestoredBlock {
        flags: flags.ok_or(CheckpointError::Invalid("flags"))?,
        key: BlockKey(input.u64("key")?),
        ..RestoredBlock::default()
    };
    if block.flags & ROOT != 0 {
        return Ok(block);
    }
    block.hash = EngineHash(input.u64("hash")?);
    block.parent = input.u32("parent")? as usize;
    block.end = input.u32("end")?;
    if block.end > MAX_END {
        return Err(CheckpointError::Invalid("end of a block"));
    }
    for copies in &mut block.copies {
        *copies = input.u32("copies")?;
    }
    if input.flag("details")? {
        let mut details = Details::default();
        for _ in 0..input.count("keys", 8)? {
            details.keys.push(BlockKey(input.u64("keys")?));
        }
        for _ in 0..input.count("tail", 4)? {
            details.tail.push(input.u32("tail")?);
        }
        for _ in 0..input.count("identities", 4)? {
            details.tail_identities.push(input.text("identities")?.into());
        }
        block.details = Some(Box::new(details));
    }
    Ok(block)
}
