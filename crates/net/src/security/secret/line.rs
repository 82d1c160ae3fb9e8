//! Divides the lines of a file into names, values and comments.

use super::{name, text};

/// Opening and closing quotes, including those of word processors.
const QUOTES: [(&str, &str); 4] = [("\"", "\""), ("'", "'"), ("“", "”"), ("‘", "’")];
/// The beginnings of a line that is a comment. Base64 may begin with `//`, but has no space.
const COMMENTS: [&str; 3] = ["#", "// ", "; "];

/// A line that is neither empty nor a comment.
#[derive(Default)]
pub(super) struct Line<'a> {
    /// From 1.
    pub number: usize,
    /// The line without surrounding white space.
    pub text: &'a [u8],
    pub name: Option<&'a [u8]>,
    /// Without quotes and comment. Empty only after a name.
    pub value: &'a [u8],
    /// Whether the name ends as in YAML.
    pub has_colon: bool,
    pub is_quoted: bool,
    pub is_indented: bool,
    /// Whether the line is a part of a certificate or of its key.
    pub is_in_pem: bool,
}

impl<'a> Line<'a> {
    /// The lines of a file.
    pub(super) fn all_in(content: &'a [u8]) -> Vec<Self> {
        let mut lines = Vec::new();
        let mut is_in_pem = false;
        for (row, number) in rows(content).zip(1..) {
            let Some(line) = Self::parse(trim(row)) else { continue };
            is_in_pem = (is_in_pem || text::contains(line.text, "-----BEGIN ")) && !line.text.starts_with(b"-----END ");
            lines.push(Self {
                number,
                is_indented: row.first().is_some_and(u8::is_ascii_whitespace),
                is_in_pem,
                ..line
            });
        }
        lines
    }

    /// The comments of a file, read as the lines that they may have been.
    pub(super) fn all_commented_out_in(content: &'a [u8]) -> Vec<Self> {
        let uncommented = |row: &'a [u8]| {
            COMMENTS
                .iter()
                .find_map(|start| trim(row).strip_prefix(start.as_bytes()))
        };
        let is_sign = |byte: &&u8| matches!(byte, b'#' | b' ');
        let without_signs = |text: &'a [u8]| &text[text.iter().take_while(is_sign).count()..];
        let comments = rows(content).filter_map(uncommented).map(without_signs);
        comments.filter_map(|text| Self::parse(trim(text))).collect()
    }

    /// `None` for a comment, or if there is neither a name nor a value.
    pub(super) fn parse(text: &'a [u8]) -> Option<Self> {
        if COMMENTS.iter().any(|start| text.starts_with(start.as_bytes())) {
            return None;
        }
        Self::named(text).or_else(|| Some(Self::plain(text)).filter(|line| !line.value.is_empty()))
    }

    /// Reads a line as one without a name.
    pub(super) fn plain(text: &'a [u8]) -> Self {
        Self::with_value(text, without_scheme(text))
    }

    /// Reads a line that begins like `NAME=`, `export NAME=`, `$env:NAME=`, `name = ` or `name: `.
    fn named(text: &'a [u8]) -> Option<Self> {
        let assignment = without_scheme(text);
        let exported = assignment
            .strip_prefix(b"export ")
            .or(assignment.strip_prefix(b"$env:"));
        let assignment = exported.unwrap_or(assignment).trim_ascii_start();
        let is_of_name = |byte: &&u8| byte.is_ascii_alphanumeric() || name::is_separator(**byte);
        let (name, rest) = assignment.split_at(assignment.iter().take_while(is_of_name).count());
        let (has_colon, value) = match rest.trim_ascii_start() {
            // The padding of Base64.
            [b'=', b'=', ..] => return None,
            [b'=', value @ ..] => (false, value),
            [b':', value @ ..] if value.first().is_none_or(u8::is_ascii_whitespace) => (true, value),
            _ => return None,
        };
        name::is_name(name).then(|| Self {
            name: Some(name),
            has_colon,
            ..Self::with_value(text, value)
        })
    }

    fn with_value(text: &'a [u8], written: &'a [u8]) -> Self {
        let quoted = in_quotes(written);
        Self {
            text,
            value: trim(quoted.unwrap_or_else(|| without_comment(written))),
            is_quoted: quoted.is_some(),
            ..Self::default()
        }
    }
}

/// Line ends may be those of any system.
fn rows(content: &[u8]) -> impl Iterator<Item = &[u8]> {
    let rows = content.split(|byte| *byte == b'\n');
    rows.flat_map(|row| row.strip_suffix(b"\r").unwrap_or(row).split(|byte| *byte == b'\r'))
}

/// Also removes the invisible characters of a copy from a web page, and the byte order mark of an appended file.
pub(super) fn trim(text: &[u8]) -> &[u8] {
    let is_blank = |c: char| c.is_whitespace() || matches!(c, '\u{200b}' | '\u{feff}');
    std::str::from_utf8(text).map_or(text.trim_ascii(), |text| text.trim_matches(is_blank).as_bytes())
}

fn without_scheme(text: &[u8]) -> &[u8] {
    text.strip_prefix(b"Bearer ").unwrap_or(text)
}

/// The text between quotes, if only a comment follows.
fn in_quotes(text: &[u8]) -> Option<&[u8]> {
    QUOTES.iter().find_map(|(open, close)| {
        let inner = text.trim_ascii_start().strip_prefix(open.as_bytes())?;
        let end = inner.windows(close.len()).position(|part| part == close.as_bytes())?;
        let after = trim(&inner[end + close.len()..]);
        (after.is_empty() || after.starts_with(b"#")).then(|| &inner[..end])
    })
}

/// As in a shell, `#` begins a comment only after white space.
fn without_comment(text: &[u8]) -> &[u8] {
    let begins_comment = |pair: &[u8]| pair[0].is_ascii_whitespace() && pair[1] == b'#';
    &text[..text.windows(2).position(begins_comment).unwrap_or(text.len())]
}
