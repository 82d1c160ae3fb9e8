//! Keeps a directory within its size, and its stores informed.

use std::io::ErrorKind;
use std::time::{Duration, Instant};

use cairn_retention::FileRetention;

use super::inventory::{Inventory, chunk_file, key};
use super::probes::Probes;
use super::root::Root;
use super::skims::Skims;
use super::space::{Free, Space};
use super::stores::{Names, Prompt, Stores};
use super::survey::Survey;
use super::unnamed::{Stored, Unnamed};
use super::{Context, Trouble, order};
use crate::metrics::OfDirectory;
use crate::status::DirectoryStatus;

/// Time between two writes of the order of use.
const ORDER_INTERVAL: Duration = Duration::from_secs(15);
/// Time between two readings of a network file system's free space. Lustre asks each of its servers.
const SPACE_INTERVAL_ON_NETWORK: Duration = Duration::from_secs(1);
/// Time for which the status shows a failure to read or delete.
const ERROR_SHOWN_FOR: Duration = Duration::from_secs(60);
/// An excess above this percentage is a trouble, for this time.
const EXCESS_PERCENT_MAX: u32 = 5;
const EXCESS_SHOWN_FOR: Duration = Duration::from_secs(600);

/// What the current scan or skim has found.
#[derive(Default)]
struct Late {
    /// The number of complete scans and skims, and the size of the files at the end of the last one.
    scans: u32,
    known_bytes: u64,
    bytes: u64,
}

pub(super) struct Sweeper<'a> {
    context: &'a Context,
    root: &'a Root,
    is_on_network: bool,
    inventory: Inventory<'a>,
    /// Whether the first scan is complete. Nothing is deleted or reported before.
    is_listed: bool,
    retention: FileRetention,
    probes: Probes,
    skims: Skims,
    unnamed: Unnamed,
    space: Space,
    next_space_reading: Instant,
    metrics: OfDirectory,
    /// Whether prompts have changed the order of use since it was written, and when that was.
    is_order_new: bool,
    order_written: Instant,
    error: Option<(String, Instant)>,
    late: Late,
    /// The largest recent excess in percent.
    excess: Option<(u32, Instant)>,
}

impl<'a> Sweeper<'a> {
    pub(super) fn new(context: &'a Context, root: &'a Root, is_on_network: bool) -> Self {
        let size = context.config.limit_bytes();
        Self {
            context,
            root,
            is_on_network,
            inventory: Inventory::new(&root.handle, &context.health, is_on_network),
            is_listed: false,
            retention: FileRetention::new(size),
            probes: Probes::default(),
            skims: Skims::new(),
            unnamed: Unnamed::default(),
            space: Space::new(size),
            next_space_reading: Instant::now(),
            metrics: context.source.metrics.directories.of(&context.name),
            is_order_new: false,
            order_written: Instant::now(),
            error: None,
            late: Late::default(),
            excess: None,
        }
    }

    /// Finds new files, and deletes those above the limit.
    pub(super) fn sweep(&mut self, stores: &mut Stores<'_>, survey: &Survey) {
        if !self.is_listed {
            self.inventory.refresh();
            if self.inventory.scans() == 0 {
                return;
            }
            self.restore_order();
            self.is_listed = true;
        }
        stores.list_outdated(&self.inventory);
        self.take_prompts(stores);
        self.probes.run(&mut self.inventory, survey);
        self.inventory.refresh();
        self.skims
            .run(&mut self.inventory, &self.root.handle, &self.context.health);
        // The limit must include the new files before the retention judges them.
        self.read_space();
        self.take_updates(stores);
        let paths = self.inventory.delete(&self.retention.sweep());
        self.metrics.deleted_files.inc_by(paths.len() as u64);
        for file in paths.iter().filter_map(|path| chunk_file(path)) {
            stores.deleted(&file);
        }
        stores.list_outdated(&self.inventory);
        if self.order_written.elapsed() >= ORDER_INTERVAL {
            self.write_order();
        }
    }

    /// Saves the order of use for the next sweeper.
    pub(super) fn write_order(&mut self) {
        if std::mem::take(&mut self.is_order_new) {
            self.order_written = Instant::now();
            if let Err(error) = order::write(&self.root.handle, &self.retention.by_use()) {
                tracing::warn!(directory = %self.context.name, %error, "can't write the order of use");
            }
        }
    }

    /// Updates the metrics, and returns the status.
    pub(super) fn status(&self) -> DirectoryStatus {
        if !self.is_listed {
            return DirectoryStatus::default();
        }
        let bytes = self.retention.bytes();
        self.metrics.bytes.set(i64::try_from(bytes).unwrap_or(i64::MAX));
        DirectoryStatus {
            sweeps: true,
            files: self.inventory.files,
            bytes,
        }
    }

    /// A recent failure to read or delete.
    pub(super) fn error(&mut self) -> Option<String> {
        let new_error = self.inventory.error.take().map(|error| (error, Instant::now()));
        self.error = new_error.or(self.error.take().filter(|(_, at)| at.elapsed() < ERROR_SHOWN_FOR));
        self.error.as_ref().map(|(error, _)| error.clone())
    }

    pub(super) fn troubles(&mut self) -> impl Iterator<Item = Trouble> + use<> {
        self.excess.take_if(|(_, at)| at.elapsed() >= EXCESS_SHOWN_FOR);
        let troubles = [
            self.space.shortage().map(Trouble::Space),
            self.excess.map(|(percent, _)| Trouble::Excess(percent)),
            self.inventory.lacks_inotify().then_some(Trouble::NoInotify),
        ];
        troubles.into_iter().flatten()
    }

