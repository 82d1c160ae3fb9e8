//! The tokens or passwords of one file that are in force.
//!
//! A secret is valid only while the file lists it. A fault of the file can therefore withhold a new secret, but never
//! keep a removed one valid.

use std::path::Path;

use super::{Secret, SecretFile};
use crate::security::{FileContent, TOKENS_MAX};

/// The valid secrets of a file, and the one to send. The default is a file that hasn't been read.
#[derive(Clone, Debug, Default)]
pub struct SecretSet {
    /// Has only the valid secrets.
    file: SecretFile,
    sent: Option<Secret>,
    problem: Option<String>,
}

impl SecretSet {
    /// The set after the file has been read again. `noun` is what messages call a secret. `is_taken` tells the secrets that
    /// another file has.
    #[must_use]
    pub fn edited(&self, content: &FileContent, noun: &str, is_taken: impl Fn(&Secret) -> bool) -> Self {
        let mut file = SecretFile::parse(content.as_deref().unwrap_or_default());
        let listed = file.secrets.len();
        let problem = match content {
            Err(problem) => Some(format!("{problem}; check the path and the file")),
            Ok(_) if listed == 0 => Some(format!("has no {noun}: {}", file.lack())),
            Ok(_) if listed > TOKENS_MAX => Some(format!(
                "has {listed} {noun}s, but at most {TOKENS_MAX} are allowed; remove those that nobody sends"
            )),
            Ok(_) => None,
        };

        let may_join = |secret: &Secret| listed <= TOKENS_MAX && !is_taken(secret);
        file.secrets.retain(|secret| self.has(secret) || may_join(secret));
        let sent = file.secrets.first().or(self.sent.as_ref()).cloned();
        Self { file, sent, problem }
    }

    /// Whether a secret of a file on this host is valid here. The time depends on the content.
    pub(in crate::security) fn has(&self, secret: &Secret) -> bool {
        self.file.secrets.contains(secret)
    }

    /// Compares received bytes with all valid secrets. The time depends only on lengths and on the number of secrets.
    #[must_use]
    pub fn matches(&self, sent: &[u8]) -> bool {
        let secrets = self.file.secrets.iter();
        let found = secrets.fold(0, |found, secret| found | u8::from(secret.matches(sent)));
        std::hint::black_box(found) != 0
    }

    /// Number of valid secrets.
    #[must_use]
    pub fn count(&self) -> usize {
        self.file.secrets.len()
    }

    /// What this process sends: the first valid secret, or the previous one if there is none. Sending a removed secret
    /// admits nobody, because the receiver's own file decides.
    #[must_use]
    pub fn to_send(&self) -> Option<&[u8]> {
        self.sent.as_ref().map(Secret::value)
    }

    /// Why a process wouldn't start with the file, and the remedy. The text follows the file's name.
    #[must_use]
    pub fn problem(&self) -> Option<&str> {
        self.problem.as_deref()
    }

    /// Reports the warning about the lines of the file at `path`.
    pub fn report(&self, path: &Path) {
        self.file.report(path);
    }
}
