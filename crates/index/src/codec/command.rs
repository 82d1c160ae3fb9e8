//! Binary format of a replicated command.

use std::io::{self, Read, Write};

use cairn_blocks::{ClusterSeed, Depth};

use super::events::{event, put_event};
use super::operations::{change, effect, put_change, put_effect, put_sealed, sealed};
use super::registry::{put_spec, put_sync_state, spec, sync_state};
use super::wire::{DecodeError, Decoder, Encoder};
use crate::register::NAME_BYTES_MAX;
use crate::{Batch, Command, FeatureLevel, HolderId, Incarnation, Op, Seq, SourceId, WorkerId};

/// Version of the command format.
pub const COMMAND_VERSION: u8 = 1;
/// Maximum number of batches per command. A log entry stays below 256 KiB, and a batch takes several bytes.
pub const BATCHES_MAX: usize = 65_536;
/// Maximum number of changes per batch.
pub const OPS_PER_BATCH_MAX: usize = 65_536;
/// Maximum number of keys per store: 16 million tokens in blocks of 16.
pub const KEYS_PER_STORE_MAX: usize = 1 << 20;

const INIT_CLUSTER: u8 = 0;
const REGISTER: u8 = 1;
const BATCHES: u8 = 2;
const LAPSE: u8 = 3;
const RESTORE: u8 = 4;
const REMOVE: u8 = 5;
const DRAIN: u8 = 6;
const POLICY: u8 = 7;
/// Only written once the cluster has switched on feature level 1.
const FEATURE_LEVEL: u8 = 8;
/// These two are only written from feature level 3 on.
const OPERATE: u8 = 9;
const STAGE: u8 = 10;
/// Only written from feature level 4 on.
const LIST_EVENT: u8 = 11;

const OP_STORE: u8 = 0;
const OP_REMOVE: u8 = 1;
const OP_CLEAR: u8 = 2;
const OP_SYNC_STATE: u8 = 3;

/// Encodes a command.
#[must_use]
pub fn encode_command(command: &Command) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode_command_into(command, &mut bytes);
    bytes
}

/// Appends the encoded command to `bytes`.
pub fn encode_command_into(command: &Command, bytes: &mut Vec<u8>) {
    put(&mut Encoder::new(bytes), command).expect("writing to memory never fails");
}

fn put<W: Write>(out: &mut Encoder<'_, W>, command: &Command) -> io::Result<()> {
    out.byte(COMMAND_VERSION)?;
    match command {
        Command::InitCluster { cluster, seed } => {
            out.byte(INIT_CLUSTER)?;
            out.text(cluster)?;
            out.bytes(&seed.0.to_le_bytes())
        }
        Command::RegisterSource { spec, resume } => {
            out.byte(REGISTER)?;
            put_spec(out, spec)?;
            match resume {
                Some(incarnation) => {
                    out.byte(1)?;
                    out.varint(incarnation.0)
                }
                None => out.byte(0),
            }
        }
        Command::Batches(batches) => {
            out.byte(BATCHES)?;
            out.varint(batches.len() as u64)?;
            batches.iter().try_for_each(|b| put_batch(out, b))
        }
        Command::LapseLease { source, incarnation } => put_source_command(out, LAPSE, *source, *incarnation),
        Command::RestoreLease { source, incarnation } => put_source_command(out, RESTORE, *source, *incarnation),
        Command::RemoveSource { source, incarnation } => put_source_command(out, REMOVE, *source, *incarnation),
        Command::SetDraining { worker, draining } => {
            out.byte(DRAIN)?;
            out.varint(worker.0)?;
            out.byte(u8::from(*draining))
        }
        Command::SetPolicy { pool, policy } => {
            out.byte(POLICY)?;
            out.text(pool)?;
            out.text(policy)
        }
        Command::SetFeatureLevel { level } => {
            out.byte(FEATURE_LEVEL)?;
            out.varint(level.0)
        }
        Command::Operate { change, effect } => {
            out.byte(OPERATE)?;
            put_change(out, change)?;
            put_effect(out, effect)
        }
        Command::Stage { offset, part } => {
            out.byte(STAGE)?;
            out.varint(*offset)?;
            put_sealed(out, part)
        }
        Command::ListEvent(event) => {
            out.byte(LIST_EVENT)?;
            put_event(out, event)
        }
    }
}

