//! Writes and reads what a mirror knows of cache groups and of cache reuse.

use cairn_index::Inexact;

use super::bytes::{Reader, Writer};
use super::{CheckpointError, REUSE_VERSION};
use crate::EngineHash;
use crate::hit_rule::{Group, GroupBlock, MAX_GROUPS, Need};
use crate::mirror::{Belief, CERTAIN_CHUNKS, Groups, Guesses, Holding, Learned, Mirror, PrefixEnds, TIERS};

type Read<T> = Result<T, CheckpointError>;

/// Version 3 has this window for groups that need all blocks of a prefix.
const WHOLE_PREFIX: u32 = u32::MAX;
/// Version 3 has this window for groups with states.
const STATE: u32 = 2;

pub(super) fn write(out: &mut Writer, mirror: &Mirror) {
    let learned = mirror.learned();
    out.u8(u8::from(learned.recomputes));
    out.u32(learned.block_size);
    out.u32(learned.large_chunk().unwrap_or(0));
    out.u8(u8::from(learned.names_last_only));
    write_rule(out, mirror.groups(), mirror.ends());
    write_blocks(out, mirror.ends());
}

/// Also completes `groups`.
pub(super) fn read(input: &mut Reader<'_>, version: u32, groups: &mut Groups) -> Read<(Learned, PrefixEnds)> {
    let mut learned = Learned {
        signs: 0,
        recomputes: input.flag("reuse")?,
        block_size: input.u32("reuse")?,
        chunk: input.u32("reuse")?,
        chunks: 0,
        names_last_only: input.flag("reuse")?,
    };
    if learned.chunk > 0 {
        learned.chunks = CERTAIN_CHUNKS;
    }
    let mut ends = PrefixEnds::default();
    if version == REUSE_VERSION {
        read_windows(input, groups, &mut ends)?;
    } else {
        read_rule(input, groups, &mut ends)?;
        read_blocks(input, &mut ends)?;
    }
    Ok((learned, ends))
}

fn write_size(out: &mut Writer, block: GroupBlock) {
    out.u32(block.tokens);
    out.u8(u8::from(block.is_certain));
}

fn read_size(input: &mut Reader<'_>) -> Read<GroupBlock> {
    Ok(GroupBlock {
        tokens: input.u32("block size of a group")?,
        is_certain: input.flag("block size of a group")?,
    })
}

fn write_rule(out: &mut Writer, groups: &Groups, ends: &PrefixEnds) {
    out.text(&groups.inexact.as_ref().map(Inexact::name).unwrap_or_default());
    write_size(out, groups.block);
    out.u32(groups.tail_unit);
    let guesses = ends.guesses.unwrap_or_default();
    let flags = [
        groups.has_connector,
        groups.shares_tier,
        ends.guesses.is_some(),
        guesses.keeps_passed.holds,
        guesses.keeps_all.holds,
        guesses.loses_branches.holds,
    ];
    flags.into_iter().for_each(|flag| out.u8(flag.into()));
    out.u32(ends.rule.groups().len() as u32);
    for group in ends.rule.groups() {
        let (need, window) = match group.need {
            Need::Prefix => (0, 0),
            Need::Window(tokens) => (1, tokens),
            Need::State => (2, 0),
        };
        out.u32(group.number);
        out.u8(need);
        out.u32(window);
        write_size(out, group.block);
    }
}

fn read_rule(input: &mut Reader<'_>, groups: &mut Groups, ends: &mut PrefixEnds) -> Read<()> {
    groups.inexact = Inexact::from_name(input.text("groups")?);
    groups.block = read_size(input)?;
    groups.tail_unit = input.u32("groups")?;
    (groups.has_connector, groups.shares_tier) = (input.flag("groups")?, input.flag("groups")?);
    let (is_guessed, mut guesses) = (input.flag("states")?, Guesses::default());
    guesses.keeps_passed = Belief::new(input.flag("states")?);
    guesses.keeps_all = Belief::new(input.flag("states")?);
    guesses.loses_branches = Belief::new(input.flag("states")?);
    ends.guesses = is_guessed.then_some(guesses);
    for _ in 0..input.count("groups", 14)? {
        let number = input.u32("groups")?;
        let need = match (input.u8("groups")?, input.u32("groups")?) {
            (0, _) => Need::Prefix,
            (1, tokens) => Need::Window(tokens),
            (2, _) => Need::State,
            _ => return Err(CheckpointError::Invalid("groups")),
        };
        add_group(ends, number, need, read_size(input)?)?;
    }
    Ok(())
}

