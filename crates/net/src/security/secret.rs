//! The one reader of files with keys, tokens and passwords.
//!
//! A file has one secret a line. The line may have quotes, a name as in an environment file, and a comment. Such files
//! often have other lines too, whose text is no secret. So a line in doubt admits nobody.
//!
//! `verdict` judges the lines as a process does at its start. [`SecretFile`] keeps each line's verdict while the file is
//! edited. [`SecretSet`] adds the rules for tokens and passwords.

mod file;
mod line;
mod name;
mod sent;
mod set;
mod strength;
#[cfg(test)]
mod tests;
mod text;
mod verdict;

use std::fmt;

use super::equals_secret;
pub use file::{DOUBTFUL_LINES, GUESSABLE_LINES, SecretFile};
use line::Line;
pub use sent::SecretToSend;
pub use set::{SecretRules, SecretSet};

/// A line with a secret. `Debug` hides the line.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret {
    /// From 1.
    number: usize,
    line: Box<[u8]>,
    value: Box<[u8]>,
    is_unusual: bool,
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

impl Secret {
    /// The secret to send to another program, for a process that reads the file only once. See [`SecretToSend`].
    #[must_use]
    pub fn to_send(content: &[u8]) -> Option<&[u8]> {
        SecretToSend::default().choose(content).ok()?
    }

    /// What a client may mean by `sent`: the text itself, or the secret in it, if it is a line of the client's own file.
    #[must_use]
    pub fn readings_of(sent: &[u8]) -> [&[u8]; 3] {
        let after_any_name = Line::parse(sent).map(|line| line.value);
        [Some(sent), Self::value_in(sent), after_any_name].map(|reading| reading.unwrap_or(sent))
    }

    /// The secret in a line whose `=` may be a part of the secret.
    fn value_in(text: &[u8]) -> Option<&[u8]> {
        let line = Line::parse(text)?;
        let is_variable = |name: &[u8]| !name.iter().any(u8::is_ascii_lowercase) && text::is_long(line.value);
        let value = match line.name {
            Some(name) if !name::is_of_secret(name) && !is_variable(name) => Line::plain(text).value,
            Some(_) | None => line.value,
        };
        (!value.is_empty()).then_some(value)
    }

    /// The secret without name, quotes and comment.
    #[must_use]
    pub fn value(&self) -> &[u8] {
        &self.value
    }

    /// The whole line. Releases up to 0.7.0 take that for the secret, so Cairn's processes send each other the line.
    #[must_use]
    pub fn line(&self) -> &[u8] {
        &self.line
    }

    /// Whether the line is a secret only because nobody can guess its value, and despite its name or a word in it.
    #[must_use]
    pub fn is_unusual(&self) -> bool {
        self.is_unusual
    }

    /// Takes the whole line for the secret if only the line is valid. A pass phrase may contain ` #`.
    fn or_whole_line(mut self, is_valid: impl Fn(&[u8]) -> bool) -> Self {
        if !is_valid(&self.value) && is_valid(&self.line) {
            self.value.clone_from(&self.line);
        }
        self
    }

    /// Whether a client has sent this secret, alone or as a line of its own file. The time reveals nothing about the
    /// secret.
    #[must_use]
    pub fn matches(&self, sent: &[u8]) -> bool {
        let readings = Self::readings_of(sent).into_iter();
        readings.fold(false, |found, reading| found | equals_secret(&self.value, reading))
    }
}
