//! The tokens or passwords of one file that are in force.
//!
//! A secret is valid only while the file lists it. A fault of the file can therefore withhold a new secret, but never
//! keep a removed one valid.

use std::path::Path;

use super::{Secret, SecretFile};
use crate::security::{FileContent, TOKEN_BYTES_MIN, TOKENS_MAX};

/// What the secrets of a file must look like, in addition to [`TOKEN_BYTES_MIN`] and [`TOKENS_MAX`].
#[derive(Clone, Copy)]
pub struct SecretRules {
    /// The setting that names the file.
    pub setting: &'static str,
    /// What messages call a secret.
    pub noun: &'static str,
    /// Whether a secret may have this byte.
    pub fits: fn(&u8) -> bool,
}

/// The valid secrets of a file, and the one to send. The default is a file that hasn't been read.
#[derive(Clone, Debug, Default)]
pub struct SecretSet {
    /// Has only the valid secrets.
    file: SecretFile,
    sent: Option<Box<[u8]>>,
    problem: Option<String>,
}

impl SecretRules {
    fn allow(&self, secret: &[u8]) -> bool {
        self.problem_of(secret).is_none()
    }

    fn problem_of(&self, secret: &[u8]) -> Option<String> {
        let noun = self.noun;
        if !secret.iter().all(self.fits) {
            return Some(format!(
                "has a {noun} with white space or bytes that aren't printable ASCII; use hex digits, one {noun} a line"
            ));
        }
        let len = secret.len();
        (len < TOKEN_BYTES_MIN)
            .then(|| format!("has a {noun} of {len} characters; use at least {TOKEN_BYTES_MIN} random ones"))
    }
}

impl SecretSet {
    /// The set after the file has been read again. `is_taken` tells the secrets that another file has.
    #[must_use]
    pub fn edited(&self, content: &FileContent, rules: SecretRules, is_taken: impl Fn(&Secret) -> bool) -> Self {
        let noun = rules.noun;
        let mut file = self.listed_in(content, rules);
        let is_new = |secret: &Secret| !self.has(secret);
        let is_crowded = file.secrets.len() > TOKENS_MAX;
        file.doubt_unusual(|secret| is_new(secret) && (is_crowded || is_taken(secret) || !rules.allow(secret.value())));
        let listed = file.secrets.len();
        let problem = match content {
            Err(problem) => Some(format!("{problem}; check the path and the file")),
            Ok(_) if listed == 0 => Some(format!(
                "has no {noun}: {}; write a {noun} of at least {TOKEN_BYTES_MIN} random characters, in quotes if it has \
                 other signs than - and _",
                file.doubt().as_deref().unwrap_or("it is empty, or has only comments")
            )),
            Ok(_) if listed > TOKENS_MAX => Some(format!(
                "has {listed} {noun}s, but at most {TOKENS_MAX} are allowed; remove those that nobody sends"
            )),
            Ok(_) => file.secrets.iter().find_map(|secret| rules.problem_of(secret.value())),
        };
        let may_join = |secret: &Secret| listed <= TOKENS_MAX && !is_taken(secret) && rules.allow(secret.value());
        file.secrets.retain(|secret| !is_new(secret) || may_join(secret));
        let first = file.secrets.first().map(|first| match rules.allow(first.line()) {
            true => Box::from(first.line()),
            false => Box::from(first.value()),
        });
        Self {
            file,
            sent: first.or_else(|| self.sent.clone()),
            problem,
        }
    }

    /// The new content with all its secrets, valid or not.
    pub(in crate::security) fn listed_in(&self, content: &FileContent, rules: SecretRules) -> SecretFile {
        let mut file = self.file.edited(content.as_deref().unwrap_or_default(), rules.setting);
        let listed = file.secrets.into_iter();
        file.secrets = Vec::from_iter(listed.map(|secret| secret.or_whole_line(|text| rules.allow(text))));
        file
    }

    /// Whether a secret of a file on this host is valid here. The time depends on the content.
    pub(in crate::security) fn has(&self, secret: &Secret) -> bool {
        self.file.secrets.iter().any(|valid| valid.value() == secret.value())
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
        self.sent.as_deref()
    }

    /// Why a process wouldn't start with the file, and the remedy. The text follows the file's name.
    #[must_use]
    pub fn problem(&self) -> Option<&str> {
        self.problem.as_deref()
    }

    /// Reports the warnings about the lines of the file at `path`.
    pub fn report(&self, path: &Path) {
        self.file.report(path);
    }
}
