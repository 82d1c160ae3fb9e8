//! Reports the files of a directory to the index, with one store for each [`StorePlan`]. Receives the prompts that routers announce.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use cairn_index::{Directory, HolderSpec, PoolSpec, Reach, Role, SourceSpec, Tier, WorkerSpec};
use cairn_ingest::{ChunkId, ChunkPart, ChunkSource};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::Context;
use super::inventory::{Inventory, chunk_file};
use super::names::{ChunkFile, Writer, join};
use super::plan::StorePlan;
use crate::config::StoreConfig;
use crate::store::reports::{PoolReports, SharedChunks};

/// Prompts that wait for the sweeper. Further ones are dropped and counted.
const PROMPTS_MAX: usize = 8_192;
/// A store has other names than routers compute, if this many prompts and this many new files have no name in common.
const MISMATCH_AFTER: u32 = 64;

/// The hashes of a prompt's files in a folder.
pub(super) struct Prompt {
    pub(super) folder: Arc<str>,
    pub(super) hashes: Vec<u64>,
}

struct Store {
    plan: StorePlan,
    chunks: Arc<SharedChunks>,
    /// Prompts and new files since one of each had the same name.
    unmatched: [u32; 2],
    stop: CancellationToken,
    task: JoinHandle<()>,
}

impl Store {
    /// The part of a chunk that a file is, if it belongs to this store.
    fn part(&self, file: &ChunkFile<'_>) -> Option<ChunkPart> {
        if file.folder != self.plan.folder {
            return None;
        }
        let (layout, (position, count)) = match file.writer {
            Writer::Vllm { settings, rank, group } => {
                let (number, (_, groups)) = (0_u16..)
                    .zip(&self.plan.layouts)
                    .find(|(_, (name, _))| *name == settings)?;
                (rank.wrapping_shl(8) | number, (group, *groups))
            }
            Writer::Sglang { model, part } if self.plan.layouts.is_empty() => {
                self.plan
                    .owner
                    .models
                    .iter()
                    .find(|name| name.replace('/', "-") == model)?;
                (part.1, part)
            }
            Writer::Sglang { .. } | Writer::Unknown => return None,
        };
        (position < count).then_some(ChunkPart {
            layout,
            position,
            count,
        })
    }

    /// Returns whether the file belongs to this store.
    fn apply(&self, file: &ChunkFile<'_>, change: fn(&mut ChunkSource, &ChunkId, ChunkPart)) -> bool {
        let Some(part) = self.part(file) else { return false };
        let id = ChunkId {
            hash: file.hash,
            salt: None,
        };
        self.chunks.change(|chunks| change(chunks, &id, part));
        true
    }

