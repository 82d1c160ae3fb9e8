//! The one reader of files with keys, tokens and passwords.
//!
//! A file has one secret a line. The line may have quotes, a name as in an environment file, and a comment. Such files
//! often have other lines too, whose text is no secret. So a line in doubt admits nobody.

mod line;
mod name;
#[cfg(test)]
mod tests;
mod text;

use std::fmt;
use std::path::Path;

use super::equals_secret;
use crate::ConfigWarning;
use line::Line;
use name::Fit;

/// The start of the subject of each warning about lines in doubt.
pub const DOUBTFUL_LINES: &str = "lines of ";
/// Maximum number of lines that a message names.
const LINES_SHOWN: usize = 8;

/// A line with a secret. `Debug` hides the line.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret {
    line: Box<[u8]>,
    value: Box<[u8]>,
}

/// The lines of a file that admits clients.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SecretFile {
    /// The secrets, in order.
    pub secrets: Vec<Secret>,
    /// The numbers of the lines that are neither comments nor clearly secrets, from 1.
    pub doubtful_lines: Vec<usize>,
}

/// What a line is, before the other lines are considered.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Verdict {
    /// A variable for the secret, without a value.
    Emptied,
    Doubtful,
    /// Short or made of words, as a label is.
    Guessable,
    Random,
}

impl SecretFile {
    /// Reads the content of the file that `setting` names, such as `api_key_file`. The setting's words tell the file's
    /// own variables from those of other services.
    #[must_use]
    pub fn parse(content: &[u8], setting: &str) -> Self {
        let lines = Line::all_in(content);
        let best_fit = lines.iter().filter_map(|line| fit(line, setting)).min();
        let judge = |line: &Line<'_>| match line.name {
            Some(name) => judge_named(line, name, Fit::of(name, setting), best_fit),
            None => judge_plain(line, lines.len() == 1),
        };
        let verdicts = Vec::from_iter(lines.iter().map(judge));
        let (has_other_text, has_random) = (
            verdicts.contains(&Verdict::Doubtful),
            verdicts.contains(&Verdict::Random),
        );
        let mut file = Self::default();
        for (line, verdict) in lines.iter().zip(verdicts) {
            let is_plain = line.name.is_none();
            // An item of a list in JSON or YAML.
            let is_nested = is_plain && line.is_indented && has_other_text;
            let is_label = is_plain
                && verdict == Verdict::Guessable
                && !text::calls_itself_a_key(line.value)
                && (has_other_text || (has_random && !line.is_quoted));
            if verdict == Verdict::Doubtful || is_nested || is_label {
                file.doubtful_lines.push(line.number);
            } else if verdict != Verdict::Emptied {
                file.secrets.push(Secret {
                    line: line.text.into(),
                    value: line.value.into(),
                });
            }
        }
        file
    }

    /// Names the lines in doubt, without their content. `None` if there are none.
    #[must_use]
    pub fn doubt(&self) -> Option<String> {
        let shown = Vec::from_iter(self.doubtful_lines.iter().take(LINES_SHOWN).map(usize::to_string));
        let subject = match self.doubtful_lines.len() {
            0 => return None,
            1 => format!("line {} admits", shown[0]),
            2..=LINES_SHOWN => format!("lines {} admit", shown.join(", ")),
            all => format!("lines {} and {} more admit", shown.join(", "), all - LINES_SHOWN),
        };
        Some(format!(
            "{subject} nobody, because the text may be another setting, a placeholder or a label"
        ))
    }

    /// The warning about the lines in doubt, if the file at `path` has any.
    #[must_use]
    pub fn warning(&self, path: &Path) -> Option<ConfigWarning> {
        let remedy = "delete such a line, or begin it with #. If it has a real secret, write only that, in quotes";
        Some(ConfigWarning::new(subject(path), self.doubt()?, remedy).costly())
    }

    /// Reports [`SecretFile::warning`], or withdraws an earlier one.
    pub fn report(&self, path: &Path) {
        match self.warning(path) {
            Some(warning) => warning.report(),
            None => ConfigWarning::withdraw(&subject(path)),
        }
    }
}