fn put_source_command<W: Write>(
    out: &mut Encoder<'_, W>,
    tag: u8,
    source: SourceId,
    incarnation: Incarnation,
) -> io::Result<()> {
    out.byte(tag)?;
    out.varint(source.0)?;
    out.varint(incarnation.0)
}

fn put_batch<W: Write>(out: &mut Encoder<'_, W>, batch: &Batch) -> io::Result<()> {
    out.varint(batch.source.0)?;
    out.varint(batch.incarnation.0)?;
    out.varint(batch.seq.0)?;
    out.varint(batch.ops.len() as u64)?;
    for op in &batch.ops {
        match op {
            Op::Store {
                holder,
                anchor,
                anchor_depth,
                skip,
                keys,
            } => {
                out.byte(OP_STORE)?;
                out.varint(holder.0)?;
                out.key(*anchor)?;
                out.varint(anchor_depth.0)?;
                out.varint(*skip)?;
                out.varint(keys.len() as u64)?;
                out.keys(keys)?;
            }
            Op::Remove {
                holder,
                key,
                depth,
                count,
            } => {
                out.byte(OP_REMOVE)?;
                out.varint(holder.0)?;
                out.key(*key)?;
                out.varint(depth.0)?;
                out.varint(*count)?;
            }
            Op::Clear { holder } => {
                out.byte(OP_CLEAR)?;
                out.varint(holder.0)?;
            }
            Op::SyncState(sync_state) => {
                out.byte(OP_SYNC_STATE)?;
                put_sync_state(out, *sync_state)?;
            }
        }
    }
    Ok(())
}

/// Checks whether this build can decode a command, without decoding the content. The command may come from a newer
/// version.
pub fn check_supported(bytes: &[u8]) -> Result<(), DecodeError> {
    let mut input = Decoder::new(bytes);
    check_version(&mut input)?;
    match input.byte("a command")? {
        INIT_CLUSTER..=POLICY | OPERATE..=LIST_EVENT => Ok(()),
        FEATURE_LEVEL => feature_level(&mut input).map(|_| ()),
        tag => Err(unknown_command(tag)),
    }
}

fn check_version<R: Read>(input: &mut Decoder<R>) -> Result<(), DecodeError> {
    let found = input.byte("a command")?;
    if found == COMMAND_VERSION {
        return Ok(());
    }
    Err(DecodeError::Version {
        what: "command",
        found: u64::from(found),
        known: u64::from(COMMAND_VERSION),
    })
}

fn unknown_command(tag: u8) -> DecodeError {
    DecodeError::Tag {
        what: "a command",
        tag: u64::from(tag),
    }
}

/// Reads a feature level that this build supports.
pub(super) fn feature_level<R: Read>(input: &mut Decoder<R>) -> Result<FeatureLevel, DecodeError> {
    let level = FeatureLevel(input.varint_u32("a feature level")?);
    if level <= FeatureLevel::LATEST {
        return Ok(level);
    }
    Err(DecodeError::Version {
        what: "feature level",
        found: u64::from(level.0),
        known: u64::from(FeatureLevel::LATEST.0),
    })
}

/// Decodes a command. Fails on trailing bytes.
pub fn decode_command(bytes: &[u8]) -> Result<Command, DecodeError> {
    let mut input = Decoder::new(bytes);
    check_version(&mut input)?;
    let command = command(&mut input)?;
    match input.into_inner().len() {
        0 => Ok(command),
        left => Err(DecodeError::Trailing(left)),
    }
}

