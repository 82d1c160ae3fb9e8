//! The one reader of files with keys, tokens and passwords.
//!
//! A file has one secret a line. The line may have quotes, a name as in an environment file, and a comment.

use std::fmt;

use super::equals_secret;

/// Opening and closing quotes, including those of word processors.
const QUOTES: [(&str, &str); 4] = [("\"", "\""), ("'", "'"), ("“", "”"), ("‘", "’")];
/// The beginnings of a line that is a comment. Base64 may begin with `//`, but has no space.
const COMMENTS: [&str; 3] = ["#", "// ", "; "];
/// The last words of the names that secrets have in environment files.
const NAME_ENDINGS: [&str; 5] = ["key", "apikey", "token", "secret", "password"];
/// From this length on, a text is probably a random secret, and no word.
const LONG_VALUE_BYTES: usize = 16;

/// A line with a secret. `Debug` hides the line.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret {
    line: Box<[u8]>,
    value: Box<[u8]>,
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

impl Secret {
    /// The secrets in a file's content, in order. A comment or an empty value is never a secret.
    #[must_use]
    pub fn all_in(content: &[u8]) -> Vec<Self> {
        let secret = |line: &[u8]| {
            Some(Self {
                value: Self::value_in(line)?.into(),
                line: line.into(),
            })
        };
        lines(content).filter_map(secret).collect()
    }

    /// The secret to send to another program, such as an engine or a store: the first one.
    ///
    /// That program's owner has chosen the secret, and the file admits nobody. So a file that is one word with a
    /// leading `#` is a secret too.
    #[must_use]
    pub fn to_send(content: &[u8]) -> Option<&[u8]> {
        let whole = trim(content);
        if whole.len() > 1 && whole.starts_with(b"#") && !whole.iter().any(u8::is_ascii_whitespace) {
            return Some(whole);
        }
        lines(content).find_map(Self::value_in)
    }

