//! A validating JSON cursor that skips over values without building them, and names the byte of an error.
//!
//! The cursor accepts what Python's `json` accepts, which is the parser of vLLM. The router later reads single members
//! with `serde_json`, which is stricter. So where needed, the cursor makes a strict copy, in which a stand-in of the
//! same length replaces each value that `serde_json` would reject. All positions hold for both texts, and engines never
//! get the copy as a client's request.
//!
//! | value | stand-in |
//! |---|---|
//! | `NaN`, `Infinity`, `-Infinity` | `0.5`, which is neither a whole number nor a flag either |
//! | a number beyond the range of floats | `1e308` |
//! | half of a surrogate pair | U+FFFD |
//! | a list or an object below [`STRICT_DEPTH_MAX`] levels | `0` |

mod strings;

use std::borrow::Cow;
use std::ops::Range;

pub(super) use strings::inner_values_max;
use strings::usual_run;

/// Deepest accepted nesting. Python 3.11 reads 1,000 levels, 3.13 reads 10,000, and 3.14 about 52,000 with a stack of 8 MiB.
const DEPTH_MAX: usize = 65_536;
/// Deepest nesting of the strict copy. The limit comes from `serde_json`, and bounds all recursion over parsed values.
const STRICT_DEPTH_MAX: usize = 127;
/// Maximum number of top-level members of a body. A waiting request keeps their positions, which no limit counts. OpenAI's and
/// vLLM's schemas together have fewer than 120.
pub(super) const MEMBERS_MAX: usize = 4_096;
/// Maximum number of values in a body, without the numbers of [long lists](is_long_number_list). A value in a tree takes up to
/// 500 bytes, so this many take 128 MiB. Each value of a chat is several tokens, so a chat of a million tokens has fewer.
pub(super) const VALUES_MAX: usize = 262_144;
/// A message or a tool counts as at least this many values, because converters add some.
const ITEM_VALUES_MIN: usize = 3;
/// A list of numbers up to this length in bytes counts like any other value.
const SHORT_LIST_BYTES: usize = 64 * 1024;
/// A number with fewer bytes than this and no exponent is in the range of floats.
const LONG_NUMBER_BYTES: usize = 300;

/// Why a text isn't a valid JSON object. Offsets are in bytes.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum JsonError {
    /// A byte that JSON doesn't allow at this position.
    #[error("malformed JSON at byte {at}: expected {expected}")]
    Malformed {
        /// Offset of the byte.
        at: usize,
        /// The syntax that JSON allows at this position.
        expected: &'static str,
    },
    /// The text ends inside a value.
    #[error("malformed JSON: the body ends at byte {at} inside a value")]
    Truncated {
        /// Length of the text.
        at: usize,
    },
    /// Bytes that are no text in the body's encoding.
    #[error("invalid UTF-{bits} at byte {at}: send the body as UTF-8")]
    Encoding {
        /// Offset of the first invalid byte.
        at: usize,
        /// Size of the encoding's unit: 8, 16 or 32.
        bits: usize,
    },
    /// Nested too deeply.
    #[error("JSON nested deeper than {DEPTH_MAX} levels at byte {at}")]
    TooDeep {
        /// Offset of the opening bracket.
        at: usize,
    },
    /// More than [`MEMBERS_MAX`] members.
    #[error("more than {MEMBERS_MAX} top-level members at byte {at}")]
    TooManyMembers {
        /// Offset of the first member above the limit.
        at: usize,
    },
    /// More than [`VALUES_MAX`] values.
    #[error(
        "the body has more than {VALUES_MAX} JSON values by byte {at}, token ids aside; send fewer, or split the request"
    )]
    TooManyValues {
        /// Offset at which the cursor has counted too many.
        at: usize,
    },
}

/// Whether a top-level member is a long list of token ids or embeddings, or a list of such lists. Its numbers don't count for
/// [`VALUES_MAX`], so nothing may build a tree of it.
pub(super) fn is_long_number_list(value: &[u8]) -> bool {
    value.len() > SHORT_LIST_BYTES && value.starts_with(b"[") && memchr::memchr2(b'"', b'{', value).is_none()
}

/// The numbers of values that a cursor has skipped.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Counts {
    /// The values that count for [`VALUES_MAX`].
    pub values: usize,
    /// The numbers since the last top-level member. They count once that member is known to be no list of token ids.
    numbers: usize,
    /// At least the number of values in the arguments of tool calls. These are JSON in strings, which engines parse.
    pub in_arguments: usize,
}

/// The position of a string in a validated text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct JsonString {
    /// Bytes between the quotes.
    pub inside: Range<usize>,
    /// Whether the string contains escapes.
    pub escaped: bool,
}

