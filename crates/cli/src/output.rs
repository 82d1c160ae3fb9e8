//! Terminal output: results go to standard output, notes and errors to standard error.

use std::borrow::Cow;
use std::io::{ErrorKind, Write};
use std::sync::Mutex;

/// The error from writing a result, if any.
static FAILURE: Mutex<Option<std::io::Error>> = Mutex::new(None);

/// Prints one line of a result. [`check`] reports a failure.
pub fn line(text: impl AsRef<str>) {
    let written = writeln!(std::io::stdout().lock(), "{}", printable(text.as_ref()));
    // A closed pipe (`cairn status | head -1`) is not an error.
    if let Err(error) = written
        && error.kind() != ErrorKind::BrokenPipe
        && let Ok(mut failure) = FAILURE.lock()
    {
        failure.get_or_insert(error);
    }
}

/// An error if a result is incomplete, for example because the disk of a redirected output is full.
///
/// # Errors
/// A line wasn't written.
pub fn check() -> anyhow::Result<()> {
    match FAILURE.lock().ok().and_then(|mut failure| failure.take()) {
        None => Ok(()),
        Some(error) => {
            Err(anyhow::Error::new(error).context("cannot write to standard output, so the result is incomplete"))
        }
    }
}

/// Prints a progress message or a warning.
pub fn note(text: impl AsRef<str>) {
    cairn_telemetry::write_stderr(&printable(text.as_ref()));
}

/// Escapes control characters, because texts of servers could change what the terminal shows.
fn printable(text: &str) -> Cow<'_, str> {
    let is_safe = |c: char| !c.is_control() || matches!(c, '\n' | '\t');
    if text.chars().all(is_safe) {
        return text.into();
    }
    let escaped = |c: char| {
        if is_safe(c) {
            c.to_string()
        } else {
            c.escape_default().to_string()
        }
    };
    text.chars().map(escaped).collect()
}

/// Quotes a text, if a POSIX shell would change or split it.
#[must_use]
pub fn shell_word(text: &str) -> String {
    // No argument can have a NUL, which is the only cause of an error.
    shlex::try_quote(&text.replace('\0', ""))
        .unwrap_or_default()
        .into_owned()
}

/// Prints an error and its chain of causes. A cause whose text is already in the line above is left out.
pub fn error(error: &anyhow::Error) {
    let mut text = format!("error: {error}");
    let mut shown = error.to_string();
    for cause in error.chain().skip(1) {
        let cause = cause.to_string();
        if !shown.contains(&cause) {
            text.push_str("\n  caused by: ");
            text.push_str(&cause);
            shown = cause;
        }
    }
    note(text);
}

/// Prints rows as aligned columns; the first row is the header.
pub fn table(rows: &[Vec<String>]) {
    let columns = rows.iter().map(Vec::len).max().unwrap_or(0);
    let widths: Vec<usize> = (0..columns)
        .map(|c| {
            rows.iter()
                .filter_map(|r| r.get(c))
                .map(|s| s.chars().count())
                .max()
                .unwrap_or(0)
        })
        .collect();
    for row in rows {
        let cells: Vec<String> = row
            .iter()
            .zip(&widths)
            .map(|(cell, width)| format!("{cell:<width$}"))
            .collect();
        line(cells.join("  ").trim_end());
    }
}

/// A number with its noun, such as `1 engine` or `1,200 requests`.
pub fn counted(count: impl Into<u64>, noun: &str) -> String {
    match count.into() {
        1 => format!("1 {noun}"),
        count => format!("{} {noun}s", cairn_page::grouped(count)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_sequences_are_escaped() {
        assert_eq!(printable("a\tü\n\u{1b}[2J\u{9b}1m"), "a\tü\n\\u{1b}[2J\\u{9b}1m");
    }
}
