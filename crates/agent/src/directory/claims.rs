//! Keeps engines with different weights from loading each other's files.
//!
//! The first engines in a folder own the plain names there. Each later engine whose files could have the same names registers with a
//! salt, which routers add to its requests. An engine registers only after each directory has answered its claim. If one doesn't, the
//! engine gets the salt too: that costs some hits, and a mistake the other way costs wrong answers.

use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use super::engine_folders::{ClaimSite, Claimant};
use super::health::Health;
use super::known_folders::KnownFolders;
use super::owner::Owner;
use super::root::Root;
use super::survey::Survey;
use super::trouble::permissions_link;
use super::{CHECK_INTERVAL, Context};
use crate::discovery::EngineFacts;

/// Longest wait for the directories. It delays only the engine's discovery.
const PATIENCE: Duration = Duration::from_secs(2);
/// Claims that wait for a directory: more than the engines of an agent.
const CLAIMS_MAX: usize = 1_024;

/// An engine's claim to its folder.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct FolderClaim {
    pub(super) url: String,
    pub(super) process: EngineProcess,
    pub(super) engine: Claimant,
}

/// Identifies an engine's process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum EngineProcess {
    /// The bits of its start time.
    Started(u64),
    /// SGLang reports no start time. An engine that accepts connections again after a pause is taken to be another process.
    ReachableSince(Instant),
}

/// The claims for one directory.
pub struct Questions {
    receiver: Receiver<Question>,
    data_dir: PathBuf,
}

/// A claim on its way to a directory's thread.
struct Question {
    claim: FolderClaim,
    asked: std::time::Instant,
    needs_salt: oneshot::Sender<bool>,
}

/// The answer to an engine's last claim.
#[derive(Clone, Debug)]
pub struct Verdict {
    claim: FolderClaim,
    needs_salt: bool,
}

impl Verdict {
    /// The salt with which the engine must register.
    pub fn salt(&self) -> Option<u64> {
        self.needs_salt.then(|| self.claim.engine.owner.salt())
    }
}

/// Sends claims to all directories of the agent; cheap to clone.
#[derive(Clone, Default)]
pub struct Claims(Vec<SyncSender<Question>>);

impl Claims {
    /// Adds a directory, and returns the claims for it. `data_dir` is the agent's.
    pub fn add_directory(&mut self, data_dir: &Path) -> Questions {
        let (sender, receiver) = sync_channel(CLAIMS_MAX);
        self.0.push(sender);
        Questions {
            receiver,
            data_dir: data_dir.to_owned(),
        }
    }

    /// Claims the folders of the engine at `url`. `None` if there is no directory, or if Cairn knows nothing of the engine's caches.
    pub async fn ask(
        &self,
        url: &str,
        reachable_since: Instant,
        facts: &EngineFacts,
        pool: &str,
        before: Option<Verdict>,
    ) -> Option<Verdict> {
        if self.0.is_empty() {
            return None;
        }
        let owner = Owner::of(facts, pool)?;
        let claim = FolderClaim {
            url: url.to_owned(),
            process: match facts.start_time {
                Some(start) => EngineProcess::Started(start.to_bits()),
                None => EngineProcess::ReachableSince(reachable_since),
            },
            engine: Claimant::new(
                owner,
                &facts.revision.name,
                facts.settings.cache.has_directory,
                facts.settings.cache.prefix_caching,
            ),
        };
        let before = before.filter(|before| before.claim == claim);
        let without_answer = before.map_or(claim.engine.has_directory != Some(false), |before| before.needs_salt);
        let answers = Vec::from_iter(self.0.iter().map(|directory| {
            let (needs_salt, answer) = oneshot::channel();
            // A full queue drops the question, and so ends the wait for its answer.
            let _ = directory.try_send(Question {
                claim: claim.clone(),
                asked: std::time::Instant::now(),
                needs_salt,
            });
            answer
        }));
        let deadline = Instant::now() + PATIENCE;
        let mut needs_salt = false;
        for answer in answers {
            let answer = timeout_at(deadline, answer).await.ok().and_then(Result::ok);
            needs_salt |= answer.unwrap_or(without_answer);
        }
        Some(Verdict { claim, needs_salt })
    }
}

/// Answers claims until the agent stops. This has a thread of its own, because a sweeper can be busy for seconds.
pub(super) fn answer(context: &Context, questions: &Questions) {
    // Progress here says nothing about the sweeper.
    let health = Health::default();
    let mut remembered = KnownFolders::open(&questions.data_dir, &context.config.path);
    let mut known: Option<Survey> = None;
    let report = |problem: String| *context.claim_error.lock() = Some((problem, std::time::Instant::now()));
    while !context.stop.is_cancelled() {
        // Waiting claims go before the disk.
        let next = questions.receiver.try_recv().or_else(|_| {
            if let Err(error) = remembered.save() {
                report(format!(
                    "can't save the engines' folders: {error}; give the agent's user write access and space in data_dir"
                ));
            }
            questions.receiver.recv_timeout(CHECK_INTERVAL)
        });
        let question = match next {
            Ok(question) if !question.needs_salt.is_closed() => question,
            Ok(_) | Err(RecvTimeoutError::Timeout) => continue,
            Err(RecvTimeoutError::Disconnected) => return,
        };
        // The sweeper's thread reports a directory that can't be opened or listed.
        let Ok(root) = Root::open(&context.config.path, context.config.user) else {
            continue;
        };
        // Engines start before their agent asks, so a survey after the question shows their folders.
        known.take_if(|survey| {
            if remembered.is_new(&question.claim) {
                survey.begun < question.asked
            } else {
                survey.is_due()
            }
        });
        known = known.or_else(|| Survey::read(&root.handle, &health).ok());
        let Some(survey) = &mut known else { continue };
        let mut site = ClaimSite {
            root: &root.handle,
            survey,
            health: &health,
        };
        // The engine's task may have stopped waiting.
        match remembered.settle(&question.claim, &mut site) {
            Ok(needs_salt) => _ = question.needs_salt.send(needs_salt),
            Err(error) => {
                report(format!(
                    "can't record the engines' revision: {error}; give the agent's user write access to their folder{}",
                    permissions_link(&error)
                ));
                if remembered.keeps_salt(&question.claim) {
                    _ = question.needs_salt.send(true);
                }
            }
        }
    }
}
