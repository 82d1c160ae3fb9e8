//! Values that are made from files, and made again when the files change.

use std::collections::HashSet;
use std::sync::Arc;

use arc_swap::ArcSwap;
use parking_lot::Mutex;

use super::with_cause;

/// Files with credentials, and the value parsed from the files.
pub trait CredentialFiles: Send + Sync + 'static {
    /// The content of the files.
    type Content: Clone + PartialEq + Send;
    /// The value parsed from the content.
    type Value: Send + Sync;
    /// Why the files can't be used. The message names the file and the remedy, and doesn't show the content.
    type Error: std::error::Error;

    /// Reads the files.
    ///
    /// # Errors
    /// A file can't be read.
    fn read(&self) -> Result<Self::Content, Self::Error>;

    /// Parses the content. On success, the value takes effect.
    ///
    /// # Errors
    /// The content is invalid.
    fn parse(&self, content: &Self::Content) -> Result<Self::Value, Self::Error>;

    /// What `value` is, for logs.
    fn describe(&self, value: &Self::Value) -> String;

    /// The problems of the files that `value` was made without, if one invalid file must not hold up the others.
    fn refused_parts(&self, _value: &Self::Value) -> Vec<String> {
        Vec::new()
    }

    /// Number of files that are missing or have no byte, if such a file revokes its secrets.
    fn blank_files(&self, _content: &Self::Content) -> usize {
        0
    }
}

/// Number of successive reads with different content after which the latest content is used. A file that keeps changing
/// must not hold up the others.
const UNSETTLED_MAX: u32 = 10;
/// Number of successive reads, 1.5 s in all, for which a file that has become blank isn't used. `command > file` and some
/// editors empty or delete a file before they write it, and that must not lock out its clients.
const BLANK_READS: u32 = 5;

/// The value of the last valid content of some files. Clones share the value.
///
/// [`Credentials::watch_files`](super::Credentials::watch_files) reads changed files again. For unwatched files,
/// [`Reloaded::read_again`] does.
pub struct Reloaded<F: CredentialFiles>(pub(super) Arc<State<F>>);

impl<F: CredentialFiles> Clone for Reloaded<F> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

/// The state that clones share.
pub(super) struct State<F: CredentialFiles> {
    pub(super) files: F,
    value: ArcSwap<F::Value>,
    seen: Mutex<Seen<F::Content>>,
}

struct Seen<C> {
    /// What the value was made of.
    used: C,
    /// What was read last, or why the read failed.
    latest: Result<C, String>,
    /// Number of successive reads that found the files changing.
    unsettled: u32,
    /// Why changed files aren't used.
    problem: Option<String>,
}

/// Result of reading files again.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Reread {
    /// There is nothing new.
    Unchanged,
    /// The files have just changed. A process may still be writing.
    Unsettled,
    /// The new content is in force. The text describes the content.
    Loaded(String),
    /// The new content is invalid, and the old content stays in force. Returned once for each problem.
    Refused(String),
}

impl Reread {
    /// Logs a change.
    pub(super) fn log(&self) {
        match self {
            Self::Unchanged | Self::Unsettled => {}
            Self::Loaded(what) => tracing::info!("read changed {what}"),
            Self::Refused(problem) => tracing::error!(
                problem,
                "changed credentials are invalid; the previous ones stay in force until the file is corrected"
            ),
        }
    }
}

/// Files of any kind that can be read again.
pub(super) trait Reload: Send + Sync {
    /// Reads the files again and uses valid content. Without `at_once`, a change must be found twice.
    fn reread(&self, at_once: bool) -> Reread;

    /// The problems of the changed files that aren't used.
    fn refused(&self) -> Vec<String>;
}

impl<F: CredentialFiles> Reload for State<F> {
    fn reread(&self, at_once: bool) -> Reread {
        let found = self.files.read().map_err(|error| with_cause(&error));
        let mut seen = self.seen.lock();
        let unsettled = std::mem::take(&mut seen.unsettled);
        let is_blanker = |found: &F::Content| self.files.blank_files(found) > self.files.blank_files(&seen.used);
        let may_be_saving = unsettled < BLANK_READS && found.as_ref().is_ok_and(is_blanker);
        let is_settled = at_once || (found == seen.latest && !may_be_saving) || unsettled == UNSETTLED_MAX;
        seen.latest.clone_from(&found);
        if seen.problem.is_none() && found.as_ref() == Ok(&seen.used) {
            return Reread::Unchanged;
        }
        if !is_settled {
            seen.unsettled = unsettled + 1;
            return Reread::Unsettled;
        }
        let parsed = found.and_then(|content| match self.files.parse(&content) {
            Ok(value) => Ok((content, value)),
            Err(error) => Err(with_cause(&error)),
        });
        match parsed {
            Ok((content, value)) => {
                let what = self.files.describe(&value);
                let known: HashSet<String> = self.files.refused_parts(&self.current()).into_iter().collect();
                for problem in self
                    .files
                    .refused_parts(&value)
                    .iter()
                    .filter(|new| !known.contains(*new))
                {
                    tracing::error!(
                        problem,
                        "a changed file with credentials is invalid; a secret that it no longer lists admits nobody"
                    );
                }
                self.value.store(Arc::new(value));
                (seen.used, seen.problem) = (content, None);
                Reread::Loaded(what)
            }
            Err(problem) if seen.problem.as_ref() == Some(&problem) => Reread::Unchanged,
            Err(problem) => {
                seen.problem = Some(problem.clone());
                Reread::Refused(problem)
            }
        }
    }

