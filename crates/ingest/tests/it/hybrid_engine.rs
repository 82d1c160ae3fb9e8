//! The cache of a hybrid model, with the lookups and events of vLLM 0.36. The cache evicts any block of any group at
//! random.

use std::collections::HashSet;

use cairn_blocks::Token;
use cairn_ingest::{EngineEvent, EngineHash, Medium, Removed, SpecKind, Stored};
use rand::RngExt;
use rand::rngs::SmallRng;

/// Kind, block size and window of a group.
pub type Group = (SpecKind, usize, usize);

#[derive(Clone)]
pub struct Model {
    pub groups: Vec<Group>,
    /// `--prefix-match-unit`; 0 for none.
    pub unit: usize,
    pub offloads: bool,
}

pub struct Engine {
    model: Model,
    /// Hits end at multiples of this, except for tails.
    alignment: usize,
    /// One entry for each copy.
    copies: Vec<(Medium, usize, EngineHash)>,
    held: HashSet<(Medium, usize, EngineHash)>,
}

/// The hash of each prefix, by length.
fn hashes(prompt: &[Token]) -> Vec<EngineHash> {
    let mut all = vec![EngineHash(0)];
    for token in prompt {
        let mixed = (all[all.len() - 1].0 ^ u64::from(*token)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        all.push(EngineHash(mixed.rotate_left(29).wrapping_add(1)));
    }
    all
}

impl Engine {
    pub fn new(model: Model) -> Self {
        let is_common = |tokens: &usize| model.groups.iter().all(|(_, size, _)| tokens.is_multiple_of(*size));
        Self {
            alignment: (1..).find(is_common).unwrap(),
            model,
            copies: Vec::new(),
            held: HashSet::new(),
        }
    }

    /// The ends of the blocks that a group needs for a hit of `end` tokens.
    fn needed(&self, group: usize, end: usize) -> Vec<usize> {
        let (kind, size, window) = self.model.groups[group];
        let whole = (1..=end / size).rev().map(|blocks| blocks * size);
        match kind {
            SpecKind::Window => whole.take((window - 1).div_ceil(size)).collect(),
            SpecKind::State => vec![end],
            _ => whole.chain([end]).collect(),
        }
    }

    /// The longest hit in a medium that goes on from `have` tokens, if only the groups count for which `counts` holds.
    fn longest(&self, hashes: &[EngineHash], medium: Medium, have: usize, counts: fn(SpecKind) -> bool) -> usize {
        let step = if self.model.unit > 0 {
            self.model.unit
        } else {
            self.alignment
        };
        let has = |group, end: usize| end <= have || self.held.contains(&(medium, group, hashes[end]));
        let groups = || (0..self.model.groups.len()).filter(|group| counts(self.model.groups[*group].0));
        let is_hit = |end: &usize| groups().all(|group| self.needed(group, *end).into_iter().all(|at| has(group, at)));
        let mut ends = (have / step + 1..=(hashes.len() - 2) / step)
            .rev()
            .map(|steps| steps * step);
        ends.find(is_hit).unwrap_or(have)
    }

    /// Returns the tokens that are cached on the GPU and in all, and the events.
    pub fn serve(&mut self, prompt: &[Token]) -> (usize, usize, Vec<EngineEvent>) {
        let hashes = hashes(prompt);
        let gpu = self.longest(&hashes, Medium::Gpu, 0, |_| true);
        let cached = self.longest(&hashes, Medium::Cpu, gpu, |_| true);
        let junction = self.longest(&hashes, Medium::Gpu, 0, |kind| kind == SpecKind::Full);
        let alignment = self.alignment;
        let align = |tokens: usize| tokens / alignment * alignment;
        let (start, end) = (align(gpu), align(prompt.len()));
        let tail = (prompt.len() - 1).checked_div(self.model.unit).unwrap_or(0) * self.model.unit;
        let mut events = Vec::new();
        for (group, (kind, size, _)) in self.model.groups.clone().into_iter().enumerate() {
            let places = [prompt.len() - 1, junction, cached].map(align);
            let kept: HashSet<usize> = places.into_iter().flat_map(|at| self.needed(group, at)).collect();
            let ends = (start + size..=end).step_by(size);
            let ends: Vec<usize> = ends.filter(|at| kind == SpecKind::Full || kept.contains(at)).collect();
            if end > start {
                events.push(self.store(group, prompt, &hashes, (start..end, size), &ends));
            }
            if tail > gpu && !tail.is_multiple_of(size) {
                let unit = self.model.unit;
                events.push(self.store(group, prompt, &hashes, (tail - unit..tail, unit), &[tail]));
            }
        }
        let offloaded = events.iter().flat_map(|event| self.offload(event)).collect::<Vec<_>>();
        events.extend(offloaded);
        (gpu, cached, events)
    }

    fn store(
        &mut self,
        group: usize,
        prompt: &[Token],
        hashes: &[EngineHash],
        (range, size): (std::ops::Range<usize>, usize),
        ends: &[usize],
    ) -> EngineEvent {
        let (spec_kind, _, window) = self.model.groups[group];
        let listed: Vec<EngineHash> = ends.iter().map(|end| hashes[*end]).collect();
        self.copies
            .extend(listed.iter().map(|hash| (Medium::Gpu, group, *hash)));
        self.held.extend(listed.iter().map(|hash| (Medium::Gpu, group, *hash)));
        EngineEvent::Stored(Stored {
            hashes: listed,
            parent: (range.start > 0).then(|| hashes[range.start]),
            tokens: prompt[range].to_vec(),
            block_size: size as u32,
            group: Some(group as u32),
            spec_kind,
            sliding_window: (window > 0).then_some(window as u32),
            has_extra_keys: true,
            ..Stored::default()
        })
    }

    /// Copies the blocks of an event to the CPU tier, whose events have only a hash and a group.
    fn offload(&mut self, event: &EngineEvent) -> Vec<EngineEvent> {
        let (EngineEvent::Stored(stored), true) = (event, self.model.offloads) else {
            return Vec::new();
        };
        let mut events = Vec::new();
        for hash in &stored.hashes {
            let copy = (Medium::Cpu, stored.group.unwrap() as usize, *hash);
            if self.held.insert(copy) {
                self.copies.push(copy);
                events.push(EngineEvent::Stored(Stored {
                    hashes: vec![*hash],
                    medium: Medium::Cpu,
                    group: stored.group,
                    ..Stored::default()
                }));
            }
        }
        events
    }

    /// Evicts about one copy in `one_of`, and fewer from the CPU tier.
    pub fn evict(&mut self, rng: &mut SmallRng, one_of: u32) -> Vec<EngineEvent> {
        let mut events = Vec::new();
        self.copies.retain(|(medium, group, hash)| {
            let goes = rng.random_ratio(1, if *medium == Medium::Gpu { one_of } else { 8 * one_of });
            events.extend(goes.then(|| {
                EngineEvent::Removed(Removed {
                    hashes: vec![*hash],
                    medium: *medium,
                    group: Some(*group as u32),
                    ..Removed::default()
                })
            }));
            !goes
        });
        self.held = self.copies.iter().copied().collect();
        events
    }
}
