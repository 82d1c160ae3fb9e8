//! Reports the files of a directory to the index, with one store for each [`StorePlan`]. Receives what routers report about them.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use cairn_index::{Directory, Reach};
use cairn_ingest::{ChunkId, ChunkPart, ChunkSource};
use parking_lot::Mutex;

use super::credit::{Layouts, Trust};
use super::inventory::{Inventory, chunk_file};
use super::names::{ChunkFile, Writer};
use super::plan::StorePlan;
use super::source::{Description, Source};
use super::{Context, Trouble};
use crate::uplink::IndexMessage;

/// Prompts that wait for the sweeper. Further ones are dropped and counted.
const PROMPTS_MAX: usize = 8_192;
/// A store has other names than routers compute, if this many prompts and this many new files have no name in common.
const MISMATCH_AFTER: u32 = 64;

/// What a router has announced about a prompt's files in a folder.
pub(super) struct Prompt {
    pub(super) folder: Arc<str>,
    pub(super) names: Names,
    /// Tokens in a file.
    pub(super) chunk_tokens: u32,
    /// Whether a hit needs a window or a state at its end.
    pub(super) needs_end: bool,
    /// When the announcement arrived, since the Unix epoch.
    pub(super) at: Duration,
}

/// The names of a prompt's files.
pub(super) enum Names {
    /// The first word of each digest.
    Hashes(Vec<u64>),
    /// The whole digests of SGLang's new pages, which are needed to ask for a file. A prompt's hashes arrive too.
    Digests(Vec<[u64; 4]>),
    /// Keys that stand for the files of an adapter, whose names routers can't compute.
    Unknown(Vec<u64>),
}

struct Store {
    plan: StorePlan,
    source: Source,
    /// Prompts and new files since one of each had the same name.
    unmatched: [u32; 2],
    layouts: Layouts,
    trust: Arc<Mutex<Trust>>,
    /// Whether the files get no credit, because the engines' hits contradict it.
    is_suspended: bool,
    /// Whether the chunks must be listed anew.
    is_outdated: bool,
}

/// What a file is to a store.
struct Share {
    /// Engines with other layouts can't load the file. `None` for SGLang's states, whose layout is that of their pages.
    layout: Option<u16>,
    /// The file as a part of its chunk, and as a part of what a hit needs at its end.
    of_chunk: Option<ChunkPart>,
    of_end: Option<ChunkPart>,
}

impl Store {
    /// `None` if the file doesn't belong to this store.
    fn share(&self, file: &ChunkFile<'_>) -> Option<Share> {
        let plan = &self.plan;
        if file.folder != plan.folder {
            return None;
        }
        let is_own = |model| plan.owner.has_page_hashes() && plan.owner.serves(model);
        let part = |layout, (position, count)| {
            (position < count).then_some(ChunkPart {
                layout,
                position,
                count,
            })
        };
        match file.writer {
            Writer::Vllm { settings, rank, group } => {
                let (number, (_, groups)) = (0_u16..).zip(&plan.layouts).find(|(_, (name, _))| *name == settings)?;
                let whole = part(rank.wrapping_shl(8) | number, (group, *groups))?;
                // vLLM doesn't say which groups are windows. A hit passes a chunk with any file, and ends at one with all.
                Some(Share {
                    layout: Some(number),
                    of_chunk: Some(ChunkPart { count: 1, ..whole }),
                    of_end: plan.lists_ends().then_some(whole),
                })
            }
            Writer::Sglang { model, part: own } if is_own(model) => Some(Share {
                layout: Some(own.1),
                of_chunk: part(own.1, own),
                of_end: None,
            }),
            Writer::SglangState { model, part: own } if is_own(model) && plan.lists_ends() => Some(Share {
                layout: None,
                of_chunk: None,
                of_end: part(own.1, own),
            }),
            Writer::Sglang { .. } | Writer::SglangState { .. } | Writer::Unknown => None,
        }
    }

    fn apply(&mut self, file: &ChunkFile<'_>, change: fn(&mut ChunkSource, &ChunkId, ChunkPart)) {
        let Some(share) = self.share(file) else { return };
        if self.is_suspended || share.layout.is_some_and(|layout| !self.layouts.counts(layout)) {
            return;
        }
        let hash = file.hash;
        self.source.chunks.change(|chunks| {
            if let Some(part) = share.of_chunk {
                change(chunks, &ChunkId { hash, salt: None }, part);
            }
            if let Some(part) = share.of_end {
                change(chunks, &ChunkId::end_of(hash), part);
            }
        });
    }

    fn list(&mut self, inventory: &Inventory<'_>) {
        self.is_outdated = false;
        self.source.chunks.change(ChunkSource::begin_listing);
        for file in inventory.paths().filter_map(chunk_file) {
            self.apply(&file, ChunkSource::listed);
        }
        self.source.chunks.change(ChunkSource::end_listing);
        self.source.chunks.notify();
    }

    fn count(&mut self, kind: usize, is_match: bool) {
        self.unmatched[kind] = self.unmatched[kind].saturating_add(1);
        if is_match {
            self.unmatched = [0; 2];
        }
    }

    fn is_mismatch(&self) -> bool {
        self.unmatched.iter().all(|count| *count >= MISMATCH_AFTER)
    }
}

pub(super) struct Stores<'a> {
    context: &'a Context,
    reach: Reach,
    stores: Vec<Store>,
    announce: SyncSender<Prompt>,
    prompts: Receiver<Prompt>,
}

