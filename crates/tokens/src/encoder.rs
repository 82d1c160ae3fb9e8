//! The encoders of one tokenizer: the reference implementation (the `tokenizers` crate), and a fast one (`fastokens`)
//! that is used if both give the same ids.

mod fast;
mod private;

use crate::Token;
use crate::error::EncodeError;
use crate::files::Files;
use crate::segments::{Segment, Splitter};
use fast::Fast;
pub(crate) use fast::Words;
use serde_json::Value;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use tokenizers::{AddedToken, Tokenizer};

/// Which encoder is in use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Pipeline {
    /// The fast encoder, which was checked against the reference encoder at load time.
    Fast,
    /// The reference encoder.
    Reference {
        /// Why the fast encoder isn't used.
        reason: String,
    },
}

/// The encoders, and the special tokens added to a prompt.
pub(crate) struct Encoder {
    reference: Tokenizer,
    fast: Option<Fast>,
    fast_failed: AtomicBool,
    reference_reason: String,
    /// Ids of the added tokens, sorted.
    pub added: Vec<Token>,
    /// Ids of the special tokens before a prompt.
    pub before: Vec<Token>,
    /// Ids of the special tokens after a prompt.
    pub after: Vec<Token>,
    /// Length of the longest vocabulary entry, in characters.
    pub entry_chars_max: usize,
}

/// Repeats of the check texts that are encoded while loading, so that the encoders build all tables before the first
/// request.
const WARM_UP_REPEATS: usize = 400;

/// The reference encoder of a tokenizer file, including the special tokens from the configuration.
pub(crate) struct Configured {
    reference: Tokenizer,
    /// Whether the configuration has changed the file's added tokens.
    changed: bool,
    /// Sorted by id.
    pub added: Vec<(Token, AddedToken)>,
}

impl Configured {
    pub fn new(files: &Files) -> Result<Self, String> {
        let mut reference = Tokenizer::from_bytes(&files.tokenizer).map_err(|e| e.to_string())?;
        reference.with_truncation(None).map_err(|e| e.to_string())?;
        reference.with_padding(None);
        // The model's cache of words would serve all tenants.
        let mut model = reference.get_model().clone();
        model.resize_cache(0);
        reference.with_model(model);
        let changed = add_configured(&mut reference, files)?;
        let mut added = Vec::from_iter(reference.get_added_tokens_decoder());
        added.sort_by_key(|(id, _)| *id);
        Ok(Self {
            reference,
            changed,
            added,
        })
    }
}

impl Encoder {
    /// Creates the encoders of a tokenizer file.
    pub fn new(configured: Configured, files: &Files, fast: bool) -> Result<(Self, Splitter), String> {
        let Configured {
            reference,
            changed,
            added,
        } = configured;
        let mut file: Value = if changed {
            serde_json::from_str(&reference.to_string(false).map_err(|e| e.to_string())?)
        } else {
            serde_json::from_slice(&files.tokenizer)
        }
        .map_err(|e| e.to_string())?;
        let splitter = Splitter::new(&file, &added);
        let (before, after) = special_tokens_around(&reference)?;
        let entry_chars_max = reference
            .get_vocab(true)
            .keys()
            .map(|k| k.chars().count())
            .max()
            .unwrap_or(1)
            .max(1);
        let mut encoder = Self {
            reference,
            fast: None,
            fast_failed: AtomicBool::new(false),
            reference_reason: "turned off".to_owned(),
            added: added.iter().map(|(id, _)| *id).collect(),
            before,
            after,
            entry_chars_max,
        };
        if fast {
            if let Some(object) = file.as_object_mut() {
                object.insert("truncation".to_owned(), Value::Null);
                object.insert("padding".to_owned(), Value::Null);
            }
            match encoder.build_fast(file, &added, &splitter) {
                Ok(fast) => encoder.fast = Some(fast),
                Err(reason) => encoder.reference_reason = reason,
            }
        }
        let warm_up = CORPUS.join("\n").repeat(WARM_UP_REPEATS / CORPUS.len() + 1);
        encoder
            .encode_segment(&warm_up, Words::Shared)
            .map_err(|e| e.to_string())?;
        Ok((encoder, splitter))
    }