impl JsonString {
    /// Whether the string is `word`, written without escapes.
    pub fn is(&self, text: &[u8], word: &[u8]) -> bool {
        text[self.inside.clone()] == *word
    }

    /// The string's value in a strict text. Borrowed if there are no escapes.
    pub fn decode<'t>(&self, text: &'t [u8]) -> Result<Cow<'t, str>, JsonError> {
        if self.escaped {
            // Can't fail, because the string was validated. An empty key would match no name.
            let whole = &text[self.inside.start - 1..self.inside.end + 1];
            return Ok(Cow::Owned(serde_json::from_slice::<String>(whole).unwrap_or_default()));
        }
        std::str::from_utf8(&text[self.inside.clone()])
            .map(Cow::Borrowed)
            .map_err(|e| JsonError::Encoding {
                at: e.valid_up_to(),
                bits: 8,
            })
    }
}

/// The open lists and objects of a value.
#[derive(Default)]
struct Stack {
    /// The expected closing brackets.
    closers: Vec<u8>,
    /// Start of the outermost list or object that is too deep for the strict copy.
    too_deep: usize,
    /// The number of lists around the value, within its top-level member.
    outer: usize,
}

impl Stack {
    /// The nesting depth of the innermost open value. The body's own object has depth 1.
    fn depth(&self) -> usize {
        self.closers.len() + self.outer + 1
    }
}

/// A position in a text that is being validated. All methods advance past the accepted text.
pub(super) struct Cursor<'a> {
    pub text: &'a [u8],
    pub at: usize,
    /// The text with stand-ins; `None` as long as none is needed.
    pub strict: Option<Vec<u8>>,
    pub counts: Counts,
    /// Whether the last key may be `arguments`.
    in_arguments: bool,
}

impl<'a> Cursor<'a> {
    /// A cursor at the start of a text. Checks that the text is UTF-8, in which Python also allows surrogates.
    pub fn new(text: &'a [u8]) -> Result<Self, JsonError> {
        let mut cursor = Self::in_valid(text);
        // Most bodies are ASCII, which is cheaper to check.
        let mut at = if text.is_ascii() { text.len() } else { 0 };
        while let Err(error) = std::str::from_utf8(&text[at..]) {
            at += error.valid_up_to();
            if !matches!(text[at..], [0xed, 0xa0..=0xbf, 0x80..=0xbf, ..]) {
                return Err(JsonError::Encoding { at, bits: 8 });
            }
            cursor.stand_in(at..at + 3, "\u{fffd}");
            at += 3;
        }
        Ok(cursor)
    }

    /// A cursor at the start of a text whose encoding was checked before.
    pub fn in_valid(text: &'a [u8]) -> Self {
        Self {
            text,
            at: 0,
            strict: None,
            counts: Counts::default(),
            in_arguments: false,
        }
    }

    /// Counts values, and fails above [`VALUES_MAX`].
    pub fn count(&mut self, values: usize) -> Result<(), JsonError> {
        self.counts.values += values;
        if self.counts.values > VALUES_MAX {
            return Err(JsonError::TooManyValues { at: self.at });
        }
        Ok(())
    }

    /// Counts the numbers of the top-level member that was just skipped, and whose value begins at `start`.
    pub fn count_numbers(&mut self, start: usize) -> Result<(), JsonError> {
        let numbers = std::mem::take(&mut self.counts.numbers);
        if numbers == 0 || is_long_number_list(&self.text[start..self.at]) {
            return Ok(());
        }
        self.count(numbers)
    }