fn subject(path: &Path) -> String {
    format!("{DOUBTFUL_LINES}{}", path.display())
}

/// A line without a name displaces only the variables for another kind of secret.
fn fit(line: &Line<'_>, setting: &str) -> Option<Fit> {
    line.name.map_or(Some(Fit::SameKind), |name| Fit::of(name, setting))
}

/// Only the variables with the file's `best_fit` count, even while they are empty.
fn judge_named(line: &Line<'_>, name: &[u8], fit: Option<Fit>, best_fit: Option<Fit>) -> Verdict {
    let Some(fit) = fit else { return Verdict::Doubtful };
    let value = line.value;
    if value.is_empty() {
        return Verdict::Emptied;
    }
    let is_text = !line.is_quoted && (value.starts_with(b"#") || value.iter().any(u8::is_ascii_whitespace));
    if Some(fit) != best_fit || is_text || text::is_stand_in(value) || text::is_masked(value) {
        return Verdict::Doubtful;
    }
    if !text::is_guessable(value) {
        return Verdict::Random;
    }
    // `SORT_KEY=name`, and `key: name` in a manifest, have no secret.
    if name::is_of_api_key(name) || (!line.has_colon && fit < Fit::SameKind) {
        Verdict::Guessable
    } else {
        Verdict::Doubtful
    }
}

fn judge_plain(line: &Line<'_>, is_only_line: bool) -> Verdict {
    let value = line.value;
    let is_phrase = is_only_line && text::is_pass_phrase(value);
    let is_fragment = !line.is_quoted && !is_phrase && text::is_fragment(value);
    let is_masked = text::is_masked(value) && !text::is_one_long_word(value);
    if line.is_in_pem || is_fragment || is_masked || text::is_stand_in(value) {
        Verdict::Doubtful
    } else if text::is_guessable(value) {
        Verdict::Guessable
    } else {
        Verdict::Random
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

impl Secret {
    /// The secret to send to another program, such as an engine or a store: the first one, but no other setting of an
    /// environment file.
    ///
    /// That program's owner has chosen the secret, and the file admits nobody. So any text is a secret, also a file
    /// that is one word with a leading `#`.
    #[must_use]
    pub fn to_send(content: &[u8]) -> Option<&[u8]> {
        let whole = line::trim(content);
        if whole.len() > 1 && whole.starts_with(b"#") && !whole.iter().any(u8::is_ascii_whitespace) {
            return Some(whole);
        }
        let lines = Line::all_in(content).into_iter();
        let values = lines.filter_map(|line| Some((line.name, Self::value_in(line.text)?)));
        let fit = |name: Option<&[u8]>| name.map_or(Some(Fit::Own), |name| Fit::of(name, "api_key_file"));
        let best = values.min_by_key(|(name, _)| fit(*name).map_or(u8::MAX, |fit| fit as u8));
        best.map(|(_, value)| value)
    }

    /// The secret in what a client has sent, which may be a whole line of its own file.
    #[must_use]
    pub fn value_in(sent: &[u8]) -> Option<&[u8]> {
        let line = Line::parse(sent)?;
        let is_variable = |name: &[u8]| !name.iter().any(u8::is_ascii_lowercase) && text::is_long(line.value);
        // Any other `=` may be a part of the secret.
        let value = match line.name {
            Some(name) if !name::is_of_secret(name) && !is_variable(name) => Line::plain(sent).value,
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

    /// Takes the whole line for the secret if only the line is valid. A pass phrase may contain ` #`.
    #[must_use]
    pub fn or_whole_line(mut self, is_valid: impl Fn(&[u8]) -> bool) -> Self {
        if !is_valid(&self.value) && is_valid(&self.line) {
            self.value.clone_from(&self.line);
        }
        self
    }

    /// Whether a client has sent this secret, alone or as a line of its own file. The time reveals nothing about the
    /// secret.
    #[must_use]
    pub fn matches(&self, sent: &[u8]) -> bool {
        let value = Self::value_in(sent).unwrap_or(sent);
        equals_secret(&self.value, sent) | equals_secret(&self.value, value)
    }
}
