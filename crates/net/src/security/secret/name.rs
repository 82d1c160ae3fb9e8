//! Tells from a variable's name whether it has the file's secret.

use super::{strength, text};

/// The last words of the names of secrets.
const KINDS: [&str; 4] = ["key", "token", "secret", "password"];
/// The words that tell the secrets of a rotation apart, as numbers do.
const VERSIONS: [&str; 7] = ["old", "new", "next", "previous", "current", "primary", "secondary"];
/// The other words in the names under which Cairn's clients keep their secret.
const OWN: [&str; 9] = [
    "api",
    "auth",
    "x",
    "cairn",
    "llm",
    "openai",
    "anthropic",
    "vllm",
    "sglang",
];
/// The words of names whose values are public, withdrawn, or the secrets of other services on most GPU hosts.
const FOREIGN: [&str; 9] = [
    "public",
    "publishable",
    "revoked",
    "hf",
    "hugging",
    "huggingface",
    "aws",
    "github",
    "wandb",
];
/// Words that suggest another service's secret. They count only for a [`Rank`], because the rules of [`Fit`] are fixed.
const SERVICES: &str = "gh npm ngc pgpassword postgres mysql mongodb redis valkey";
/// The words with which a name says that its secret is withdrawn.
const WITHDRAWN: [&str; 4] = ["revoked", "disabled", "expired", "leaked"];
/// The last words of the names of public keys.
const PUBLIC_KEYS: [[&str; 2]; 2] = [["public", "key"], ["publishable", "key"]];
/// The last words of names whose random values are identifiers, or secrets that no client of Cairn has.
const OTHER_KINDS: [&str; 12] = [
    "id", "sha", "hash", "commit", "digest", "checksum", "salt", "dsn", "webhook", "pass", "passwd", "pwd",
];
/// The last words of the names of public values: digests, identifiers, versions, places and labels.
const PUBLIC: &str = "sha commit hash digest checksum md revision fingerprint id uuid guid org organization project account \
    build version release ref rev tag image branch model \
    host hostname domain url uri endpoint address instance node pod device devices namespace region zone bucket \
    name label title description comment note";
/// The last words of names that may say whose key a value is, as in `SUPPORT_TEAM`, or have that holder's name or UUID.
const HOLDERS: &str = "team group department owner tenant customer app application service env environment stage \
    cluster subscription";
/// The words for a secret of any kind.
const CREDENTIALS: [&str; 2] = ["credential", "credentials"];

/// How well the name of a secret fits a file, best first. The examples are for `api_key_file`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Fit {
    /// `OPENAI_API_KEY`.
    Own,
    /// `ANTHROPIC_AUTH_TOKEN`.
    OwnOfOtherKind,
    /// `ALICE_KEY`.
    SameKind,
    /// `DB_PASSWORD`.
    Other,
}

impl Fit {
    /// The fit for the file that `setting` names. `None` if the variable has no secret for Cairn.
    pub(super) fn of(name: &[u8], setting: &str) -> Option<Self> {
        let words = words(name);
        let (kind, rest) = words.split_last().filter(|(kind, _)| KINDS.contains(&kind.as_str()))?;
        if rest.iter().any(|word| FOREIGN.contains(&word.as_str())) {
            return None;
        }
        let is_of_setting = |word: &String| setting.split('_').any(|own| own == word);
        let is_own = |word: &String| OWN.contains(&word.as_str()) || is_of_setting(word);
        Some(match (rest.iter().all(is_own), is_of_setting(kind)) {
            (true, true) => Self::Own,
            (true, false) => Self::OwnOfOtherKind,
            (false, true) => Self::SameKind,
            (false, false) => Self::Other,
        })
    }
}

/// How likely a variable has the secret of a file in which no line clearly has it, best first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Rank {
    /// `LLM_CREDENTIAL`.
    Own,
    /// `ALICE`.
    Any,
    /// `REDIS_AUTH`, or Rails' `SECRET_KEY_BASE`.
    MaybeOfOtherService,
    /// `HF_TOKEN`, `DB_PASSWORD` or `CLIENT_ID`.
    OfOtherService,
}

