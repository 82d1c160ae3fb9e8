//! Simple baselines: a map of sets, a concurrent map of lists, and no index at all.

use std::collections::hash_map::Entry;

use cairn_blocks::BlockKey;
use dashmap::DashMap;
use rustc_hash::{FxBuildHasher, FxHashMap, FxHashSet};

use crate::index_under_test::IndexUnderTest;
use crate::log::{Event, Log};

/// Blocks that a worker stored or removed.
pub struct Change {
    worker: u32,
    stored: bool,
    keys: Vec<BlockKey>,
}

fn changes(log: &Log, events: &[Event]) -> Vec<Change> {
    let keys = |span| log.span(span).iter().map(|id| log.blocks.key[*id as usize]).collect();
    let change = |event: &Event| match *event {
        Event::Store { worker, blocks } => Some(Change {
            worker,
            stored: true,
            keys: keys(blocks),
        }),
        Event::Remove { worker, blocks } => Some(Change {
            worker,
            stored: false,
            keys: keys(blocks),
        }),
        Event::Match { .. } => None,
    };
    events.iter().filter_map(change).collect()
}

/// Counts each worker's leading keys. `first` lists the workers with the first key; `next` moves the workers without a
/// key from the first list to the second.
fn count_leading(
    keys: &[BlockKey],
    found: &mut Vec<(u32, u32)>,
    first: impl FnOnce(BlockKey, &mut Vec<u32>),
    mut next: impl FnMut(BlockKey, &mut Vec<u32>, &mut Vec<u32>),
) {
    found.clear();
    let (mut matching, mut dropped) = (Vec::new(), Vec::new());
    let Some((head, rest)) = keys.split_first() else { return };
    first(*head, &mut matching);
    let mut depth = 1;
    for key in rest {
        if matching.is_empty() {
            break;
        }
        next(*key, &mut matching, &mut dropped);
        found.extend(dropped.drain(..).map(|worker| (worker, depth)));
        depth += 1;
    }
    found.extend(matching.into_iter().map(|worker| (worker, depth)));
}

/// Moves the workers for which `has_key` is false from `matching` to `dropped`.
fn retain(matching: &mut Vec<u32>, dropped: &mut Vec<u32>, mut has_key: impl FnMut(u32) -> bool) {
    matching.retain(|worker| {
        let keep = has_key(*worker);
        if !keep {
            dropped.push(*worker);
        }
        keep
    });
}

/// A hash map from block key to a hash set of workers.
pub struct MapOfSets {
    map: FxHashMap<BlockKey, FxHashSet<u32>>,
    found: Vec<(u32, u32)>,
}

impl IndexUnderTest for MapOfSets {
    type Batch = Vec<Change>;
    type Key = BlockKey;

    fn new(_: &Log) -> Self {
        Self {
            map: FxHashMap::default(),
            found: Vec::new(),
        }
    }

    fn prepare(&mut self, log: &Log, events: &[Event]) -> Vec<Change> {
        changes(log, events)
    }

    fn ingest(&mut self, batch: &mut Vec<Change>) {
        for change in batch {
            for key in &change.keys {
                if change.stored {
                    self.map.entry(*key).or_default().insert(change.worker);
                } else if let Entry::Occupied(mut entry) = self.map.entry(*key) {
                    entry.get_mut().remove(&change.worker);
                    if entry.get().is_empty() {
                        entry.remove();
                    }
                }
            }
        }
    }

    fn find(&mut self, query: &mut Vec<BlockKey>) {
        let map = &self.map;
        count_leading(
            query,
            &mut self.found,
            |key, matching| matching.extend(map.get(&key).into_iter().flatten()),
            |key, matching, dropped| match map.get(&key) {
                Some(set) => retain(matching, dropped, |worker| set.contains(&worker)),
                None => dropped.append(matching),
            },
        );
    }

    fn result(&self, out: &mut Vec<(u32, u32)>) {
        out.extend_from_slice(&self.found);
    }
}

/// A sharded concurrent map from block key to a sorted list of workers.
pub struct ShardedMap {
    map: DashMap<BlockKey, Vec<u32>, FxBuildHasher>,
    found: Vec<(u32, u32)>,
}

impl IndexUnderTest for ShardedMap {
    type Batch = Vec<Change>;
    type Key = BlockKey;

    fn new(_: &Log) -> Self {
        Self {
            map: DashMap::with_hasher(FxBuildHasher),
            found: Vec::new(),
        }
    }

    fn prepare(&mut self, log: &Log, events: &[Event]) -> Vec<Change> {
        changes(log, events)
    }

    fn ingest(&mut self, batch: &mut Vec<Change>) {
        for change in batch {
            for key in &change.keys {
                if change.stored {
                    let mut workers = self.map.entry(*key).or_default();
                    if let Err(at) = workers.binary_search(&change.worker) {
                        workers.insert(at, change.worker);
                    }
                } else {
                    self.map.remove_if_mut(key, |_, workers| {
                        workers.retain(|w| *w != change.worker);
                        workers.is_empty()
                    });
                }
            }
        }
    }

    fn find(&mut self, query: &mut Vec<BlockKey>) {
        let map = &self.map;
        count_leading(
            query,
            &mut self.found,
            |key, matching| {
                if let Some(workers) = map.get(&key) {
                    matching.extend_from_slice(&workers);
                }
            },
            |key, matching, dropped| match map.get(&key) {
                // Both lists are sorted, so one pass over each is enough.
                Some(workers) => {
                    let mut rest = workers.iter().copied().peekable();
                    retain(matching, dropped, |worker| {
                        while rest.next_if(|other| *other < worker).is_some() {}
                        rest.peek() == Some(&worker)
                    });
                }
                None => dropped.append(matching),
            },
        );
    }

    fn result(&self, out: &mut Vec<(u32, u32)>) {
        out.extend_from_slice(&self.found);
    }
}

/// No index: measures the overhead of the benchmark itself.
pub struct Empty {
    sum: u64,
}

impl IndexUnderTest for Empty {
    type Batch = Vec<Change>;
    type Key = BlockKey;

    fn new(_: &Log) -> Self {
        Self { sum: 0 }
    }

    fn prepare(&mut self, log: &Log, events: &[Event]) -> Vec<Change> {
        changes(log, events)
    }

    fn ingest(&mut self, batch: &mut Vec<Change>) {
        for change in batch {
            self.sum ^= change.keys.iter().fold(0, |sum, key| sum ^ key.0);
        }
    }

    fn find(&mut self, _: &mut Vec<BlockKey>) {
        std::hint::black_box(self.sum);
    }

    fn result(&self, _: &mut Vec<(u32, u32)>) {}
}