    /// Creates the fast encoder, and compares it with the reference encoder on fixed texts.
    fn build_fast(&self, file: Value, added: &[(Token, AddedToken)], splitter: &Splitter) -> Result<Fast, String> {
        // The reference encoder numbers added tokens consecutively, whatever ids the file gives; the fast encoder uses
        // the ids of the file.
        let listed = file["added_tokens"].as_array().into_iter().flatten();
        let moved = |token: &Value| {
            let id = token["content"]
                .as_str()
                .and_then(|content| self.reference.token_to_id(content));
            id.map(u64::from) != token["id"].as_u64()
        };
        if listed.into_iter().any(moved) {
            return Err("the ids of added tokens have gaps".to_owned());
        }
        let fast = Fast::new(file, splitter)?;
        let mut texts: Vec<String> = CORPUS.iter().map(|t| (*t).to_owned()).collect();
        texts.push(CORPUS.join(" "));
        for (_, token) in added.iter().take(64) {
            texts.push(format!("a {0}b {0} {0}\n{0}", token.content));
        }
        for text in texts {
            let reference = self.encode_reference(&text).map_err(|e| e.to_string())?;
            for words in [Words::Shared, Words::Private] {
                let mut ids = Vec::new();
                let encoded = splitter.for_each_segment(&text, |segment| {
                    match segment {
                        Segment::Token(id) => ids.push(id),
                        Segment::Text(segment) => ids.extend(fast.encode(segment, words, &self.reference).ok_or(())?),
                    }
                    Ok::<_, ()>(true)
                });
                if encoded.is_err() || ids != reference {
                    return Err("the fast encoder differs from the reference encoder on the check texts".to_owned());
                }
            }
        }
        Ok(fast)
    }

    /// Encodes a segment from the splitter, without the surrounding special tokens.
    pub fn encode_segment(&self, text: &str, words: Words) -> Result<Vec<Token>, EncodeError> {
        // Private texts are split by PCRE2, which alone takes the Mongolian vowel separator for a space.
        if words == Words::Private && text.contains('\u{180e}') {
            return self.encode_reference(text);
        }
        if let Some(fast) = self.fast.as_ref().filter(|_| !self.fast_failed.load(Ordering::Relaxed)) {
            match fast.encode(text, words, &self.reference) {
                Some(ids) => return Ok(ids),
                None => self.disable_fast(),
            }
        }
        self.encode_reference(text)
    }

    /// Encodes a text with the reference encoder.
    pub fn encode_reference(&self, text: &str) -> Result<Vec<Token>, EncodeError> {
        catch_unwind(AssertUnwindSafe(|| self.reference.encode_fast(text, false)))
            .map_err(|_| EncodeError::Tokenizer {
                reason: "it panicked".to_owned(),
            })?
            .map(|encoding| encoding.get_ids().to_vec())
            .map_err(|_| EncodeError::Tokenizer {
                reason: "it rejected the text".to_owned(),
            })
    }

    /// The longest segment to encode within a budget, in bytes. The work on one segment can't be interrupted.
    pub fn segment_bytes_max(&self, words: Words) -> usize {
        let is_fast = self.fast.is_some() && !self.fast_failed.load(Ordering::Relaxed);
        match (is_fast, words) {
            (true, Words::Shared) => usize::MAX,
            // The list of its words takes up to 40 bytes for each byte. Half a million tokens fit.
            (true, Words::Private) => 2 << 20,
            // The reference encoder takes a second per megabyte.
            (false, _) => 256 << 10,
        }
    }

    /// Stops using the fast encoder.
    pub fn disable_fast(&self) {
        self.fast_failed.store(true, Ordering::Relaxed);
    }

    pub fn pipeline(&self) -> Pipeline {
        if self.fast.is_none() {
            Pipeline::Reference {
                reason: self.reference_reason.clone(),
            }
        } else if self.fast_failed.load(Ordering::Relaxed) {
            Pipeline::Reference {
                reason: "the fast encoder failed, or differed from the reference encoder, on a request".to_owned(),
            }
        } else {
            Pipeline::Fast
        }
    }

    pub fn decode(&self, ids: &[Token], skip_special: bool) -> Result<String, EncodeError> {
        self.reference
            .decode(ids, skip_special)
            .map_err(|_| EncodeError::Tokenizer {
                reason: "it rejected the ids".to_owned(),
            })
    }

    pub fn token_id(&self, token: &str) -> Option<Token> {
        self.reference.token_to_id(token)
    }

    pub fn vocab_size(&self) -> usize {
        self.reference.get_vocab_size(true)
    }
}

