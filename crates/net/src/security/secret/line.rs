//! The grammar of one line.
//!
//! A line is empty, a `#` comment, or one secret. `API_KEY=` or `export API_KEY=` may precede the secret, and
//! ` # comment` may follow.

/// Fewest characters of a secret without quotes. With 16, many labels, placeholders and names of models would be secrets.
const UNQUOTED_CHARS_MIN: usize = 32;
/// Fewest characters of a secret in quotes. 16 random characters can't be guessed over the network.
const QUOTED_CHARS_MIN: usize = 16;
/// What may precede a secret.
const PREFIXES: [&[u8]; 3] = [b"", b"API_KEY=", b"export API_KEY="];
/// The signs of templates and of a shell's variables, which a tool may have failed to replace.
const TEMPLATE_SIGNS: &[u8] = b"$<>{}";

/// A line that is neither empty nor a comment.
pub(super) struct Line<'a> {
    /// The text before the value, such as `export NAME=`.
    prefix: &'a [u8],
    /// Without quotes, comment and surrounding white space.
    pub value: &'a [u8],
    is_quoted: bool,
}

/// Why a line admits nobody.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Fault {
    ControlCharacter,
    OtherVariable,
    NeedsQuotes,
    Short,
    TemplateSign,
}

impl Fault {
    /// What such a line has.
    pub(super) fn cause(self) -> String {
        match self {
            Self::ControlCharacter => "control characters, as in UTF-16 without a byte order mark".into(),
            Self::OtherVariable => "a variable other than `API_KEY=`".into(),
            Self::NeedsQuotes => {
                format!("neither in quotes, nor at least {UNQUOTED_CHARS_MIN} characters of hex or Base64 with a digit")
            }
            Self::Short => format!("fewer than {QUOTED_CHARS_MIN} characters in quotes"),
            Self::TemplateSign => "one of $<>{} in quotes".into(),
        }
    }
}

impl<'a> Line<'a> {
    /// The lines of a file with their numbers, from 1. Line ends may be those of any system.
    pub(super) fn all_in(content: &'a [u8]) -> impl Iterator<Item = (usize, Self)> {
        let rows = content.split(|byte| *byte == b'\n');
        let rows = rows.flat_map(|row| row.strip_suffix(b"\r").unwrap_or(row).split(|byte| *byte == b'\r'));
        (1..)
            .zip(rows)
            .filter_map(|(number, row)| Some((number, Self::parse(row)?)))
    }

    /// `None` for an empty line or a comment.
    pub(super) fn parse(row: &'a [u8]) -> Option<Self> {
        let text = trim(row);
        if text.is_empty() || text.starts_with(b"#") {
            return None;
        }

        let written = assigned_in(text).unwrap_or(text);
        let quoted = in_quotes(written);
        Some(Self {
            prefix: &text[..text.len() - written.len()],
            value: trim(quoted.unwrap_or_else(|| without_comment(written))),
            is_quoted: quoted.is_some(),
        })
    }

    pub(super) fn is_other_variable(&self) -> bool {
        !PREFIXES.contains(&self.prefix)
    }

    /// The secret with which the line admits clients.
    pub(super) fn secret(&self) -> Result<&'a [u8], Fault> {
        let value = self.value;
        // No HTTP header can have these.
        if value.iter().any(|byte| byte.is_ascii_control() && *byte != b'\t') {
            return Err(Fault::ControlCharacter);
        }
        if self.is_other_variable() {
            return Err(Fault::OtherVariable);
        }
        if !self.is_quoted {
            return is_encoded(value).then_some(value).ok_or(Fault::NeedsQuotes);
        }
        if value.iter().any(|byte| TEMPLATE_SIGNS.contains(byte)) {
            return Err(Fault::TemplateSign);
        }
        if String::from_utf8_lossy(value).chars().count() < QUOTED_CHARS_MIN {
            return Err(Fault::Short);
        }
        Ok(value)
    }
}

/// Also removes the invisible characters of a copy from a web page, and the byte order mark of an appended file.
pub(super) fn trim(text: &[u8]) -> &[u8] {
    let is_blank = |c: char| c.is_whitespace() || matches!(c, '\u{200b}' | '\u{feff}');
    std::str::from_utf8(text).map_or(text.trim_ascii(), |text| text.trim_matches(is_blank).as_bytes())
}

/// Whether a text is hex or Base64 that needs no quotes.
fn is_encoded(text: &[u8]) -> bool {
    let is_of_alphabet = |byte: &&u8| byte.is_ascii_alphanumeric() || b"+/-_".contains(byte);
    let mut padding = text.iter().skip_while(is_of_alphabet);
    text.len() >= UNQUOTED_CHARS_MIN && text.iter().any(u8::is_ascii_digit) && padding.all(|byte| *byte == b'=')
}

/// The text after `NAME=` or `export NAME=`, if the name is in capitals and `=` isn't the padding of Base64.
fn assigned_in(text: &[u8]) -> Option<&[u8]> {
    let assignment = text.strip_prefix(b"export ").unwrap_or(text).trim_ascii_start();
    if !assignment.first()?.is_ascii_uppercase() || is_encoded(trim(without_comment(text))) {
        return None;
    }

    let is_of_name = |byte: &&u8| byte.is_ascii_uppercase() || byte.is_ascii_digit() || **byte == b'_';
    let after_name = &assignment[assignment.iter().take_while(is_of_name).count()..];
    let value = after_name.trim_ascii_start().strip_prefix(b"=")?;
    (!value.starts_with(b"=")).then_some(value.trim_ascii_start())
}

/// The text between quotes, if at most a comment follows.
fn in_quotes(text: &[u8]) -> Option<&[u8]> {
    let (quote @ (b'"' | b'\''), rest) = text.split_first()? else {
        return None;
    };
    let end = rest.iter().position(|byte| byte == quote)?;
    trim(without_comment(&rest[end + 1..]))
        .is_empty()
        .then_some(&rest[..end])
}

/// As in a shell, `#` begins a comment only after white space.
fn without_comment(text: &[u8]) -> &[u8] {
    let begins_comment = |pair: &[u8]| pair[0].is_ascii_whitespace() && pair[1] == b'#';
    &text[..text.windows(2).position(begins_comment).unwrap_or(text.len())]
}
