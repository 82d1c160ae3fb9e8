//! Tells the texts that people and tools write from secrets.
//!
//! Each rule needs a pattern that random characters hardly ever have. The tests count how often they do.

/// From this length on, a text may be a random secret.
const LONG_BYTES: usize = 16;
/// Longest word of letters, such as `PYTHONDONTWRITEBYTECODE`, and longest word with digits.
const WORD_BYTES_MAX: usize = 24;
const NUMBERED_WORD_BYTES_MAX: usize = 12;

/// What programs print for a missing value, switches, and what people write for "none". Case and signs don't count.
const NO_VALUES: &str = "null nil none undefined nan na empty unset unknown missing notset notused notneeded nokey 0 1 true false \
    yes no on off enabled disabled required optional tbd dummy example revoked deleted removed expired bearer sk export eof";
/// Words of instructions and error messages.
const HINTS: &str = "your here replace insert todo fixme redacted error denied found";
/// The same, also as a part of a word.
const HINT_PARTS: [&str; 7] = [
    "changeme",
    "changeit",
    "changethis",
    "replaceme",
    "placeholder",
    "yourapi",
    "yourkey",
];
/// Beginnings of references to stores of secrets, of encrypted values, and of a map that a Go template has printed.
const REFERENCES: [&str; 9] = [
    "arn:",
    "env:",
    "file:",
    "vault:",
    "secretref:",
    "process.env",
    "encrypted:",
    "ENC[",
    "map[",
];
/// The marks of an expression in a shell or template.
const EXPRESSIONS: [(&str, &str); 5] = [("${", "}"), ("$(", ")"), ("{{", "}}"), ("{%", "%}"), ("<%", "%>")];
/// The marks around the name of a field.
const FIELDS: [(&str, &str); 3] = [("<", ">"), ("{", "}"), ("%(", ")")];
/// First and last signs of a placeholder, a section's title or an object.
const BRACKETS: [&[u8; 2]; 7] = [b"<>", b"[]", b"{}", b"()", b"%%", b"@@", b"``"];

/// Whether a value as a whole, or its signs, show that it stands in for a secret.
pub(super) fn has_signs_of_stand_in(value: &[u8]) -> bool {
    let has_control = value.iter().any(|byte| byte.is_ascii_control() && *byte != b'\t');
    let has_gap = ["...", "…", "***", "•"].iter().any(|gap| contains(value, gap));
    let joined = joined_words(value);
    let is_no_value = joined.is_empty() || is_listed(NO_VALUES, &joined);
    has_control || has_gap || is_no_value || is_template(value) || is_reference(value)
}

/// Whether a value has a word of a placeholder, or looks like the name of a variable.
pub(super) fn has_words_of_stand_in(value: &[u8]) -> bool {
    let joined = joined_words(value);
    let is_variable = value.contains(&b'_') && !value.iter().any(u8::is_ascii_lowercase) && is_words(value);
    is_variable
        || words(&value.to_ascii_lowercase()).any(is_hint)
        || HINT_PARTS.iter().any(|part| contains(&joined, part))
}

/// Whether a word in lower case is typical of placeholders.
pub(super) fn is_hint(word: &[u8]) -> bool {
    is_listed(HINTS, word) || HINT_PARTS.iter().any(|part| contains(word, part))
}

/// Whether a list with spaces between its words has this word.
pub(super) fn is_listed(list: &str, word: &[u8]) -> bool {
    list.split(' ').any(|listed| listed.as_bytes() == word)
}

/// In lower case, and without signs.
fn joined_words(value: &[u8]) -> Vec<u8> {
    words(value).flatten().map(u8::to_ascii_lowercase).collect()
}

fn is_template(value: &[u8]) -> bool {
    let is_enclosed = |[open, close]: &[u8; 2]| value.first() == Some(open) && value.last() == Some(close);
    let is_field = |inner: &[u8]| inner.len() > 2 && inner.iter().all(|byte| is_letter(*byte) || b" _-".contains(byte));
    BRACKETS.into_iter().any(is_enclosed)
        || EXPRESSIONS
            .iter()
            .any(|(open, close)| between(value, open, close).is_some())
        || FIELDS.iter().filter_map(|(open, close)| between(value, open, close)).any(|inner| is_field(inner) && is_words(inner))
        // A prefix, such as `sk-proj-`, before a value that was empty.
        || (value.ends_with(b"-") && is_words(value))
}

fn is_reference(value: &[u8]) -> bool {
    if contains(value, "://") || REFERENCES.iter().any(|start| value.starts_with(start.as_bytes())) {
        return true;
    }
    // Base64 has slashes too.
    let is_path = value.iter().any(|byte| b"/\\".contains(byte)) && !value.iter().any(|byte| b"+=".contains(byte));
    let has_sigil = value.first().is_some_and(|first| b"$!*&".contains(first))
        || value
            .windows(2)
            .any(|pair| pair[0] == b'$' && pair[1].is_ascii_uppercase());
    (is_path || has_sigil) && is_words(value)
}

