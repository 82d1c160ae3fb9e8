//! Binary format of what operators change: the history, the drains and the configuration.

use std::io::{self, Read, Write};
use std::sync::Arc;

use super::wire::{DecodeError, Decoder, Encoder};
use crate::configuration::VERSIONS_MAX;
use crate::history::CHANGES_MAX;
use crate::register::{NAME_BYTES_MAX, RANKS_MAX, SOURCES_MAX};
use crate::{CHANGE_TEXT_BYTES_MAX, CONFIGURATION_BYTES_MAX, Change, Drain, Effect, Registry, Sealed, Stamp, Version};

const NO_EFFECT: u8 = 0;
const POLICY: u8 = 1;
const DRAIN: u8 = 2;
const CONFIGURE: u8 = 3;

/// Writes the part of the registry that [`crate::FeatureLevel::OPERATIONS`] adds. Unless `is_whole`, large parts are abridged,
/// because a digest is computed after each change of the registry.
pub(super) fn put_operations<W: Write>(
    out: &mut Encoder<'_, W>,
    registry: &Registry,
    is_whole: bool,
) -> io::Result<()> {
    let changes = &registry.history.changes;
    out.varint(changes.len() as u64)?;
    let skipped = if is_whole { 0 } else { changes.len().saturating_sub(1) };
    changes
        .range(skipped..)
        .try_for_each(|change| put_change(out, change))?;

    out.varint(registry.drains.len() as u64)?;
    for (url, drain) in &registry.drains {
        out.text(url)?;
        put_drain(out, drain)?;
    }

    let put_part = |out: &mut Encoder<'_, W>, part: &Sealed| match is_whole {
        true => put_sealed(out, part),
        false => out.varint(part.checksum),
    };
    let configurations = &registry.configurations;
    out.varint(configurations.versions.len() as u64)?;
    for version in &configurations.versions {
        out.varint(version.stamp.number)?;
        out.varint(version.stamp.at_ms)?;
        out.text(&version.author)?;
        put_part(out, &version.settings)?;
    }
    put_part(out, &configurations.keys)?;
    out.varint(configurations.staged.len() as u64)?;
    configurations.staged.iter().try_for_each(|part| put_part(out, part))
}

/// Reads the whole of what [`put_operations`] writes.
pub(super) fn operations<R: Read>(input: &mut Decoder<R>, registry: &mut Registry) -> Result<(), DecodeError> {
    for _ in 0..input.count("the number of changes", CHANGES_MAX)? {
        Arc::make_mut(&mut registry.history.changes).push_back(change(input)?);
    }
    for _ in 0..input.count("the number of drains", SOURCES_MAX)? {
        let url = input.text("an engine's URL", NAME_BYTES_MAX)?;
        registry.drains.insert(url, drain(input)?);
    }

    let configurations = &mut registry.configurations;
    for _ in 0..input.count("the number of versions", VERSIONS_MAX)? {
        configurations.versions.push_back(Version {
            stamp: Stamp {
                number: input.varint("a version's number")?,
                at_ms: input.varint("a version's time")?,
            },
            author: input.text("an author", CHANGE_TEXT_BYTES_MAX)?,
            settings: sealed(input)?,
        });
    }
    configurations.keys = sealed(input)?;
    for _ in 0..input.count("the number of staged parts", CONFIGURATION_BYTES_MAX)? {
        let part = sealed(input)?;
        if part.bytes().is_empty() {
            return Err(DecodeError::Invalid("a staged part"));
        }
        configurations.staged.push(part);
    }
    Ok(())
}

pub(super) fn put_sealed<W: Write>(out: &mut Encoder<'_, W>, part: &Sealed) -> io::Result<()> {
    out.varint(part.bytes().len() as u64)?;
    out.bytes(part.bytes())
}

pub(super) fn sealed<R: Read>(input: &mut Decoder<R>) -> Result<Sealed, DecodeError> {
    const WHAT: &str = "a part of the configuration";
    let length = input.count(WHAT, CONFIGURATION_BYTES_MAX)?;
    // The memory follows the input, and not the length that it claims.
    let mut bytes = Vec::new();
    while bytes.len() < length {
        let start = bytes.len();
        bytes.resize(length.min(start + (16 << 10)), 0);
        input.fill(&mut bytes[start..], WHAT)?;
    }
    Ok(Sealed::new(&bytes))
}