fn add_group(ends: &mut PrefixEnds, number: u32, need: Need, block: GroupBlock) -> Read<()> {
    if number >= MAX_GROUPS || (block.tokens == 0) != (need == Need::State) {
        return Err(CheckpointError::Invalid("groups"));
    }
    ends.rule.add(Group { number, need, block });
    Ok(())
}

fn write_blocks(out: &mut Writer, ends: &PrefixEnds) {
    for holdings in &ends.groups.holdings {
        out.u32(holdings.len() as u32);
        for (hash, holding) in holdings {
            [hash.0, holding.groups, holding.unverified]
                .into_iter()
                .for_each(|n| out.u64(n));
        }
    }
    out.u32(ends.groups.extra_copies.len() as u32);
    for ((hash, group, tier), copies) in &ends.groups.extra_copies {
        out.u8(*tier);
        out.u64(hash.0);
        out.u32(*group);
        out.u32(*copies);
    }
    out.u32(ends.groups.inner().len() as u32);
    for (hash, size, inner) in ends.groups.inner() {
        out.u64(hash.0);
        out.u32(size);
        out.u32(inner.len() as u32);
        inner.iter().for_each(|hash| out.u64(hash.0));
    }
}

fn read_blocks(input: &mut Reader<'_>, ends: &mut PrefixEnds) -> Read<()> {
    const WHAT: &str = "blocks of groups";
    for holdings in &mut ends.groups.holdings {
        for _ in 0..input.count(WHAT, 24)? {
            let (hash, groups, unverified) = (input.u64(WHAT)?, input.u64(WHAT)?, input.u64(WHAT)?);
            holdings.insert(EngineHash(hash), Holding { groups, unverified });
        }
    }
    for _ in 0..input.count(WHAT, 17)? {
        let tier = input.u8(WHAT)?;
        read_copies(input, tier, ends)?;
    }
    for _ in 0..input.count(WHAT, 16)? {
        let (hash, size) = (EngineHash(input.u64(WHAT)?), input.u32(WHAT)?);
        let inner = (0..input.count(WHAT, 8)?).map(|_| input.u64(WHAT).map(EngineHash));
        ends.groups.add_inner(hash, size, inner.collect::<Read<_>>()?);
    }
    Ok(())
}

fn read_copies(input: &mut Reader<'_>, tier: u8, ends: &mut PrefixEnds) -> Read<()> {
    const WHAT: &str = "copies of blocks of groups";
    let (hash, group, copies) = (EngineHash(input.u64(WHAT)?), input.u32(WHAT)?, input.u32(WHAT)?);
    if group >= MAX_GROUPS || usize::from(tier) >= TIERS || copies == 0 {
        return Err(CheckpointError::Invalid(WHAT));
    }
    ends.groups.extra_copies.insert((hash, group, tier), copies);
    Ok(())
}

/// Version 3 has groups with one block size, and only their blocks on the GPU.
fn read_windows(input: &mut Reader<'_>, groups: &mut Groups, ends: &mut PrefixEnds) -> Read<()> {
    const WHAT: &str = "windows";
    groups.block.tokens = input.u32(WHAT)?;
    groups.block.is_certain = groups.block.tokens > 0;
    for _ in 0..input.count(WHAT, 8)? {
        let (need, block) = match input.u32(WHAT)? {
            WHOLE_PREFIX => (Need::Prefix, groups.block),
            STATE => (Need::State, GroupBlock::default()),
            tokens => (Need::Window(tokens), groups.block),
        };
        let numbers = input.u32(WHAT)?;
        for number in (0..u32::BITS).filter(|number| numbers >> number & 1 != 0) {
            add_group(ends, number, need, block)?;
        }
    }
    for _ in 0..input.count(WHAT, 16)? {
        let hash = EngineHash(input.u64(WHAT)?);
        let (groups, unverified) = (input.u32(WHAT)?.into(), input.u32(WHAT)?.into());
        ends.groups.holdings[0].insert(hash, Holding { groups, unverified });
    }
    (0..input.count(WHAT, 16)?).try_for_each(|_| read_copies(input, 0, ends))
}