impl Rank {
    /// The rank in the file that `setting` names. `None` if the name says that the value is withdrawn or public.
    pub(super) fn of(name: &[u8], setting: &str) -> Option<Self> {
        let words = words(name);
        let words = Vec::from_iter(words.iter().map(String::as_str));
        if words.iter().any(|word| WITHDRAWN.contains(word)) || PUBLIC_KEYS.iter().any(|end| words.ends_with(end)) {
            return None;
        }
        let is_of_other_service = Fit::of(name, setting) == Some(Fit::Other)
            || words.iter().any(|word| FOREIGN.contains(word))
            || words.last().is_some_and(|kind| OTHER_KINDS.contains(kind))
            || name.ends_with(b"Id");
        let is_own = |word: &str| {
            OWN.contains(&word) || CREDENTIALS.contains(&word) || setting.split('_').any(|own| own == word)
        };
        Some(if is_of_other_service {
            Self::OfOtherService
        } else if suggests_service(&words) {
            Self::MaybeOfOtherService
        } else if !words.is_empty() && words.iter().copied().all(is_own) {
            Self::Own
        } else {
            Self::Any
        })
    }
}

/// `GITLAB_CI` and `KNOWLEDGE_BASE` may be clients of Cairn, unlike `GITLAB_PAT` and `SECRET_KEY_BASE`.
fn suggests_service(words: &[&str]) -> bool {
    let is_listed = |word: &&str| text::is_listed(SERVICES, word.as_bytes());
    words.iter().any(is_listed)
        || matches!(
            words,
            [.., "key" | "secret", "base"] | ["gitlab" | "docker", .., "pat" | "auth" | "credential" | "credentials"]
        )
}

/// Whether a variable has a digest, a generated identifier or a label. Others know such a value, however hard it is to guess.
pub(super) fn has_public_value(name: &[u8], value: &[u8]) -> bool {
    let is_uuid = value.contains(&b'-') && value.iter().all(|byte| byte.is_ascii_hexdigit() || *byte == b'-');
    let is_holder = ends_with(name, HOLDERS) && (is_uuid || text::is_words(value));
    is_of_public_value(name) || is_holder || strength::is_composed_name(value)
}

/// Whether the name alone says that the value is public.
pub(super) fn is_of_public_value(name: &[u8]) -> bool {
    ends_with(name, PUBLIC)
}

/// Whether the name's last word is in the `list`.
fn ends_with(name: &[u8], list: &str) -> bool {
    // The last word of `gitCommit` begins at its capital.
    let hump = name
        .windows(2)
        .rposition(|pair| pair[0].is_ascii_lowercase() && pair[1].is_ascii_uppercase());
    let words = words(&name[hump.map_or(0, |at| at + 1)..]);
    words.last().is_some_and(|last| text::is_listed(list, last.as_bytes()))
}

/// Whether the text before `=` is a name, and not the start of a random secret.
pub(super) fn is_name(text: &[u8]) -> bool {
    let begins_well = text.first().is_some_and(|first| !first.is_ascii_digit());
    let is_variable = !text.iter().any(u8::is_ascii_lowercase) && (text.len() == 1 || text.contains(&b'_'));
    is_of_secret(text) || (begins_well && (is_variable || (text.len() > 1 && text::is_words(text))))
}

pub(super) fn is_of_secret(name: &[u8]) -> bool {
    words(name).last().is_some_and(|kind| KINDS.contains(&kind.as_str()))
}

pub(super) fn is_of_api_key(name: &[u8]) -> bool {
    words(name).ends_with(&["api".to_owned(), "key".to_owned()])
}

pub(super) fn is_separator(byte: u8) -> bool {
    matches!(byte, b'_' | b'-' | b'.')
}

/// The words in lower case, without versions.
fn words(name: &[u8]) -> Vec<String> {
    let name = String::from_utf8_lossy(name).to_ascii_lowercase();
    let name = name.replace("apikey", "_api_key");
    let words = name.split(|c| u8::try_from(c).is_ok_and(is_separator));
    let words = words.map(|word| word.trim_end_matches(|c: char| c.is_ascii_digit()));
    let words = words.filter(|word| !word.is_empty() && !VERSIONS.contains(word));
    words.map(str::to_owned).collect()
}
