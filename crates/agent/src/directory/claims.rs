//! Keeps engines with different weights from loading each other's files.
//!
//! The first engines in a folder own the plain names there. Each later engine whose files could have the same names registers with a
//! salt, which routers add to its requests. An engine registers only after each directory has answered its claim. If one doesn't, the
//! engine gets the salt too: that costs some hits, and a mistake the other way costs wrong answers.

use std::io::{self, ErrorKind};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::time::Duration;

use cairn_index::Revision;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use super::health::Health;
use super::owner::Owner;
use super::root::{Handle, Root};
use super::survey::{Folder, Record, Survey};
use super::{CHECK_INTERVAL, Context};
use crate::discovery::EngineFacts;

/// Longest wait for the directories. It delays only the engine's discovery.
const PATIENCE: Duration = Duration::from_secs(2);
/// Claims that wait for a directory: more than the engines of an agent.
const CLAIMS_MAX: usize = 1_024;

/// An engine's claim to its folder.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Claim {
    owner: Owner,
    /// The paths that the engine's folder may have, the most specific first.
    folders: Vec<String>,
    /// Whether the engine says that it has a directory; `None` if it can't tell.
    has_directory: Option<bool>,
    /// Identifies the engine's process.
    start: Option<u64>,
}

/// A claim on its way to a directory's thread.
pub struct Question {
    claim: Claim,
    /// Whether the engine has changed since its last claim. It may have just created its folder.
    is_new: bool,
    asked: std::time::Instant,
    needs_salt: oneshot::Sender<bool>,
}

/// The answer to an engine's last claim.
#[derive(Clone, Debug)]
pub struct Verdict {
    claim: Claim,
    needs_salt: bool,
}

impl Verdict {
    /// The salt with which the engine must register.
    pub fn salt(&self) -> Option<u64> {
        self.needs_salt.then(|| self.claim.owner.salt())
    }
}

/// Sends claims to all directories of the agent; cheap to clone.
#[derive(Clone, Default)]
pub struct Claims(Vec<SyncSender<Question>>);

impl Claims {
    /// Adds a directory, and returns the claims for it.
    pub fn add_directory(&mut self) -> Receiver<Question> {
        let (sender, receiver) = sync_channel(CLAIMS_MAX);
        self.0.push(sender);
        receiver
    }