    /// The value of a string that was skipped.
    pub fn decode(&self, string: &JsonString) -> Result<Cow<'a, str>, JsonError> {
        match &self.strict {
            Some(strict) => Ok(Cow::Owned(string.decode(strict)?.into_owned())),
            None => string.decode(self.text),
        }
    }

    /// Replaces some bytes in the strict copy, and pads the range with spaces.
    #[cold]
    fn stand_in(&mut self, bytes: Range<usize>, with: &str) {
        let strict = self.strict.get_or_insert_with(|| self.text.to_vec());
        let (start, rest) = strict[bytes].split_at_mut(with.len());
        start.copy_from_slice(with.as_bytes());
        rest.fill(b' ');
    }

    pub fn peek(&self) -> Option<u8> {
        self.text.get(self.at).copied()
    }

    pub fn next_byte(&mut self) -> Result<u8, JsonError> {
        let byte = self.peek().ok_or(JsonError::Truncated { at: self.text.len() })?;
        self.at += 1;
        Ok(byte)
    }

    pub fn expect_byte(&mut self, byte: u8, expected: &'static str) -> Result<(), JsonError> {
        if self.next_byte()? == byte {
            Ok(())
        } else {
            Err(JsonError::Malformed {
                at: self.at - 1,
                expected,
            })
        }
    }

    pub fn skip_space(&mut self) {
        while let Some(b' ' | b'\t' | b'\n' | b'\r') = self.peek() {
            self.at += 1;
        }
    }

    /// Skips one value of any type. Uses no recursion, so that nesting can't exhaust the call stack.
    pub fn value(&mut self) -> Result<(), JsonError> {
        self.value_within(&mut Stack::default())
    }

    /// Skips a top-level member's list, and returns where each item ends. `take` may skip an item itself, and says whether it has.
    pub fn items(
        &mut self,
        mut take: impl FnMut(&mut Self) -> Result<bool, JsonError>,
    ) -> Result<Vec<usize>, JsonError> {
        self.expect_byte(b'[', "a list `[`")?;
        self.count(1)?;
        if self.take_close(b']') {
            return Ok(Vec::new());
        }

        let mut ends = Vec::with_capacity(8);
        let mut stack = Stack {
            outer: 1,
            ..Stack::default()
        };
        loop {
            let least = self.counts.values + ITEM_VALUES_MIN;
            if !take(self)? {
                self.value_within(&mut stack)?;
            }
            ends.push(self.at);
            let numbers = std::mem::take(&mut self.counts.numbers);
            self.count(numbers.max(least.saturating_sub(self.counts.values)))?;
            if self.take_close(b']') {
                return Ok(ends);
            }
            self.expect_byte(b',', "`,` or `]`")?;
        }
    }

    fn value_within(&mut self, stack: &mut Stack) -> Result<(), JsonError> {
        loop {
            self.skip_space();
            let first = self.peek().ok_or(JsonError::Truncated { at: self.text.len() })?;
            if matches!(first, b'-' | b'0'..=b'9') {
                self.counts.numbers += 1;
            } else {
                self.count(1)?;
            }
            match first {
                b'{' => {
                    self.open(stack, b'}')?;
                    if !self.take_close(b'}') {
                        self.key()?;
                        continue;
                    }
                    self.close(stack);
                }
                b'[' => {
                    self.open(stack, b']')?;
                    if !self.take_close(b']') {
                        continue;
                    }
                    self.close(stack);
                }
                b'"' => {
                    let string = self.string()?;
                    if self.in_arguments {
                        self.counts.in_arguments += inner_values_max(&self.text[string.inside]);
                    }
                }
                b't' => self.literal(b"true")?,
                b'f' => self.literal(b"false")?,
                b'n' => self.literal(b"null")?,
                b'N' => self.not_finite(b"NaN")?,
                b'I' => self.not_finite(b"Infinity")?,
                b'-' if self.text.get(self.at + 1) == Some(&b'I') => self.not_finite(b"-Infinity")?,
                b'-' | b'0'..=b'9' => self.number()?,
                _ => {
                    return Err(JsonError::Malformed {
                        at: self.at,
                        expected: "a value",
                    });
                }
            }
            if self.after_value(stack)? {
                return Ok(());
            }
        }
    }

    /// Skips closing brackets and a comma after a value. Returns `true` once the outermost value is complete.
    fn after_value(&mut self, stack: &mut Stack) -> Result<bool, JsonError> {
        loop {
            let Some(&close) = stack.closers.last() else {
                return Ok(true);
            };
            self.skip_space();
            let got = self.next_byte()?;
            if got == b',' {
                if close == b'}' {
                    self.key()?;
                }
                return Ok(false);
            }
            if got != close {
                let expected = if close == b'}' { "`,` or `}`" } else { "`,` or `]`" };
                return Err(JsonError::Malformed {
                    at: self.at - 1,
                    expected,
                });
            }
            self.close(stack);
        }
    }

    fn open(&mut self, stack: &mut Stack, close: u8) -> Result<(), JsonError> {
        match stack.depth() {
            DEPTH_MAX => return Err(JsonError::TooDeep { at: self.at }),
            STRICT_DEPTH_MAX => stack.too_deep = self.at,
            _ => {}
        }
        self.at += 1;
        stack.closers.push(close);
        Ok(())
    }

    /// Leaves the list or object whose closing bracket was just skipped.
    fn close(&mut self, stack: &mut Stack) {
        stack.closers.pop();
        if stack.depth() == STRICT_DEPTH_MAX {
            self.stand_in(stack.too_deep..self.at, "0");
        }
    }

    fn take_close(&mut self, close: u8) -> bool {
        self.skip_space();
        let closes = self.peek() == Some(close);
        if closes {
            self.at += 1;
        }
        closes
    }

    fn key(&mut self) -> Result<(), JsonError> {
        self.skip_space();
        let key = self.string()?;
        self.in_arguments = key.escaped || key.is(self.text, b"arguments");
        self.skip_space();
        self.expect_byte(b':', "`:` after a key")
    }

    fn literal(&mut self, word: &'static [u8]) -> Result<(), JsonError> {
        let rest = &self.text[self.at..];
        if rest.starts_with(word) {
            self.at += word.len();
            return Ok(());
        }
        if word.starts_with(rest) {
            return Err(JsonError::Truncated { at: self.text.len() });
        }
        Err(JsonError::Malformed {
            at: self.at,
            expected: "true, false, null, a number, a string, `[` or `{`",
        })
    }

    fn not_finite(&mut self, word: &'static [u8]) -> Result<(), JsonError> {
        self.literal(word)?;
        self.stand_in(self.at - word.len()..self.at, "0.5");
        Ok(())
    }

    fn digits(&mut self) -> Result<(), JsonError> {
        let start = self.at;
        while let Some(b'0'..=b'9') = self.peek() {
            self.at += 1;
        }
        match (self.at > start, self.at < self.text.len()) {
            (true, _) => Ok(()),
            (false, true) => Err(JsonError::Malformed {
                at: self.at,
                expected: "a digit",
            }),
            (false, false) => Err(JsonError::Truncated { at: self.text.len() }),
        }
    }

    fn number(&mut self) -> Result<(), JsonError> {
        if self.peek() == Some(b'-') {
            self.at += 1;
        }
        let start = self.at;
        if self.peek() == Some(b'0') {
            self.at += 1;
        } else {
            self.digits()?;
        }
        if self.peek() == Some(b'.') {
            self.at += 1;
            self.digits()?;
        }
        let has_exponent = matches!(self.peek(), Some(b'e' | b'E'));
        if has_exponent {
            self.at += 1;
            if let Some(b'+' | b'-') = self.peek() {
                self.at += 1;
            }
            self.digits()?;
        }
        if has_exponent || self.at - start >= LONG_NUMBER_BYTES {
            let number = String::from_utf8_lossy(&self.text[start..self.at]).parse::<f64>();
            // No shorter text is that large.
            if number.is_ok_and(|number| number > 1e308) {
                self.stand_in(start..self.at, "1e308");
            }
        }
        Ok(())
    }

    /// Skips a string.
    pub fn string(&mut self) -> Result<JsonString, JsonError> {
        self.expect_byte(b'"', "a string `\"`")?;
        let start = self.at;
        let mut escaped = false;
        loop {
            // In a text of another script, one `\u` follows the other.
            if !self.text[self.at..].starts_with(b"\\u") {
                let run = usual_run(&self.text[self.at..]);
                self.at += run.bytes;
                escaped |= run.has_escapes;
            }
            match self.next_byte()? {
                b'"' => {
                    let inside = start..self.at - 1;
                    return Ok(JsonString { inside, escaped });
                }
                b'\\' => {
                    escaped = true;
                    self.escape()?;
                }
                _ => {
                    return Err(JsonError::Malformed {
                        at: self.at - 1,
                        expected: "no raw control character inside a string",
                    });
                }
            }
        }
    }

    fn escape(&mut self) -> Result<(), JsonError> {
        let at = self.at - 1;
        match self.next_byte()? {
            b'"' | b'\\' | b'/' | b'b' | b'f' | b'n' | b'r' | b't' => Ok(()),
            b'u' => {
                let is_whole = match self.hex4()? {
                    0xD800..=0xDBFF => self.take_low_surrogate(),
                    0xDC00..=0xDFFF => false,
                    _ => true,
                };
                if !is_whole {
                    self.stand_in(at..self.at, "\\ufffd");
                }
                Ok(())
            }
            _ => Err(JsonError::Malformed {
                at,
                expected: "one of \\\" \\\\ \\/ \\b \\f \\n \\r \\t \\u",
            }),
        }
    }

    /// Skips the second half of a surrogate pair, if that follows.
    fn take_low_surrogate(&mut self) -> bool {
        let start = self.at;
        if self.text[start..].starts_with(b"\\u") {
            self.at += 2;
            if matches!(self.hex4(), Ok(0xDC00..=0xDFFF)) {
                return true;
            }
        }
        self.at = start;
        false
    }

    fn hex4(&mut self) -> Result<u32, JsonError> {
        let mut value = 0;
        for _ in 0..4 {
            let at = self.at;
            let digit = char::from(self.next_byte()?).to_digit(16).ok_or(JsonError::Malformed {
                at,
                expected: "four hexadecimal digits after \\u",
            })?;
            value = value * 16 + digit;
        }
        Ok(value)
    }
}