fn command<R: Read>(input: &mut Decoder<R>) -> Result<Command, DecodeError> {
    Ok(match input.byte("a command")? {
        INIT_CLUSTER => Command::InitCluster {
            cluster: input.text("the cluster's name", NAME_BYTES_MAX)?,
            seed: ClusterSeed(input.word("the cluster's seed")?),
        },
        REGISTER => {
            let spec = spec(input)?;
            let resume = if input.flag("the incarnation to resume")? {
                Some(Incarnation(input.varint("the incarnation to resume")?))
            } else {
                None
            };
            Command::RegisterSource { spec, resume }
        }
        BATCHES => {
            let count = input.count("the number of batches", BATCHES_MAX)?;
            let mut batches = Vec::with_capacity(count.min(256));
            for _ in 0..count {
                batches.push(batch(input)?);
            }
            Command::Batches(batches)
        }
        LAPSE => {
            let (source, incarnation) = source_incarnation(input)?;
            Command::LapseLease { source, incarnation }
        }
        RESTORE => {
            let (source, incarnation) = source_incarnation(input)?;
            Command::RestoreLease { source, incarnation }
        }
        REMOVE => {
            let (source, incarnation) = source_incarnation(input)?;
            Command::RemoveSource { source, incarnation }
        }
        DRAIN => Command::SetDraining {
            worker: WorkerId(input.varint_u32("a worker's id")?),
            draining: input.flag("a drain flag")?,
        },
        POLICY => Command::SetPolicy {
            pool: input.text("a pool's name", NAME_BYTES_MAX)?,
            policy: input.text("a policy's name", NAME_BYTES_MAX)?,
        },
        FEATURE_LEVEL => Command::SetFeatureLevel {
            level: feature_level(input)?,
        },
        OPERATE => Command::Operate {
            change: change(input)?,
            effect: effect(input)?,
        },
        STAGE => Command::Stage {
            offset: input.varint("the offset of a part")?,
            part: sealed(input)?,
        },
        LIST_EVENT => Command::ListEvent(event(input)?),
        tag => return Err(unknown_command(tag)),
    })
}

fn source_incarnation<R: Read>(input: &mut Decoder<R>) -> Result<(SourceId, Incarnation), DecodeError> {
    Ok((
        SourceId(input.varint_u32("a source's id")?),
        Incarnation(input.varint("an incarnation")?),
    ))
}

fn batch<R: Read>(input: &mut Decoder<R>) -> Result<Batch, DecodeError> {
    let source = SourceId(input.varint_u32("a source's id")?);
    let incarnation = Incarnation(input.varint("an incarnation")?);
    let seq = Seq(input.varint("a batch's sequence number")?);
    let count = input.count("the number of changes", OPS_PER_BATCH_MAX)?;
    let mut ops = Vec::with_capacity(count.min(256));
    for _ in 0..count {
        ops.push(op(input)?);
    }
    Ok(Batch {
        source,
        incarnation,
        seq,
        ops,
    })
}

fn op<R: Read>(input: &mut Decoder<R>) -> Result<Op, DecodeError> {
    Ok(match input.byte("a change")? {
        OP_STORE => {
            let holder = HolderId(input.varint_u32("a holder's id")?);
            let anchor = input.key("an anchor")?;
            let anchor_depth = Depth(input.varint_u32("an anchor's depth")?);
            let skip = input.varint_u32("the number of ancestors")?;
            let count = input.count("the number of stored keys", KEYS_PER_STORE_MAX)?;
            if count == 0 {
                return Err(DecodeError::Invalid("a store without keys"));
            }
            Op::Store {
                holder,
                anchor,
                anchor_depth,
                skip,
                keys: input.keys(count, "stored keys")?,
            }
        }
        OP_REMOVE => Op::Remove {
            holder: HolderId(input.varint_u32("a holder's id")?),
            key: input.key("a removed key")?,
            depth: Depth(input.varint_u32("a removed block's depth")?),
            count: input.varint_u32("the number of removed blocks")?,
        },
        OP_CLEAR => Op::Clear {
            holder: HolderId(input.varint_u32("a holder's id")?),
        },
        OP_SYNC_STATE => Op::SyncState(sync_state(input)?),
        tag => {
            return Err(DecodeError::Tag {
                what: "a change",
                tag: u64::from(tag),
            });
        }
    })
}
