//! Follows a directory in which engines store KV blocks, and keeps it within a size.
//!
//! The agent needs no events of the engines for that. `inventory` finds the files, and `names` reads the hash of each. Routers compute
//! the same hashes from a prompt, so the index lists the files as the chunks of a store (`survey`, `plan`, `stores`, `credit`). Routers also
//! announce each prompt, from which `sweeper` learns what to keep and `probes` what to expect. `skims` and `unnamed` deal with the files that
//! no announcement names. `claims`, `engine_folders` and `known_folders` keep different weights apart, and `root` guards all access.
//!
//! File systems block and can hang. So `keeper` and `claims` have threads, nothing waits for them without a limit, and `health` watches.

mod check;
mod claims;
mod credit;
mod engine_folders;
mod health;
mod inventory;
mod keeper;
mod known_folders;
pub mod names;
mod order;
mod owner;
mod plan;
mod probes;
mod root;
mod skims;
mod source;
mod space;
mod stores;
mod survey;
mod sweeper;
mod trouble;
mod unnamed;
mod watches;

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use crate::config::DirectoryConfig;
use crate::engine_context::EngineContext;
use crate::source::SourceContext;
use crate::status::DirectoryStatus;

pub use check::check;
use claims::Questions;
pub use claims::{Claims, Verdict};
use health::Health;
pub use owner::UNKNOWN_REVISION;
pub use plan::SALTED_STORE;
pub use trouble::Trouble;

/// Time between two looks at the lock, the lease, the owners and the engines' settings.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Longest wait for a file system while the agent starts or stops.
const PATIENCE: Duration = Duration::from_secs(2);

/// Follows one directory until `stop` is cancelled.
pub async fn run(
    config: DirectoryConfig,
    questions: Questions,
    source: SourceContext,
    engines: EngineContext,
    stop: CancellationToken,
) {
    // The thread also ends if this task is dropped.
    let _guard = stop.clone().drop_guard();
    let context = Arc::new(Context {
        name: config.path.display().to_string(),
        runtime: tokio::runtime::Handle::current(),
        health: Health::default(),
        claim_error: Mutex::default(),
        config,
        source,
        engines,
        stop,
    });
    // A runtime would wait for a blocking task of its own when it ends.
    let (has_ended, mut ended) = oneshot::channel();
    let of_claims = context.clone();
    let of_keeper = context.clone();
    let named = |name: &str| std::thread::Builder::new().name(name.into());
    let thread = named("claims")
        .spawn(move || claims::answer(&of_claims, &questions))
        .and_then(|_| {
            named("directory").spawn(move || {
                keeper::run(&of_keeper);
                let _ = has_ended.send(());
            })
        });
    let thread = match thread {
        Ok(thread) => thread,
        Err(error) => return tracing::error!(directory = %context.name, %error, "can't start the directory's threads"),
    };
    tokio::select! {
        () = health::watch(&context) => {}
        () = context.stop.cancelled() => drop(tokio::time::timeout(PATIENCE, ended).await),
        result = &mut ended => {
            if let (Err(_), Err(panic)) = (result, thread.join()) {
                std::panic::resume_unwind(panic);
            }
        }
    }
}

/// What the parts of a directory share.
struct Context {
    config: DirectoryConfig,
    /// The directory's name in status and logs.
    name: String,
    source: SourceContext,
    engines: EngineContext,
    health: Health,
    /// The last failure to record an owner.
    claim_error: Mutex<Option<(String, Instant)>>,
    runtime: tokio::runtime::Handle,
    stop: CancellationToken,
}

impl Context {
    fn show(&self, directory: DirectoryStatus, unknown_models: Vec<String>) {
        self.source.board.store(&self.name, |status| {
            status.up = directory.sweeps;
            status.unknown_models = unknown_models;
            status.directory = Some(directory);
        });
    }
}