    /// The secret in a line of a file, or in what a client has sent.
    #[must_use]
    pub fn value_in(line: &[u8]) -> Option<&[u8]> {
        if COMMENTS.iter().any(|start| line.starts_with(start.as_bytes())) {
            return None;
        }
        let rest = without_name(line.strip_prefix(b"Bearer ").unwrap_or(line));
        let value = in_quotes(rest).unwrap_or_else(|| without_comment(rest));
        Some(trim(value)).filter(|value| !value.is_empty())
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

    /// Whether the line looks like a label, a key with a remark, or another language's comment. Quotes show that the
    /// line is meant as it stands. `others` are the file's secrets.
    #[must_use]
    pub fn looks_unintended(&self, others: &[Self]) -> bool {
        let is_short = |secret: &Self| secret.value.len() < LONG_VALUE_BYTES;
        let is_label = is_short(self) && !others.iter().all(is_short);
        let has_remark = self.value.iter().any(|byte| *byte <= b' ' || *byte == b'#');
        self.line == self.value && (is_label || has_remark || self.value.starts_with(b";"))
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

fn lines(content: &[u8]) -> impl Iterator<Item = &[u8]> {
    content.split(|byte| matches!(byte, b'\n' | b'\r')).map(trim)
}

/// Also removes the no-break space of a copy from a web page.
fn trim(text: &[u8]) -> &[u8] {
    std::str::from_utf8(text).map_or(text.trim_ascii(), |text| text.trim().as_bytes())
}

/// The rest of a line that begins like `API_KEY=`, `export API_KEY=`, `api_key = ` or `api_key: `.
fn without_name(line: &[u8]) -> &[u8] {
    let assignment = line.strip_prefix(b"export ").unwrap_or(line).trim_ascii_start();
    let is_of_name = |byte: &&u8| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-');
    let (name, rest) = assignment.split_at(assignment.iter().take_while(is_of_name).count());
    let value = match rest.trim_ascii_start() {
        // The padding of Base64.
        [b'=', b'=', ..] => return line,
        [b'=', value @ ..] | [b':', b' ', value @ ..] => value,
        b":" => b"",
        _ => return line,
    };
    let ending = name.rsplit(|byte| matches!(byte, b'_' | b'-')).next().unwrap_or(name);
    let names_secret = NAME_ENDINGS
        .iter()
        .any(|word| ending.eq_ignore_ascii_case(word.as_bytes()));
    let is_variable = name.first().is_some_and(u8::is_ascii_uppercase) && !name.iter().any(u8::is_ascii_lowercase);
    if names_secret || (is_variable && without_comment(value).len() >= LONG_VALUE_BYTES) {
        return value;
    }
    line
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

#[cfg(test)]
mod tests {
    use base64::Engine;
    use base64::engine::general_purpose::{STANDARD, URL_SAFE};

    use super::*;

    const KEY: &str = "0123456789abcdef";
    /// The ways to write a key, which is `{}`.
    const FORMS: [&str; 14] = [
        "{}",
        "  {}\t",
        "\u{b}{}\u{a0}",
        "{} # alice",
        "{}\t#alice's",
        "\"{}\"",
        "'{}' # alice",
        "“{}”",
        "API_KEY={}",
        "ALICE={}",
        "export OPENAI_API_KEY=\"{}\"  # alice",
        "api_key = '{}'",
        "x-api-key: {}",
        "Bearer {}",
    ];
    const WITHOUT_KEY: [&str; 9] = [
        "",
        "# support",
        "  #0123456789abcdef",
        "// support",
        "; support",
        "\"\"",
        "API_KEY=",
        "API_KEY= # revoked",
        "token:",
    ];

    fn values(content: &str) -> Vec<String> {
        let secrets = Secret::all_in(content.as_bytes());
        let text = |secret: &Secret| String::from_utf8_lossy(secret.value()).into_owned();
        secrets.iter().map(text).collect()
    }

    /// SplitMix64.
    fn random(state: &mut u64) -> usize {
        *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (*state ^ (*state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        ((mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb) >> 33) as usize
    }

    #[test]
    fn random_files_have_exactly_their_keys() {
        let state = &mut 1;
        for _ in 0..3_000 {
            let (mut content, mut keys) = (String::new(), Vec::new());
            for _ in 0..random(state) % 5 {
                let bytes = Vec::from_iter((0..16 + random(state) % 20).map(|_| random(state) as u8));
                let key = [&STANDARD, &URL_SAFE][random(state) % 2].encode(bytes);
                let line = FORMS[random(state) % FORMS.len()].replace("{}", &key);
                match random(state) % 4 {
                    0 => content += WITHOUT_KEY[random(state) % WITHOUT_KEY.len()],
                    1 => content += &format!("#{line}"),
                    _ => {
                        content += &line;
                        keys.push(key);
                    }
                }
                content += ["\n", "\r\n", "\r"][random(state) % 3];
            }
            assert_eq!(values(&content), keys, "{content}");
        }
    }

    #[test]
    fn damaged_files_have_no_empty_secret() {
        let state = &mut 2;
        for _ in 0..5_000 {
            let mut content = FORMS[random(state) % FORMS.len()].replace("{}", "k").into_bytes();
            let at = random(state) % content.len();
            content[at] = b"#=: \"'\n\xff\xe2"[random(state) % 9];
            content.truncate(1 + random(state) % (content.len() + 3));
            for secret in Secret::all_in(&content) {
                assert!(secret.matches(secret.line()) && !secret.matches(b""));
            }
        }
    }

    #[test]
    fn client_may_send_the_key_or_its_own_line() {
        let secret = &Secret::all_in(format!("API_KEY={KEY}").as_bytes())[0];
        for form in FORMS {
            assert!(secret.matches(form.replace("{}", KEY).as_bytes()), "{form}");
            assert!(!secret.matches(form.replace("{}", &KEY[1..]).as_bytes()), "{form}");
        }
        for other in WITHOUT_KEY {
            assert!(!secret.matches(other.as_bytes()), "{other}");
        }
    }

    #[test]
    fn signs_inside_a_key_belong_to_the_key() {
        for key in [
            "a#b", "ABC=", "ABC==", "a=b", "AB=c", "key:1", "//abc", "a\"b\"", "\"a\"b", "a b",
        ] {
            assert_eq!(values(key), [key]);
        }
        assert_eq!(values("'#a #b'"), ["#a #b"]);
    }

    #[test]
    fn labels_and_remarks_look_unintended_unless_quoted() {
        for (text, expected) in [
            ("Research\n{}", true),
            ("{} alice", true),
            ("{}#alice", true),
            (";{}", true),
            ("'short'\n'{}#'", false),
            ("{}\n{} # alice", false),
            ("short", false),
        ] {
            let all = Secret::all_in(text.replace("{}", KEY).as_bytes());
            assert_eq!(
                all.iter().any(|secret| secret.looks_unintended(&all)),
                expected,
                "{text}"
            );
        }
    }

    #[test]
    fn only_word_with_a_hash_is_sent_but_admits_nobody() {
        assert_eq!(Secret::to_send(b"#pass\n"), Some(&b"#pass"[..]));
        assert!(Secret::all_in(b"#pass\n").is_empty());
        assert_eq!(Secret::to_send(b"#old\nKEY=new\nnext"), Some(&b"new"[..]));
        assert_eq!(Secret::to_send(b"# none yet"), None);
    }
}