    fn refused(&self) -> Vec<String> {
        let mut problems = self.files.refused_parts(&self.current());
        problems.extend(self.seen.lock().problem.clone());
        problems
    }
}

impl<F: CredentialFiles> State<F> {
    /// The current value.
    pub(super) fn current(&self) -> arc_swap::Guard<Arc<F::Value>> {
        self.value.load()
    }
}

impl<F: CredentialFiles> Reloaded<F> {
    /// Reads the files for the first time.
    ///
    /// # Errors
    /// The files can't be read, or the content is invalid.
    pub fn load(files: F) -> Result<Self, F::Error> {
        let content = files.read()?;
        let value = files.parse(&content)?;
        Ok(Self(Arc::new(State {
            files,
            value: ArcSwap::from_pointee(value),
            seen: Mutex::new(Seen {
                latest: Ok(content.clone()),
                used: content,
                unsettled: 0,
                problem: None,
            }),
        })))
    }

    /// The value of the last valid content.
    #[must_use]
    pub fn current(&self) -> arc_swap::Guard<Arc<F::Value>> {
        self.0.current()
    }

    /// Reads the files again, because a server has rejected the old content. Invalid content is logged once, and the
    /// old value stays in force.
    pub fn read_again(&self) {
        self.0.reread(true).log();
    }
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use super::*;

    /// A file with a number.
    struct Number(PathBuf);

    impl CredentialFiles for Number {
        type Content = String;
        type Value = u32;
        type Error = std::io::Error;

        fn read(&self) -> Result<String, std::io::Error> {
            std::fs::read_to_string(&self.0)
        }

        fn parse(&self, content: &String) -> Result<u32, std::io::Error> {
            content.parse().map_err(std::io::Error::other)
        }

        fn describe(&self, value: &u32) -> String {
            format!("number {value}")
        }
    }

    #[test]
    fn change_is_used_once_it_is_complete() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("number");
        let write = |text: &str| std::fs::write(&path, text).unwrap();
        write("12");
        let number = Reloaded::load(Number(path.clone())).unwrap();
        assert_eq!(number.0.reread(false), Reread::Unchanged);
        write("3");
        assert_eq!(number.0.reread(false), Reread::Unsettled);
        write("34");
        assert_eq!(number.0.reread(false), Reread::Unsettled);
        assert_eq!(**number.current(), 12);
        assert_eq!(number.0.reread(false), Reread::Loaded("number 34".to_owned()));
        assert_eq!(**number.current(), 34);
        write("5");
        write("34");
        assert_eq!(number.0.reread(false), Reread::Unchanged);
    }

    #[test]
    fn file_that_never_rests_is_used_after_a_while() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), "100").unwrap();
        let number = Reloaded::load(Number(file.path().into())).unwrap();
        for content in 0..=UNSETTLED_MAX {
            assert_eq!(**number.current(), 100);
            std::fs::write(file.path(), content.to_string()).unwrap();
            number.0.reread(false);
        }
        assert_eq!(**number.current(), UNSETTLED_MAX);
    }

    #[test]
    fn invalid_file_is_reported_once_and_changes_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("number");
        std::fs::write(&path, "1").unwrap();
        let number = Reloaded::load(Number(path.clone())).unwrap();
        let break_file: [&dyn Fn(); 2] = [&|| std::fs::write(&path, "").unwrap(), &|| {
            std::fs::remove_file(&path).unwrap();
        }];
        for break_file in break_file {
            break_file();
            assert!(matches!(number.0.reread(true), Reread::Refused(_)));
            assert_eq!(number.0.reread(true), Reread::Unchanged);
            assert_eq!(number.0.refused().len(), 1);
            assert_eq!(**number.current(), 1);
        }
        // The content that is still in force is also a correction.
        std::fs::write(&path, "1").unwrap();
        assert!(matches!(number.0.reread(true), Reread::Loaded(_)));
        assert!(number.0.refused().is_empty());
    }
}
