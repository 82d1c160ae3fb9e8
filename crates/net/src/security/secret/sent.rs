//! Chooses the secret that a process sends to another program, such as an engine or a store.

use std::collections::HashSet;

use super::Secret;
use super::line::{self, Line};
use super::name::Fit;

/// The choice among the lines of one file, over all its edits.
///
/// The other program's owner has chosen the secret, and the file admits nobody. So any text is a secret, also a file that
/// is one word with a leading `#`.
#[derive(Default)]
pub struct SecretToSend {
    /// The lines that were other settings, next to the secret that was chosen last.
    other_settings: HashSet<Box<[u8]>>,
}

impl SecretToSend {
    /// The first secret of the file, but no other setting of an environment file. `None` if the file has no text.
    ///
    /// # Errors
    /// Only other settings are left. They may be the secrets of other services, so the end of the key must not send them.
    pub fn choose<'a>(&mut self, content: &'a [u8]) -> Result<Option<&'a [u8]>, &'static str> {
        let whole = line::trim(content);
        if whole.len() > 1 && whole.starts_with(b"#") && !whole.iter().any(u8::is_ascii_whitespace) {
            return Ok(Some(whole));
        }
        let lines = Line::all_in(content);
        let values = Vec::from_iter(
            lines
                .iter()
                .filter_map(|line| Some((line, Secret::value_in(line.text)?))),
        );
        let fit = |line: &Line<'_>| {
            let fit = line.name.map_or(Some(Fit::Own), |name| Fit::of(name, "api_key_file"));
            fit.map_or(u8::MAX, |fit| fit as u8)
        };
        let is_other_setting = |line: &Line<'_>| self.other_settings.contains(line.text);
        let candidates = values.iter().filter(|(line, _)| !is_other_setting(line));
        let Some(&(chosen, value)) = candidates.min_by_key(|(line, _)| fit(line)) else {
            return match values.is_empty() {
                true => Ok(None),
                false => Err(
                    "has only other settings left, which a restart would send; write only the secret into it, in quotes",
                ),
            };
        };
        let others = lines
            .iter()
            .filter(|line| is_other_setting(line) || fit(line) > fit(chosen));
        self.other_settings = others.map(|line| line.text.into()).collect();
        Ok(Some(value))
    }
}
