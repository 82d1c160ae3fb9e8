//! Follows a directory in which engines store KV blocks, and keeps it within a size.
//!
//! The agent needs no events of the engines for that. `inventory` finds the files, and `names` reads the hash of each. Routers compute
//! the same hashes from a prompt, so the index lists the files as the chunks of a store (`plan`, `stores`). Routers also announce each
//! prompt, from which `sweeper` learns what to keep. `owner` ties the files to a revision, and `root` guards all access.
//!
//! If several agents see one directory, the one with its lock sweeps and reports. File systems block, so each directory has a thread.

mod inventory;
mod metrics;
pub mod names;
mod order;
mod owner;
mod plan;
mod root;
mod stores;
mod sweeper;
mod watches;

use std::time::Duration;

use cairn_index::Reach;
use tokio_util::sync::CancellationToken;

use crate::config::{ConfigError, DirectoryConfig, StoreReach, field};
use crate::engine::EngineContext;
use crate::source::SourceContext;
use crate::status::DirectoryStatus;

pub use metrics::DirectoryMetrics;
pub use owner::{Owner, UNKNOWN_REVISION};
use root::{Root, RootError};
use sweeper::Sweeper;

/// Time between two looks at the lock, the owners and the engines' settings.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Rejects a directory that isn't a tier. Other failures may pass, so the running agent reports them and tries again.
pub fn check(directories: &[DirectoryConfig]) -> Result<(), ConfigError> {
    for (i, directory) in directories.iter().enumerate() {
        match Root::check(&directory.path) {
            Ok(()) | Err(RootError::Io(_)) => {}
            Err(error) => {
                return Err(field(
                    &format!("directory[{i}].path"),
                    &format!("{}: {error}", directory.path.display()),
                ));
            }
        }
    }
    Ok(())
}

/// Follows one directory until `stop` is cancelled.
pub async fn run(config: DirectoryConfig, source: SourceContext, engines: EngineContext, stop: CancellationToken) {
    // The thread also ends if this task is dropped.
    let _guard = stop.clone().drop_guard();
    let context = Context {
        name: config.path.display().to_string(),
        runtime: tokio::runtime::Handle::current(),
        config,
        source,
        engines,
        stop,
    };
    if let Err(error) = tokio::task::spawn_blocking(move || context.follow()).await
        && error.is_panic()
    {
        std::panic::resume_unwind(error.into_panic());
    }
}

/// What the parts of a directory's thread share.
struct Context {
    config: DirectoryConfig,
    /// The directory's name in status and logs.
    name: String,
    source: SourceContext,
    engines: EngineContext,
    runtime: tokio::runtime::Handle,
    stop: CancellationToken,
}

impl Context {
    fn follow(&self) {
        while !self.stop.is_cancelled() {
            self.source.board.store(&self.name, |status| {
                status.up = false;
                status.directory = Some(DirectoryStatus::default());
            });
            if let Err(error) = self.follow_root() {
                self.show(Some(error.to_string()));
                std::thread::sleep(CHECK_INTERVAL);
            }
        }
    }

    /// Follows the directory until it is replaced, or the agent stops.
    fn follow_root(&self) -> Result<(), RootError> {
        let root = Root::open(&self.config.path)?;
        let is_shared = match self.config.reach {
            StoreReach::Auto => root.is_on_network()?,
            StoreReach::Host => false,
            StoreReach::Pool => true,
        };
        let reach = if is_shared {
            Reach::Pool
        } else {
            Reach::Host(self.engines.host.clone())
        };
        let mut sweeper = None;
        while !self.stop.is_cancelled() && root.is_current() {
            let problem = self.claim_folders(&root).or_else(|| self.config.lack_of_space());
            if sweeper.is_none() && root.try_lock()? {
                sweeper = Some(Sweeper::new(self, &root, reach.clone())?);
            }
            if let Some(sweeper) = &mut sweeper {
                self.show(sweeper.publish().or(problem));
                sweeper.sweep_for(CHECK_INTERVAL);
            } else {
                self.show(problem);
                std::thread::sleep(CHECK_INTERVAL);
            }
        }
        Ok(())
    }

    /// Records the revisions of the running engines. Returns the problem, if any.
    fn claim_folders(&self, root: &Root) -> Option<String> {
        let engines = self.source.board.engines();
        let owners = engines
            .values()
            .filter(|engine| engine.up)
            .filter_map(|engine| engine.owner.as_ref());
        let errors = owners.filter_map(|owner| owner.claim(&root.handle).err());
        // Each owner claims its files, also after an error.
        let error = errors.collect::<Vec<_>>().pop()?;
        Some(format!(
            "can't record the engines' revision: {error}; give the agent's user write access to their folder"
        ))
    }

    fn show(&self, problem: Option<String>) {
        let before = self.source.board.store(&self.name, |status| {
            std::mem::replace(&mut status.last_error, problem.clone())
        });
        if let Some(problem) = problem.filter(|problem| before.as_ref() != Some(problem)) {
            tracing::warn!(directory = %self.name, "{problem}");
        }
    }
}
