//! Registers a part of a directory as a store of the index.

use std::collections::BTreeSet;
use std::sync::Arc;

use cairn_index::{Directory, HolderSpec, Packed, PoolSpec, Reach, Role, SourceSpec, Tier, WorkerSpec};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::Context;
use super::names::join;
use crate::config::StoreConfig;
use crate::store::reports::{PoolReports, SharedChunks};
use crate::uplink::IndexMessage;

/// What a store is registered as.
pub(super) struct Description<'a> {
    /// The name within the directory.
    pub(super) name: &'a str,
    pub(super) pool: &'a str,
    pub(super) models: &'a [String],
    pub(super) directory: Directory,
    pub(super) lists_ends: bool,
    pub(super) reach: Reach,
}

/// The task that reports a store.
pub(super) struct Source {
    pub(super) chunks: Arc<SharedChunks>,
    stop: CancellationToken,
    task: JoinHandle<()>,
}

impl Source {
    /// `on_report` gets what routers report to the store.
    pub(super) fn start(
        context: &Context,
        description: &Description<'_>,
        on_report: impl Fn(IndexMessage) + Send + Sync + 'static,
    ) -> Self {
        let chunks = Arc::new(SharedChunks::new(description.pool));
        let mut reports = PoolReports::new(
            &context.name,
            description.name,
            description.spec(context),
            chunks.clone(),
            context.source.clone(),
            watch::Sender::new(BTreeSet::new()),
        );
        reports.on_report(on_report);
        let stop = context.stop.child_token();
        let task = context
            .runtime
            .spawn(reports.run_until_removed(stop.clone(), context.stop.clone()));
        Self { chunks, stop, task }
    }

    /// Removes the store. Afterwards, a new one can take its name.
    pub(super) async fn end(self) {
        self.stop.cancel();
        if let Err(error) = self.task.await
            && error.is_panic()
        {
            tracing::error!(%error, "the task of a directory's store failed");
        }
    }
}

impl Description<'_> {
    /// All agents of a shared directory register the same name, so that the lease chooses one of them.
    fn spec(&self, context: &Context) -> SourceSpec {
        let engines = &context.engines;
        let host = if self.reach == Reach::Pool { "" } else { &engines.host };
        let path = join(context.name.trim_end_matches('/'), self.name);
        let tokens = self.directory.rule.tokens();
        let worker = WorkerSpec {
            // Index nodes accept no URL of a file. Nothing connects to this one.
            engine_url: format!("http://directory.invalid/{host}{path}"),
            rank: 0,
            ranks: 1,
            host: engines.host.clone(),
            role: Role::Store,
            description: Packed::of_directory(self.directory, self.lists_ends),
            engine_block_size: tokens,
            capacity_blocks: 0,
            max_num_seqs: 0,
            max_batched_tokens: 0,
            adapters: Vec::new(),
        };
        SourceSpec {
            name: format!("file://{host}{path}"),
            agent: engines.agent.clone(),
            // The pool's engines replace this description.
            pool: PoolSpec {
                name: self.pool.to_owned(),
                models: self.models.iter().take(1).cloned().collect(),
                block_size: StoreConfig::BLOCK_SIZE,
                max_model_len: None,
                model_root: None,
            },
            worker,
            holders: vec![HolderSpec {
                tier: Tier::Shared,
                fetch_unit: tokens,
                reach: self.reach.clone(),
            }],
        }
    }
}