    /// Claims an engine's folders. `None` if there is no directory, or if Cairn knows nothing of the engine's caches.
    pub async fn ask(&self, facts: &EngineFacts, pool: &str, before: Option<Verdict>) -> Option<Verdict> {
        if self.0.is_empty() {
            return None;
        }
        let owner = Owner::of(facts, pool)?;
        let claim = Claim {
            folders: folders(&owner, &facts.revision.name),
            has_directory: facts.settings.cache.has_directory,
            start: facts.start_time.map(f64::to_bits),
            owner,
        };
        let before = before.filter(|before| before.claim == claim);
        let is_new = before.is_none();
        let without_answer = before.map_or(claim.has_directory != Some(false), |before| before.needs_salt);
        let answers = Vec::from_iter(self.0.iter().map(|directory| {
            let (needs_salt, answer) = oneshot::channel();
            // A full queue drops the question, and so ends the wait for its answer.
            let _ = directory.try_send(Question {
                claim: claim.clone(),
                is_new,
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

/// `POOL/REVISION`, then `MODEL/REVISION`, then `REVISION`. In Kubernetes, `+` joins several labels into the revision's name, and the
/// engine's flags may have only the first ones, or any one.
fn folders(owner: &Owner, revision: &str) -> Vec<String> {
    let shorter = revision.rmatch_indices('+').map(|(at, _)| &revision[..at]);
    let names = std::iter::once(revision)
        .chain(shorter)
        .chain(revision.split('+').skip(1));
    let mut folders = Vec::new();
    for name in names {
        for model in [&owner.pool]
            .into_iter()
            .chain(&owner.models)
            .map(String::as_str)
            .chain([""])
        {
            let parts = model.split('/').chain(name.split('/'));
            let path = Vec::from_iter(parts.filter(|part| !matches!(*part, "" | "."))).join("/");
            if !path.is_empty() && !folders.contains(&path) {
                folders.push(path);
            }
        }
    }
    folders
}

/// Answers claims until the agent stops. This has a thread of its own, because a sweeper can be busy for seconds.
pub(super) fn answer(context: &Context, questions: &Receiver<Question>) {
    // Progress here says nothing about the sweeper.
    let health = Health::default();
    let mut known: Option<Survey> = None;
    while !context.stop.is_cancelled() {
        let question = match questions.recv_timeout(CHECK_INTERVAL) {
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
            if question.is_new {
                survey.begun < question.asked
            } else {
                survey.is_due()
            }
        });
        known = known.or_else(|| Survey::read(&root.handle, &health).ok());
        let Some(survey) = &mut known else { continue };
        match question.claim.settle(&root.handle, survey, question.is_new, &health) {
            // The engine's task may have stopped waiting.
            Ok(needs_salt) => _ = question.needs_salt.send(needs_salt),
            Err(error) => {
                let problem = format!(
                    "can't record the engines' revision: {error}; give the agent's user write access to their folder"
                );
                *context.claim_error.lock() = Some((problem, std::time::Instant::now()));
            }
        }
    }
}

impl Claim {
    /// Writes the missing record. Returns whether the engine needs a salt.
    fn settle(&self, root: &Handle, survey: &mut Survey, is_new: bool, health: &Health) -> io::Result<bool> {
        let owner = &self.owner;
        let named = self.folders.iter().find(|path| survey.folders.contains_key(*path));
        let found = named.cloned().or_else(|| self.under_another_name(survey));
        let path = match &found {
            Some(path) => path.as_str(),
            None if self.has_directory == Some(false) => return Ok(false),
            // Engines create their folder when they start. One without a folder of its name is taken to write to the root.
            None => "",
        };
        let folder = |survey: &Survey| Standing::of(owner, survey.folders.get(path));
        if folder(survey) == Standing::Free {
            match root
                .place(path)?
                .create(&owner.record_name(false), &serde_json::to_vec(owner)?)
            {
                Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(error),
                // An agent on another host may have written a record at the same time. Both then see both.
                Ok(()) | Err(_) => *survey = Survey::read(root, health)?,
            }
        }
        match folder(survey) {
            Standing::First => Ok(self.may_write_elsewhere(path, survey)),
            // A record is still being written, or can't be read.
            Standing::Free | Standing::Salted => Ok(true),
            Standing::Later { is_record_taken } => {
                // Two revisions of a pool must not take turns at its record.
                if is_new || !is_record_taken {
                    root.place(path)?
                        .replace(&owner.record_name(true), &serde_json::to_vec(owner)?)?;
                    *survey = Survey::read(root, health)?;
                }
                Ok(true)
            }
        }
    }

    /// The only folder of the engine's revision and model whose path begins with no pool's name, such as a short form of the model's.
    fn under_another_name(&self, survey: &Survey) -> Option<String> {
        let mut found = survey.folders.iter().filter(|(path, folder)| {
            let is_of_revision = self
                .folders
                .iter()
                .any(|end| path.strip_suffix(end).is_some_and(|start| start.ends_with('/')));
            let is_named = |record: &Record| {
                let revision = Revision::name_in(&record.owner.revision).unwrap_or_default();
                folders(&record.owner, revision).contains(path)
            };
            is_of_revision && folder.is_used_by(&self.owner) && !folder.records.iter().any(is_named)
        });
        let (path, _) = found.next()?;
        (self.has_directory != Some(false) && found.next().is_none()).then(|| path.clone())
    }

    /// Whether the engine seems to use another folder than the one at `path`, which may belong to other weights.
    fn may_write_elsewhere(&self, path: &str, survey: &Survey) -> bool {
        let is_used = |folder: &Folder| folder.is_used_by(&self.owner);
        if survey.folders.get(path).is_some_and(is_used) {
            return false;
        }
        match self.owner.is_sglang() {
            // SGLang's `file` leaves no trace before its first page.
            true => path.is_empty(),
            false => survey.folders.values().any(is_used),
        }
    }
}

/// What a folder's records say about an owner.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Standing {
    /// Nobody has the plain names.
    Free,
    /// Only this owner has them.
    First,
    /// Another owner has them, or has used them too.
    Later { is_record_taken: bool },
    /// The owner is recorded with its salt.
    Salted,
}

impl Standing {
    fn of(owner: &Owner, folder: Option<&Folder>) -> Self {
        let records = |is_salted: bool| {
            let all = folder.into_iter().flat_map(|folder| &folder.records);
            all.filter(move |record| record.is_salted == is_salted)
                .map(|record| &record.owner)
        };
        let is_rival = |other: &Owner| !other.is_same(owner) && (other.pool == owner.pool || other.has_names_of(owner));
        if records(true).any(|other| other.is_same(owner)) {
            Self::Salted
        } else if records(false).any(is_rival) {
            let is_record_taken = records(true).any(|other| other.pool == owner.pool);
            Self::Later { is_record_taken }
        } else if records(false).any(|other| other.is_same(owner)) {
            Self::First
        } else {
            Self::Free
        }
    }
}