impl<'a> Stores<'a> {
    pub(super) fn new(context: &'a Context, reach: Reach) -> Self {
        let (announce, prompts) = sync_channel(PROMPTS_MAX);
        Self {
            context,
            reach,
            stores: Vec::new(),
            announce,
            prompts,
        }
    }

    /// The prompts that have arrived.
    pub(super) fn take_prompts(&self) -> Vec<Prompt> {
        self.prompts.try_iter().take(PROMPTS_MAX).collect()
    }

    /// A prompt was announced for a folder. `has_file`: one of its files exists. Returns whether the names of prompts match the files.
    pub(super) fn used(&mut self, folder: &str, has_file: bool) -> bool {
        let mut is_match = false;
        for store in self.stores.iter_mut().filter(|store| store.plan.folder == folder) {
            store.count(0, has_file);
            is_match |= !store.is_mismatch();
        }
        is_match
    }

    /// A file was written. `is_announced`: a recent prompt has its name.
    pub(super) fn written(&mut self, file: &ChunkFile<'_>, is_announced: bool) {
        for store in &mut self.stores {
            let Some(share) = store.share(file) else { continue };
            store.is_outdated |= share.layout.is_some_and(|layout| store.layouts.written(layout));
            store.apply(file, ChunkSource::stored);
            store.count(1, is_announced);
        }
    }

    pub(super) fn deleted(&mut self, file: &ChunkFile<'_>) {
        for store in &mut self.stores {
            store.apply(file, ChunkSource::removed);
        }
    }

    /// Lists the files of new stores, and of those whose credit has changed.
    pub(super) fn list_outdated(&mut self, inventory: &Inventory<'_>) {
        for store in self.stores.iter_mut().filter(|store| store.is_outdated) {
            store.list(inventory);
            self.context.health.progress();
        }
    }

    /// Starts and removes stores to match the plans.
    pub(super) fn follow(&mut self, plans: &[StorePlan]) {
        for store in Vec::from_iter(self.stores.extract_if(.., |store| !plans.contains(&store.plan))) {
            self.context.runtime.block_on(store.source.end());
            self.context.health.progress();
        }
        for plan in plans {
            if !self.stores.iter().any(|store| store.plan == *plan) {
                let store = self.start(plan.clone());
                self.stores.push(store);
            }
        }
    }

    /// Updates the stores' states, and returns their troubles. `has_failed`: the directory can't be kept within its size.
    pub(super) fn check(&mut self, has_failed: bool) -> Vec<Trouble> {
        let mut troubles = Vec::new();
        for store in &mut self.stores {
            let is_suspended = store.trust.lock().is_suspended(Instant::now());
            store.is_outdated |= is_suspended != store.is_suspended;
            store.is_suspended = is_suspended;
            store.source.chunks.change(|chunks| {
                chunks.set_mismatch(store.is_mismatch() || is_suspended);
                chunks.set_bounded(has_failed);
            });
            troubles.extend(is_suspended.then_some(Trouble::Contradicted));
            troubles.extend(
                store
                    .trust
                    .lock()
                    .is_too_low(Instant::now())
                    .then_some(Trouble::Uncredited),
            );
            troubles.extend(store.layouts.are_several().then_some(Trouble::Layouts));
        }
        troubles
    }

    fn start(&self, plan: StorePlan) -> Store {
        let context = self.context;
        let description = Description {
            name: &plan.name(),
            pool: &plan.owner.pool,
            models: &plan.owner.models,
            directory: Directory::new(plan.rule, &plan.owner.revision),
            lists_ends: plan.lists_ends(),
            reach: self.reach.clone(),
        };
        let folder: Arc<str> = plan.folder.as_str().into();
        let chunk_tokens = plan.rule.tokens();
        let needs_end = plan.lists_ends();
        let announce = self.announce.clone();
        let dropped = context.source.metrics.directories.of(&context.name).dropped_prompts;
        let trust: Arc<Mutex<Trust>> = Arc::default();
        let shared_trust = trust.clone();
        let source = Source::start(context, &description, move |report| {
            let names = match report {
                IndexMessage::CachedPrefix { root, keys, .. } => {
                    let keys = keys.into_iter().map(|key| key.0).collect();
                    match root {
                        None => Names::Hashes(keys),
                        Some(_) => Names::Unknown(keys),
                    }
                }
                IndexMessage::Prompt(end) => match end.hit {
                    Some((credited, loaded)) => return shared_trust.lock().hit(credited, loaded, Instant::now()),
                    None => Names::Digests(
                        end.keys
                            .as_chunks::<4>()
                            .0
                            .iter()
                            .map(|words| words.map(|word| word.0))
                            .collect(),
                    ),
                },
                IndexMessage::MissedBlock(_) | IndexMessage::Ack { .. } | IndexMessage::Audit { .. } => return,
            };
            let prompt = Prompt {
                folder: folder.clone(),
                names,
                chunk_tokens,
                needs_end,
                at: SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default(),
            };
            if announce.try_send(prompt).is_err() {
                dropped.inc();
            }
        });
        Store {
            plan,
            source,
            unmatched: [0; 2],
            layouts: Layouts::default(),
            trust,
            is_suspended: false,
            is_outdated: true,
        }
    }
}

impl Drop for Stores<'_> {
    fn drop(&mut self) {
        self.follow(&[]);
    }
}
