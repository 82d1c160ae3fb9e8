//! The secrets of a file that admits clients, and the warning about its other lines.

use std::collections::BTreeMap;
use std::path::Path;

use super::Secret;
use super::line::{Fault, Line};
use crate::ConfigWarning;

/// The start of the subject of each warning about lines that admit nobody.
pub const INVALID_LINES: &str = "lines of ";
/// Maximum number of lines that a message names for each fault.
const LINES_SHOWN: usize = 8;
const REMEDY: &str = "write a secret from `openssl rand -hex 32`, or put a chosen one of at least 16 characters without \
                      $<>{} into quotes. Delete each other line, or begin it with #";

/// The lines of a file that admits clients.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SecretFile {
    /// The secrets, in order.
    pub secrets: Vec<Secret>,
    /// The numbers of the lines that are neither empty, a comment nor a secret.
    pub(super) invalid: BTreeMap<Fault, Vec<usize>>,
    is_blank: bool,
}

impl SecretFile {
    /// Reads the content of a file.
    #[must_use]
    pub fn parse(content: &[u8]) -> Self {
        let mut file = Self {
            is_blank: content.is_empty(),
            ..Self::default()
        };
        for (number, line) in Line::all_in(content) {
            match line.secret() {
                Ok(value) => file.secrets.push(Secret(value.into())),
                Err(fault) => file.invalid.entry(fault).or_default().push(number),
            }
        }
        file
    }

    /// Whether the file is missing or has no byte, as while an editor saves it.
    #[must_use]
    pub fn is_blank(&self) -> bool {
        self.is_blank
    }

    /// The warning about the invalid lines of the file at `path`. It has their numbers, but never their text.
    #[must_use]
    pub fn warning(&self, path: &Path) -> Option<ConfigWarning> {
        Some(ConfigWarning::new(subject(path), self.faults()?, REMEDY).costly())
    }

    /// Reports [`SecretFile::warning`], or withdraws the earlier one.
    pub(super) fn report(&self, path: &Path) {
        match self.warning(path) {
            Some(warning) => warning.report(),
            None => ConfigWarning::withdraw(&subject(path)),
        }
    }

    /// Why a file without a secret has none, and the remedy.
    pub(in crate::security) fn lack(&self) -> String {
        match self.faults() {
            Some(faults) => format!("{faults}; {REMEDY}"),
            None => "it is empty, or has only comments; write a secret from `openssl rand -hex 32`".into(),
        }
    }

    pub(in crate::security) fn has_invalid_lines(&self) -> bool {
        !self.invalid.is_empty()
    }

    fn faults(&self) -> Option<String> {
        let faults = self.invalid.iter();
        let faults = faults.map(|(fault, numbers)| format!("{} nobody ({})", lines_admit(numbers), fault.cause()));
        self.has_invalid_lines().then(|| Vec::from_iter(faults).join("; "))
    }
}

fn subject(path: &Path) -> String {
    format!("{INVALID_LINES}{}", path.display())
}

/// The start of a sentence, such as "lines 1, 3 admit".
fn lines_admit(numbers: &[usize]) -> String {
    let shown = Vec::from_iter(numbers.iter().take(LINES_SHOWN).map(usize::to_string)).join(", ");
    match numbers.len() {
        1 => format!("line {shown} admits"),
        all if all > LINES_SHOWN => format!("lines {shown} and {} more admit", all - LINES_SHOWN),
        _ => format!("lines {shown} admit"),
    }
}
