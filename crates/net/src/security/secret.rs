//! The one reader of files with keys, tokens and passwords.
//!
//! `line` has the grammar. No line depends on another one, or on an earlier content of the file. [`SecretFile`] has the
//! lines of a file that admits clients, and [`SecretSet`] adds the rules for tokens and passwords.

mod file;
mod line;
mod set;
#[cfg(test)]
mod tests;

use std::fmt;

use super::equals_secret;
pub use file::{INVALID_LINES, SecretFile};
use line::Line;
pub use set::SecretSet;

/// A secret that admits clients. `Debug` hides it.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(Box<[u8]>);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

impl Secret {
    /// The first secret of a file for another program, such as an engine or a store. `None` if the file has none.
    ///
    /// That program's owner has chosen the secret, so it may have any text. Even a file that is one word with a leading
    /// `#` has a secret.
    ///
    /// # Errors
    /// The file has only other variables, which may be the secrets of other services. The text follows the file's name.
    pub fn first_to_send(content: &[u8]) -> Result<Option<&[u8]>, String> {
        if Self::is_commented(content) {
            return Ok(Some(line::trim(content)));
        }

        let mut first_variable = None;
        for (number, line) in Line::all_in(content) {
            if line.is_other_variable() {
                first_variable.get_or_insert(number);
            } else if !line.value.is_empty() {
                return Ok(Some(line.value));
            }
        }
        match first_variable {
            None => Ok(None),
            Some(number) => Err(format!(
                "has no secret, and line {number} sets a variable other than `API_KEY=`; write only the secret, in quotes"
            )),
        }
    }

    /// Whether a file is one word with a leading `#`. That may be a revoked secret, so it admits nobody.
    #[must_use]
    pub fn is_commented(content: &[u8]) -> bool {
        let whole = line::trim(content);
        whole.len() > 1 && whole.starts_with(b"#") && !whole.iter().any(u8::is_ascii_whitespace)
    }

    /// What a client may mean by `sent`: the text itself, or the secret in it. Processes of 0.10.0 send the whole line of
    /// their own file.
    #[must_use]
    pub fn readings_of(sent: &[u8]) -> [&[u8]; 2] {
        [sent, Line::parse(sent).map_or(sent, |line| line.value)]
    }

    /// The secret without variable, quotes and comment. Tenants' salts derive from it, so it must never change.
    #[must_use]
    pub fn value(&self) -> &[u8] {
        &self.0
    }

    /// Whether a client has sent this secret, alone or as a line of its own file. The time reveals nothing about the
    /// secret.
    #[must_use]
    pub fn matches(&self, sent: &[u8]) -> bool {
        let readings = Self::readings_of(sent).into_iter();
        readings.fold(false, |found, reading| found | equals_secret(&self.0, reading))
    }
}