/// Whether a value has a word such as `xxxx`.
pub(super) fn is_masked(value: &[u8]) -> bool {
    words(value).any(|word| word.len() > 2 && word.iter().all(|byte| byte.eq_ignore_ascii_case(&b'x')))
}

pub(super) fn is_one_long_word(value: &[u8]) -> bool {
    is_long(value) && value.iter().all(u8::is_ascii_alphanumeric)
}

/// Whether a line is a piece of prose or of another format, or a key with a remark or another language's comment sign.
pub(super) fn is_fragment(value: &[u8]) -> bool {
    let is_json = value.starts_with(b"\"") && (value.ends_with(b"\",") || contains(value, "\":"));
    // Base64 may begin with `//`.
    let is_comment = value.starts_with(b";") || (value.starts_with(b"//") && !has_both_cases(value));
    let hash = value.iter().position(|byte| *byte == b'#');
    let has_remark = hash.is_some_and(|at| is_one_long_word(&value[..at]) && is_words(&value[at..]));
    let has_space = String::from_utf8_lossy(value).contains(char::is_whitespace);
    is_json || is_comment || has_remark || has_space
}

/// Whether a value is at least three words, without the signs of commands and settings.
pub(super) fn is_pass_phrase(value: &[u8]) -> bool {
    let is_of_prose = |byte: &u8| is_letter(*byte) || byte.is_ascii_digit() || b" \t,.!?'-".contains(byte);
    let words = value.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
    is_long(value) && is_letter(value[0]) && value.iter().all(is_of_prose) && words.count() > 2
}

/// Whether a value begins like `sk-1234` or `key-of-a`.
pub(super) fn calls_itself_a_key(value: &[u8]) -> bool {
    let starts = ["sk-", "key-", "token-", "password-"];
    starts.iter().any(|start| value.starts_with(start.as_bytes()))
}

pub(super) fn is_short_or_words(value: &[u8]) -> bool {
    !is_long(value) || is_words(value)
}

pub(super) fn is_long(value: &[u8]) -> bool {
    value.len() >= LONG_BYTES
}

/// Whether a text consists of words, such as a name or a path.
pub(super) fn is_words(text: &[u8]) -> bool {
    let digits = text.iter().filter(|byte| byte.is_ascii_digit()).count();
    // The short groups of a UUID can pass for words.
    let is_mostly_digits = is_long(text) && digits * 4 > text.len();
    !is_mostly_digits && text.iter().filter(|byte| is_rare_sign(**byte)).count() <= 2 && words(text).all(is_word)
}

/// Whether a byte is a sign that names and paths don't have.
pub(super) fn is_rare_sign(byte: u8) -> bool {
    byte.is_ascii_punctuation() && !b"-_./:\\".contains(&byte)
}

/// Accepts `model`, `K8S` and `baseUrl2`.
pub(super) fn is_word(word: &[u8]) -> bool {
    let is_inner_digit = |pair: &&[u8]| pair[0].is_ascii_digit() && !pair[1].is_ascii_digit();
    let inner_digits = word.windows(2).filter(is_inner_digit).count();
    if !has_both_cases(word) {
        let has_digit = word.iter().any(u8::is_ascii_digit);
        let bytes_max = if has_digit {
            NUMBERED_WORD_BYTES_MAX
        } else {
            WORD_BYTES_MAX
        };
        return word.len() <= bytes_max && inner_digits <= 1;
    }
    let word = word.strip_suffix(b"Id").unwrap_or(word);
    let mut lower_runs = word.split(|byte| !byte.is_ascii_lowercase());
    let mut upper_runs = word.split(|byte| !byte.is_ascii_uppercase());
    inner_digits == 0 && lower_runs.all(|run| run.len() != 1) && upper_runs.all(|run| run.len() <= 3)
}

pub(super) fn words(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    let words = text.split(|byte| !is_letter(*byte) && !byte.is_ascii_digit());
    words.filter(|word| !word.is_empty())
}

fn is_letter(byte: u8) -> bool {
    byte.is_ascii_alphabetic() || !byte.is_ascii()
}

pub(super) fn has_both_cases(text: &[u8]) -> bool {
    text.iter().any(u8::is_ascii_lowercase) && text.iter().any(u8::is_ascii_uppercase)
}

pub(super) fn contains(text: &[u8], part: &str) -> bool {
    position(text, part).is_some()
}

/// The text from the first `open` to the next `close`.
fn between<'a>(text: &'a [u8], open: &str, close: &str) -> Option<&'a [u8]> {
    let rest = &text[position(text, open)? + open.len()..];
    Some(&rest[..position(rest, close)?])
}

fn position(text: &[u8], part: &str) -> Option<usize> {
    text.windows(part.len()).position(|window| window == part.as_bytes())
}