    fn count(&mut self, kind: usize, is_match: bool) {
        self.unmatched[kind] = self.unmatched[kind].saturating_add(1);
        if is_match {
            self.unmatched = [0; 2];
        }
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

    /// A prompt was announced for a folder. `has_file`: one of its files exists.
    pub(super) fn used(&mut self, folder: &str, has_file: bool) {
        let stores = self.stores.iter_mut().filter(|store| store.plan.folder == folder);
        stores.for_each(|store| store.count(0, has_file));
    }

    /// A file was written. `is_announced`: a recent prompt has its name.
    pub(super) fn written(&mut self, file: &ChunkFile<'_>, is_announced: bool) {
        for store in &mut self.stores {
            if store.apply(file, ChunkSource::stored) {
                store.count(1, is_announced);
            }
        }
    }

    pub(super) fn deleted(&self, file: &ChunkFile<'_>) {
        for store in &self.stores {
            store.apply(file, ChunkSource::removed);
        }
    }

    /// Starts and removes stores to match the plans, and updates their states. `has_failed`: the directory can't be kept within its size.
    pub(super) fn follow(&mut self, plans: Vec<StorePlan>, inventory: &Inventory<'_>, has_failed: bool) {
        let outdated: Vec<Store> = self
            .stores
            .extract_if(.., |store| !plans.contains(&store.plan))
            .collect();
        self.end(outdated);
        for plan in plans {
            if !self.stores.iter().any(|store| store.plan == plan) {
                let store = self.start(plan, inventory);
                self.stores.push(store);
            }
        }
        for store in &self.stores {
            store.chunks.change(|chunks| {
                chunks.set_mismatch(store.unmatched.iter().all(|count| *count >= MISMATCH_AFTER));
                chunks.set_bounded(has_failed);
            });
        }
    }

    fn start(&self, plan: StorePlan, inventory: &Inventory<'_>) -> Store {
        let context = self.context;
        let chunks = Arc::new(SharedChunks::new(&plan.owner.pool));
        let name = format!("{}#{}@{}", plan.folder, plan.owner.pool, plan.rule.tokens());
        let held = watch::Sender::new(BTreeSet::new());
        let mut reports = PoolReports::new(
            &context.name,
            &name,
            self.spec(&plan, &name),
            chunks.clone(),
            context.source.clone(),
            held,
        );
        let folder: Arc<str> = plan.folder.as_str().into();
        let announce = self.announce.clone();
        let dropped = context.source.metrics.directories.of(&context.name).dropped_prompts;
        reports.on_prompt(move |hashes| {
            let folder = folder.clone();
            if announce.try_send(Prompt { folder, hashes }).is_err() {
                dropped.inc();
            }
        });
        let stop = context.stop.child_token();
        let agent_stop = context.stop.clone();
        let store = Store {
            task: context
                .runtime
                .spawn(reports.run_until_removed(stop.clone(), agent_stop)),
            plan,
            chunks,
            unmatched: [0; 2],
            stop,
        };
        for file in inventory.paths().filter_map(chunk_file) {
            store.apply(&file, ChunkSource::stored);
        }
        store.chunks.change(ChunkSource::end_listing);
        store
    }

    /// Waits until the stores' tasks have ended, so that a new store can take one of their names.
    fn end(&self, stores: Vec<Store>) {
        stores.iter().for_each(|store| store.stop.cancel());
        for store in stores {
            if let Err(error) = self.context.runtime.block_on(store.task) {
                tracing::error!(directory = %self.context.name, %error, "the task of a store failed");
            }
        }
    }

    /// All agents of a shared directory register the same name, so that one can take over from another.
    fn spec(&self, plan: &StorePlan, name: &str) -> SourceSpec {
        let engines = &self.context.engines;
        let host = if self.reach == Reach::Pool { "" } else { &engines.host };
        let path = self.context.config.path.to_string_lossy();
        let path = join(path.trim_end_matches('/'), name);
        SourceSpec {
            name: format!("file://{host}{path}"),
            agent: engines.agent.clone(),
            // The pool's engines replace this description.
            pool: PoolSpec {
                name: plan.owner.pool.clone(),
                models: plan.owner.models.iter().take(1).cloned().collect(),
                block_size: StoreConfig::BLOCK_SIZE,
                max_model_len: None,
                model_root: None,
            },
            worker: WorkerSpec {
                // Index nodes accept no URL of a file. Nothing connects to this one.
                engine_url: format!("http://directory.invalid/{host}{path}"),
                rank: 0,
                ranks: 1,
                host: engines.host.clone(),
                role: Role::Store,
                engine_kind: Directory::new(plan.rule, &plan.owner.revision).engine_kind(),
                engine_block_size: plan.rule.tokens(),
                capacity_blocks: 0,
                max_num_seqs: 0,
                max_batched_tokens: 0,
                adapters: Vec::new(),
                bootstrap: None,
            },
            holders: vec![HolderSpec {
                tier: Tier::Shared,
                fetch_unit: plan.rule.tokens(),
                reach: self.reach.clone(),
            }],
        }
    }
}

impl Drop for Stores<'_> {
    fn drop(&mut self) {
        let stores = std::mem::take(&mut self.stores);
        self.end(stores);
    }
}