    /// Gives the first scan's files to the retention. Files that the saved order lacks are newer.
    fn restore_order(&mut self) {
        let context = self.context;
        let positions = order::read(&self.root.handle).unwrap_or_else(|error| {
            if error.kind() != ErrorKind::NotFound {
                tracing::warn!(directory = %context.name, %error, "can't read the order of use; using the ages of the files");
            }
            Default::default()
        });
        let mut chunks = Vec::new();
        for update in self.inventory.take_updates() {
            context.health.progress();
            let Some(file) = chunk_file(&update.path) else { continue };
            self.probes.learn(&file, &update.path);
            let key = key(file.folder, file.hash);
            chunks.push((positions.get(&key).copied().unwrap_or(usize::MAX), update.written, key));
        }
        chunks.sort_unstable();
        for (_, _, key) in chunks {
            context.health.progress();
            self.retention.set_bytes(key, self.inventory.bytes(key));
        }
        tracing::info!(directory = %context.name, files = self.inventory.files, bytes = self.retention.bytes(), "sweeping a directory");
    }

    fn take_prompts(&mut self, stores: &mut Stores<'_>) {
        for prompt in stores.take_prompts() {
            self.context.health.progress();
            let keys_of = |hashes: &[u64]| Vec::from_iter(hashes.iter().map(|hash| key(&prompt.folder, *hash)));
            let has_names = match &prompt.names {
                Names::Hashes(hashes) => {
                    let keys = keys_of(hashes);
                    let has_file = keys.iter().any(|key| self.inventory.bytes(*key) > 0);
                    if !has_file {
                        self.guess_files(&prompt, &keys);
                    }
                    // The retention would keep space for files that never come.
                    let has_names = stores.used(&prompt.folder, has_file);
                    if has_names {
                        self.use_prompt(&prompt, &keys);
                    }
                    has_names
                }
                Names::Unknown(hashes) => {
                    self.guess_files(&prompt, &keys_of(hashes));
                    false
                }
                Names::Digests(_) => true,
            };
            if has_names && self.inventory.has_gaps() {
                self.probes.announced(prompt, &self.inventory);
            }
        }
    }

    fn use_prompt(&mut self, prompt: &Prompt, keys: &[u64]) {
        self.retention.used(keys);
        if prompt.needs_end {
            self.retention.join(keys);
        }
        self.is_order_new = true;
    }

    /// No file has the name of one of these keys, so the prompt's files may have other names.
    fn guess_files(&mut self, prompt: &Prompt, keys: &[u64]) {
        let chunks = (keys, prompt.chunk_tokens);
        let used = self
            .unnamed
            .announced(&prompt.folder, chunks, prompt.at, &stored(&self.inventory));
        self.retention.used(&used);
        self.is_order_new |= !used.is_empty();
    }

    fn take_updates(&mut self, stores: &mut Stores<'_>) {
        for update in self.inventory.take_updates() {
            self.context.health.progress();
            let Some(file) = chunk_file(&update.path) else { continue };
            let key = key(file.folder, file.hash);
            if let Some((seconds, nanoseconds)) = update.written {
                // A chunk's first file counts as a use, so its further ones seem expected.
                let is_first = !self.retention.has_files(key);
                let is_announced = is_first && self.retention.is_expected(key);
                stores.written(&file, is_announced);
                if is_announced {
                    self.unnamed.expected(key);
                } else if is_first {
                    let at = Duration::new(seconds.try_into().unwrap_or(0), nanoseconds.try_into().unwrap_or(0));
                    self.unnamed.unexpected(file.folder, key, at, &stored(&self.inventory));
                    if update.late_bytes == 0 {
                        self.skims.want();
                    }
                }
                if self.inventory.has_gaps() {
                    self.probes.learn(&file, &update.path);
                }
            } else {
                stores.deleted(&file);
            }
            self.late.bytes += update.late_bytes;
            self.retention.set_bytes(key, self.inventory.bytes(key));
        }
        self.note_excess();
    }

    /// The files that only a scan or a skim has found were there in addition to the known ones.
    fn note_excess(&mut self) {
        let scans = self.inventory.scans() + self.skims.count;
        if self.late.scans == scans {
            return;
        }
        let size = self.context.config.limit_bytes().max(1);
        let total = self.late.known_bytes + self.late.bytes;
        self.late = Late {
            scans,
            known_bytes: self.retention.bytes().min(size),
            bytes: 0,
        };
        let excess = u128::from(total.saturating_sub(size)) * 100 / u128::from(size);
        let percent = u32::try_from(excess).unwrap_or(u32::MAX);
        if percent > self.excess.map_or(EXCESS_PERCENT_MAX, |(largest, _)| largest) {
            self.excess = Some((percent, Instant::now()));
        }
    }

    fn read_space(&mut self) {
        let now = Instant::now();
        if now < self.next_space_reading {
            return;
        }
        if self.is_on_network {
            self.next_space_reading = now + SPACE_INTERVAL_ON_NETWORK;
        }
        if let Ok(space) = rustix::fs::fstatvfs(&self.root.handle.0) {
            self.space
                .update(self.inventory.files, self.inventory.total_bytes, Free::of(&space), now);
            self.retention.set_limit(self.space.limit);
        }
    }
}

fn stored(inventory: &Inventory<'_>) -> Stored<impl Fn(u64) -> bool> {
    Stored {
        files: inventory.files,
        has: move |key| inventory.bytes(key) > 0,
    }
}
