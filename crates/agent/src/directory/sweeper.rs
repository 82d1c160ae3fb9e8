//! Keeps a directory within its size, and the index informed.

use std::io::{self, ErrorKind};
use std::time::{Duration, Instant};

use cairn_index::Reach;
use cairn_retention::FileRetention;

use super::inventory::{Inventory, chunk_file, key};
use super::metrics::OfDirectory;
use super::plan::Plan;
use super::root::Root;
use super::stores::Stores;
use super::{Context, order};
use crate::status::DirectoryStatus;

/// Time between two sweeps. At 2,000 files a second, 40 files arrive meanwhile.
const SWEEP_INTERVAL: Duration = Duration::from_millis(20);
/// Time between two writes of the order of use.
const ORDER_INTERVAL: Duration = Duration::from_secs(15);
/// Time for which the status shows a failure to read or delete.
const ERROR_SHOWN_FOR: Duration = Duration::from_secs(60);

pub(super) struct Sweeper<'a> {
    context: &'a Context,
    root: &'a Root,
    inventory: Inventory<'a>,
    retention: FileRetention,
    stores: Stores<'a>,
    metrics: OfDirectory,
    /// Whether prompts have changed the order of use since it was written, and when that was.
    is_order_new: bool,
    order_written: Instant,
    error: Option<(String, Instant)>,
}

impl<'a> Sweeper<'a> {
    /// Lists the files, and restores their order of use. Files that the saved order lacks are newer.
    pub(super) fn new(context: &'a Context, root: &'a Root, reach: Reach) -> io::Result<Self> {
        let mut inventory = Inventory::new(&root.handle, root.is_on_network()?)?;
        let positions = order::read(&root.handle).unwrap_or_else(|error| {
            if error.kind() != ErrorKind::NotFound {
                tracing::warn!(directory = %context.name, %error, "can't read the order of use; using the ages of the files");
            }
            Default::default()
        });
        let mut chunks = Vec::new();
        for update in inventory.take_updates() {
            let key = chunk_file(&update.path).map(|file| key(file.folder, file.hash));
            chunks.extend(key.map(|key| (positions.get(&key).copied().unwrap_or(usize::MAX), update.written, key)));
        }
        chunks.sort_unstable();
        let mut retention = FileRetention::new(context.config.limit_bytes());
        for (_, _, key) in chunks {
            retention.set_bytes(key, inventory.bytes(key));
        }
        tracing::info!(directory = %context.name, files = inventory.files, bytes = retention.bytes(), "sweeping a directory");
        Ok(Self {
            context,
            root,
            inventory,
            retention,
            stores: Stores::new(context, reach),
            metrics: context.source.metrics.directories.of(&context.name),
            is_order_new: false,
            order_written: Instant::now(),
            error: None,
        })
    }

    /// Sweeps for this time, or until the agent stops.
    pub(super) fn sweep_for(&mut self, time: Duration) {
        let begun = Instant::now();
        while begun.elapsed() < time && !self.context.stop.is_cancelled() {
            self.sweep();
            std::thread::sleep(SWEEP_INTERVAL);
        }
        if self.is_order_new && (self.order_written.elapsed() >= ORDER_INTERVAL || self.context.stop.is_cancelled()) {
            self.is_order_new = false;
            self.order_written = Instant::now();
            if let Err(error) = order::write(&self.root.handle, &self.retention.by_use()) {
                tracing::warn!(directory = %self.context.name, %error, "can't write the order of use");
            }
        }
    }

    /// Updates stores, metrics and status. Returns the current problem.
    pub(super) fn publish(&mut self) -> Option<String> {
        let new_error = self.inventory.error.take().map(|error| (error, Instant::now()));
        self.error = new_error.or(self.error.take().filter(|(_, at)| at.elapsed() < ERROR_SHOWN_FOR));
        let plan = Plan::read(&self.root.handle, &mut self.inventory, self.context.config.hash_seed);
        self.stores.follow(plan.stores, &self.inventory, self.error.is_some());
        let bytes = self.retention.bytes();
        self.metrics.bytes.set(i64::try_from(bytes).unwrap_or(i64::MAX));
        self.context.source.board.store(&self.context.name, |status| {
            status.up = true;
            status.unknown_models = plan.unknown_models;
            status.directory = Some(DirectoryStatus {
                sweeps: true,
                files: self.inventory.files,
                bytes,
            });
        });
        self.error.as_ref().map(|(error, _)| error.clone()).or(plan.problem)
    }

    fn sweep(&mut self) {
        for prompt in self.stores.take_prompts() {
            let keys: Vec<u64> = prompt.hashes.iter().map(|hash| key(&prompt.folder, *hash)).collect();
            self.stores
                .used(&prompt.folder, keys.iter().any(|key| self.inventory.bytes(*key) > 0));
            self.retention.used(&keys);
            self.is_order_new = true;
        }
        self.inventory.refresh();
        for update in self.inventory.take_updates() {
            let Some(file) = chunk_file(&update.path) else { continue };
            let key = key(file.folder, file.hash);
            match update.written {
                Some(_) => self.stores.written(&file, self.retention.is_expected(key)),
                None => self.stores.deleted(&file),
            }
            self.retention.set_bytes(key, self.inventory.bytes(key));
        }
        for key in self.retention.sweep() {
            let paths = self.inventory.delete(key);
            self.metrics.deleted_files.inc_by(paths.len() as u64);
            for file in paths.iter().filter_map(|path| chunk_file(path)) {
                self.stores.deleted(&file);
            }
        }
    }
}
