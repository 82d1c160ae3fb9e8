//! Estimates whether somebody can guess a value. That never tells a label from a weak key: both can be guessed.

use std::collections::HashSet;

use super::{name, text};

/// Number of random characters that nobody guesses over the network. 12 hex digits have 48 bits.
const RANDOM_BYTES_MIN: usize = 12;
/// In a sequence such as `abcdef`, this many characters count as one random character.
const SEQUENCE_BYTES: usize = 4;
/// A value with fewer different characters, such as `abababab`, is a pattern.
const DIFFERENT_BYTES_MIN: usize = 5;
/// Longest part whose repetition is looked for, and the fewest repeated characters, which chance doesn't explain.
const PERIOD_BYTES_MAX: usize = 32;
const REPEATED_BYTES_MIN: usize = 8;
/// Shorter numbers are years, versions or ports.
const NUMBER_BYTES_MIN: usize = 8;
/// Shorter runs of letters, between two signs, are frequent in random values.
const NAME_WORD_BYTES_MIN: usize = 4;
/// A drawn pass phrase has this many words, of which one may be common. Four words of a list of 7,776 have 51 bits.
const PHRASE_WORDS_MIN: usize = 5;
/// Frequent words of instructions, error messages and the names of settings, in addition to those of placeholders.
const COMMON_WORDS: &str = "the and for not this that with from into before after please must should was has are can \
    could put set use add get ask own new real actual valid invalid long random string value change enter paste generate \
    goes key keys token secret password api auth access admin vault file path env default failed permission server client \
    connection request service customer support team prod production staging test model openai cairn";

/// Whether a value is so random that no word in it can make it a placeholder.
pub(super) fn is_unguessable(value: &[u8]) -> bool {
    Randomness::of(value).random_bytes >= RANDOM_BYTES_MIN || is_drawn_phrase(value)
}

/// Whether a value may be a secret, whatever its variable is called.
pub(super) fn may_be_secret(value: &[u8]) -> bool {
    !(is_weak(value) || value.iter().any(u8::is_ascii_whitespace)) || is_drawn_phrase(value)
}

/// Whether a secret deserves a warning. All words do, because a long label looks like a drawn pass phrase.
pub(super) fn is_weak(value: &[u8]) -> bool {
    let found = Randomness::of(value);
    found.random_bytes + found.sequence_bytes / SEQUENCE_BYTES < RANDOM_BYTES_MIN
}

/// Whether a value is put together as the name of a model, a host or an image is, or as a time. Its short parts, such as `A22B` and
/// `FP8`, may add up to a secret's randomness. A drawn pass phrase has no such parts.
pub(super) fn is_composed_name(value: &[u8]) -> bool {
    let is_random =
        |part: &&[u8]| !is_of_language(part) && (part.len() >= RANDOM_BYTES_MIN || text::has_both_cases(part));
    let random_bytes: usize = text::words(value).filter(is_random).map(<[u8]>::len).sum();
    let is_word = |part: &[u8]| part.len() >= NAME_WORD_BYTES_MIN && is_of_language(part);
    let has_signs_of_password = value
        .iter()
        .any(|byte| text::is_rare_sign(*byte) && !b"@+,".contains(byte));
    let is_time = value.contains(&b':')
        && value
            .iter()
            .all(|byte| byte.is_ascii_digit() || b"-:.+TZ".contains(byte));
    let is_name = text::words(value).any(is_word) && random_bytes < RANDOM_BYTES_MIN && !has_signs_of_password;
    let is_tuned_model = value.starts_with(b"ft:");
    is_time || is_tuned_model || text::contains(value, "sha256:") || (is_name && !is_drawn_phrase(value))
}

/// The characters of a value that belong to no word of a language.
#[derive(Default)]
struct Randomness {
    random_bytes: usize,
    /// The characters that continue a sequence or a repetition.
    sequence_bytes: usize,
}

impl Randomness {
    fn of(value: &[u8]) -> Self {
        let value = without_repetition(value);
        let mut found = Self::default();
        let different = HashSet::<u8>::from_iter(value.iter().copied());
        if text::is_short_or_words(value) || different.len() < DIFFERENT_BYTES_MIN {
            return found;
        }
        for word in text::words(value) {
            let digits = word.iter().rev().take_while(|byte| byte.is_ascii_digit()).count();
            let (start, number) = word.split_at(word.len() - digits);
            if !start.is_empty() && !is_of_language(start) {
                found.count(word);
            } else if number.len() >= NUMBER_BYTES_MIN {
                found.count(number);
            }
        }
        found.random_bytes += different.iter().filter(|byte| text::is_rare_sign(**byte)).count();
        found
    }

    fn count(&mut self, part: &[u8]) {
        let continues = |three: &&[u8]| {
            let steps = [three[1].wrapping_sub(three[0]), three[2].wrapping_sub(three[1])];
            matches!(steps, [0, 0] | [1, 1] | [u8::MAX, u8::MAX])
        };
        let in_sequence = part.windows(3).filter(continues).count();
        self.sequence_bytes += in_sequence;
        self.random_bytes += part.len() - in_sequence;
    }
}

/// Cuts off an end that only repeats a part, as in `test1234test1234`. Whoever guesses the part has the whole.
fn without_repetition(value: &[u8]) -> &[u8] {
    let repeated = |period: usize| {
        let pairs = value.iter().rev().zip(value.iter().rev().skip(period));
        let bytes = pairs.take_while(|(later, earlier)| later == earlier).count();
        (bytes >= period.max(REPEATED_BYTES_MIN)).then_some(bytes)
    };
    let longest = (1..=PERIOD_BYTES_MAX).filter_map(repeated).max();
    &value[..value.len() - longest.unwrap_or(0)]
}

/// Accepts a word, and words without spaces between them. A third of English letters are vowels, but a fifth of random ones.
fn is_of_language(word: &[u8]) -> bool {
    let vowels = word.iter().filter(|byte| b"aeiouAEIOU".contains(byte)).count();
    let is_one_case = word.iter().all(u8::is_ascii_lowercase) || word.iter().all(u8::is_ascii_uppercase);
    let is_letters = word.len() > 2 && !word.iter().any(u8::is_ascii_digit);
    is_letters && (text::is_word(word) || (is_one_case && vowels * 3 >= word.len()))
}

/// Whether a value looks like words that a tool has drawn from a list, unlike a sentence or the name of a variable.
fn is_drawn_phrase(value: &[u8]) -> bool {
    let lower = value.to_ascii_lowercase();
    let words = Vec::from_iter(text::words(&lower));
    let is_rare = |word: &&[u8]| {
        let is_common = text::is_hint(word) || text::is_listed(COMMON_WORDS, word);
        word.len() > 2 && word.iter().all(u8::is_ascii_lowercase) && !is_common
    };
    let rare = HashSet::<&[u8]>::from_iter(words.iter().copied().filter(is_rare));
    let is_of_phrase = |byte: &u8| byte.is_ascii_alphanumeric() || *byte == b' ' || name::is_separator(*byte);
    words.len() >= PHRASE_WORDS_MIN
        && rare.len() * 4 >= words.len() * 3
        && value.iter().all(is_of_phrase)
        && !name::is_of_secret(value)
}
