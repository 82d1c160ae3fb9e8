//! Watches a directory's thread from outside, and reports its troubles. Nothing here touches the directory, whose mount may hang.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use cairn_blocks::{BlockSize, FileHash, FileRule};
use cairn_index::{Directory, Reach};
use cairn_ingest::ChunkSource;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::source::{Description, Source};
use super::{CHECK_INTERVAL, Context, Trouble, UNKNOWN_REVISION};

/// A thread without progress for this long waits for its file system.
const HUNG_AFTER: Duration = Duration::from_secs(5);
/// A trouble reaches the index after this time. Each report is a registration, so none should be for a moment's fault.
const REPORTED_AFTER: Duration = Duration::from_secs(1);

/// What a directory's thread says about itself.
#[derive(Default)]
pub(super) struct Health {
    steps: AtomicU64,
    state: Mutex<State>,
}

/// What is wrong at the moment.
#[derive(Clone, Default)]
pub(super) struct State {
    pub(super) troubles: BTreeSet<Trouble>,
    /// The error behind [`Trouble::Failure`] or [`Trouble::ReadOnly`].
    pub(super) error: Option<String>,
    /// A pool that has files in the directory, with its models.
    pub(super) pool: Option<(String, Vec<String>)>,
}

impl Health {
    /// The thread doesn't hang.
    pub(super) fn progress(&self) {
        self.steps.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn set(&self, state: State) {
        self.progress();
        *self.state.lock() = state;
    }
}

/// Keeps the log, the status and the index informed of a directory's troubles. Never returns.
pub(super) async fn watch(context: &Context) {
    let health = &context.health;
    let mut progress = (0, Instant::now());
    let mut known: BTreeMap<Trouble, (Instant, Option<Source>)> = BTreeMap::new();
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let mut state = health.state.lock().clone();
        let steps = health.steps.load(Ordering::Relaxed);
        if steps != progress.0 {
            progress = (steps, Instant::now());
        } else if progress.1.elapsed() >= HUNG_AFTER {
            state.troubles = [Trouble::Hung].into();
            state.error = Some(format!("{}; {}", Trouble::Hung.problem(), Trouble::Hung.remedy()));
        }
        show(context, state.error);
        let ended = Vec::from_iter(
            known
                .keys()
                .copied()
                .filter(|trouble| !state.troubles.contains(trouble)),
        );
        let metrics = &context.source.metrics.directories;
        for trouble in ended {
            metrics.set_trouble(&context.name, trouble.name(), false);
            if let Some((_, Some(source))) = known.remove(&trouble) {
                source.end().await;
            }
        }
        for trouble in state.troubles {
            metrics.set_trouble(&context.name, trouble.name(), true);
            let (since, source) = known.entry(trouble).or_insert_with(|| {
                if !trouble.is_error() {
                    tracing::warn!(directory = %context.name, "{}; {}", trouble.problem(), trouble.remedy());
                }
                (Instant::now(), None)
            });
            if source.is_none() && since.elapsed() >= REPORTED_AFTER {
                *source = report(context, trouble, state.pool.clone());
            }
        }
    }
}

fn show(context: &Context, error: Option<String>) {
    let replace = |status: &mut crate::status::StoreStatus| std::mem::replace(&mut status.last_error, error.clone());
    let before = context.source.board.store(&context.name, replace);
    if let Some(error) = error.filter(|error| before.as_ref() != Some(error)) {
        tracing::warn!(directory = %context.name, "{error}");
    }
}

/// Registers the store that stands for a trouble. A store needs a pool, so this returns `None` while the agent knows none.
fn report(context: &Context, trouble: Trouble, of_files: Option<(String, Vec<String>)>) -> Option<Source> {
    let mut engines = context.source.board.engines().into_values();
    let of_engine = engines
        .find(|engine| !engine.pool.is_empty())
        .map(|engine| (engine.pool, engine.models));
    let (pool, models) = of_engine.or(of_files)?;
    let rule = FileRule::new(FileHash::VllmPickle, 1, BlockSize::DEFAULT, None)?;
    let description = Description {
        name: &trouble.store_name(""),
        pool: &pool,
        models: &models,
        directory: Directory::new(rule, UNKNOWN_REVISION),
        lists_ends: false,
        reach: Reach::Host(context.engines.host.clone()),
    };
    let source = Source::start(context, &description, |_| {});
    source.chunks.change(|chunks: &mut ChunkSource| {
        chunks.set_bounded(true);
        chunks.end_listing();
    });
    Some(source)
}