pub(super) fn put_change<W: Write>(out: &mut Encoder<'_, W>, change: &Change) -> io::Result<()> {
    out.varint(change.at_ms)?;
    out.text(&change.author)?;
    out.text(&change.action)?;
    out.text(&change.detail)?;
    out.varint(change.version)
}

pub(super) fn change<R: Read>(input: &mut Decoder<R>) -> Result<Change, DecodeError> {
    Ok(Change {
        at_ms: input.varint("a change's time")?,
        author: input.text("an author", CHANGE_TEXT_BYTES_MAX)?,
        action: input.text("a change's action", CHANGE_TEXT_BYTES_MAX)?,
        detail: input.text("a change's description", CHANGE_TEXT_BYTES_MAX)?,
        version: input.varint("a version's number")?,
    })
}

pub(super) fn put_effect<W: Write>(out: &mut Encoder<'_, W>, effect: &Effect) -> io::Result<()> {
    match effect {
        Effect::None => out.byte(NO_EFFECT),
        Effect::Policy { pool, policy } => {
            out.byte(POLICY)?;
            out.text(pool)?;
            out.text(policy)
        }
        Effect::Drain { engines, rank, undo } => {
            out.byte(DRAIN)?;
            out.varint(engines.len() as u64)?;
            engines.iter().try_for_each(|url| out.text(url))?;
            put_optional(out, rank.map(u64::from))?;
            out.byte(u8::from(*undo))
        }
        Effect::Configure {
            replaces,
            settings_bytes,
            checksum,
        } => {
            out.byte(CONFIGURE)?;
            out.varint(*replaces)?;
            out.varint(*settings_bytes)?;
            out.varint(*checksum)
        }
    }
}

pub(super) fn effect<R: Read>(input: &mut Decoder<R>) -> Result<Effect, DecodeError> {
    Ok(match input.byte("an effect")? {
        NO_EFFECT => Effect::None,
        POLICY => Effect::Policy {
            pool: input.text("a pool's name", NAME_BYTES_MAX)?,
            policy: input.text("a policy's name", NAME_BYTES_MAX)?,
        },
        DRAIN => {
            let count = input.count("the number of engines", SOURCES_MAX)?;
            let engines = (0..count).map(|_| input.text("an engine's URL", NAME_BYTES_MAX));
            Effect::Drain {
                engines: engines.collect::<Result<_, _>>()?,
                rank: match input.flag("a rank")? {
                    true => Some(input.varint_u32("a rank")?),
                    false => None,
                },
                undo: input.flag("a drain flag")?,
            }
        }
        CONFIGURE => Effect::Configure {
            replaces: input.varint("a version's number")?,
            settings_bytes: input.varint("the size of the settings")?,
            checksum: input.varint("a version's checksum")?,
        },
        tag => {
            return Err(DecodeError::Tag {
                what: "an effect",
                tag: u64::from(tag),
            });
        }
    })
}

fn put_drain<W: Write>(out: &mut Encoder<'_, W>, drain: &Drain) -> io::Result<()> {
    out.varint(drain.at_ms)?;
    out.text(&drain.author)?;
    out.text(&drain.host)?;
    put_optional(out, drain.pod)?;
    out.byte(u8::from(drain.is_whole))?;
    out.varint(drain.ranks.len() as u64)?;
    drain.ranks.iter().try_for_each(|rank| out.varint(*rank))
}

fn drain<R: Read>(input: &mut Decoder<R>) -> Result<Drain, DecodeError> {
    Ok(Drain {
        at_ms: input.varint("a drain's time")?,
        author: input.text("an author", CHANGE_TEXT_BYTES_MAX)?,
        host: input.text("a host's name", NAME_BYTES_MAX)?,
        pod: match input.flag("a Pod")? {
            true => Some(input.varint("a Pod")?),
            false => None,
        },
        is_whole: input.flag("a drain's extent")?,
        ranks: (0..input.count("the number of ranks", RANKS_MAX as usize)?)
            .map(|_| input.varint_u32("a rank"))
            .collect::<Result<_, _>>()?,
    })
}

fn put_optional<W: Write>(out: &mut Encoder<'_, W>, number: Option<u64>) -> io::Result<()> {
    out.byte(u8::from(number.is_some()))?;
    number.map_or(Ok(()), |number| out.varint(number))
}