impl std::fmt::Debug for Encoder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Encoder")
            .field("pipeline", &self.pipeline())
            .finish_non_exhaustive()
    }
}

/// Adds the tokens that `tokenizer_config.json` defines, as `transformers` does. Returns whether any token was new.
fn add_configured(reference: &mut Tokenizer, files: &Files) -> Result<bool, String> {
    let before = reference.get_added_tokens_decoder();
    reference
        .add_tokens(files.added.values().cloned())
        .map_err(|e| e.to_string())?;
    let known = |content: &str| {
        let listed = files.added.values().find(|t| t.content == content).cloned();
        listed.or_else(|| {
            before
                .values()
                .find(|t| t.content == content && files.added.is_empty())
                .cloned()
        })
    };
    let special: Vec<AddedToken> = files
        .special
        .iter()
        .map(|content| {
            known(content)
                .unwrap_or_else(|| AddedToken::from(content.clone(), true))
                .special(true)
        })
        .collect();
    reference.add_special_tokens(special).map_err(|e| e.to_string())?;
    Ok(reference.get_added_tokens_decoder() != before)
}

/// Returns the special tokens that the post-processor adds before and after a prompt.
fn special_tokens_around(reference: &Tokenizer) -> Result<(Vec<Token>, Vec<Token>), String> {
    let ids = |special: bool| {
        reference
            .encode_fast("a", special)
            .map(|e| e.get_ids().to_vec())
            .map_err(|e| e.to_string())
    };
    let (bare, full) = (ids(false)?, ids(true)?);
    let at = (0..=full.len().saturating_sub(bare.len()))
        .find(|at| full[*at..].starts_with(&bare))
        .ok_or("its post-processor changes the ids of the prompt itself")?;
    Ok((full[..at].to_vec(), full[at + bare.len()..].to_vec()))
}

/// Texts on which tokenizers are known to differ: contractions, runs of digits, all kinds of white space, punctuation,
/// combining characters, scripts without spaces, emoji sequences, and bytes that no vocabulary contains.
const CORPUS: [&str; 16] = [
    "The quick brown fox didn't jump over 13 lazy dogs; they're GOING to've slept, we'll see, I'D say.",
    "It's 1234567890 or 3.14159, -42e10 (0x1F) \u{bd} \u{2167} \u{0661}\u{0662}\u{0663} 2\u{b2}.",
    "a  b   c    d\te\t\tf \t g\n\nh\r\ni\r\rj \n k\n \n  l   \n",
    "   leading and trailing   ",
    "\u{a0}no-break\u{2003}em\u{3000}ideographic\u{200b}zero\u{85}next\u{1c}file\u{2028}line",
    "caf\u{e9} cafe\u{301} \u{212b} \u{c5} A\u{30a} \u{1e9b}\u{323} \u{fb01} \u{3a9}\u{2126} \u{ac00} \u{1100}\u{1161}",
    "\u{4f60}\u{597d}\u{ff0c}\u{4e16}\u{754c}\u{3002}\u{3053}\u{3093}\u{306b}\u{3061}\u{306f}\u{c548}\u{b155}",
    "\u{627}\u{644}\u{633}\u{644}\u{627}\u{645} \u{e2a}\u{e27}\u{e31}\u{e2a}\u{e14}\u{e35} \u{928}\u{92e}\u{938}\u{94d}\u{924}\u{947}",
    "\u{1f642}\u{1f468}\u{200d}\u{1f469}\u{200d}\u{1f467} \u{1f1e9}\u{1f1ea} \u{2764}\u{fe0f} x\u{d7}y \u{1f44d}\u{1f3fd}",
    "fn main() { let x: Vec<u8> = vec![1, 2]; println!(\"{x:?}\"); } // ok\n\tif (a && b) || !c {}\n",
    "{\"key\": [1, 2.5, null, true], \"nested\": {\"a\\n\": \"\\u00e9\"}}",
    "https://example.org/a/b?c=d&e=%20f#g user@example.org C:\\path\\file.txt ../x/./y",
    "<|im_start|>user\n<s>[INST] not special [/INST]</s> <|endoftext|>",
    "\u{0}\u{1}\u{7f}\u{fffd}\u{feff}\u{10ffff}\u{e000}",
    "aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa ................................ ======== ----",
    "'S 'T 'RE 'Ve 'm 'LL 'd \u{2019}s ''' \"\"\" `` don''t o'clock \u{17f}'\u{17f}",
];
