//! The tokenizer and chat template of one model.

mod chat;

use crate::Token;
use crate::embedded;
use crate::encoder::{Encoder, Pipeline};
use crate::error::{EncodeError, LoadError};
use crate::files::Files;
use crate::harmony;
use crate::options::LoadOptions;
use crate::sample::{SampleReport, Samples};
use crate::segment_cache::{CacheStats, SegmentCache};
use crate::segments::{Segment, Splitter};
use crate::template::Templates;
use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use xxhash_rust::xxh3::Xxh3;

/// With a budget and only the reference encoder available, a segment above this size isn't encoded. The reference
/// encoder takes a second per megabyte and can't be interrupted.
const UNSPLIT_BYTES_MAX: usize = 256 << 10;

/// A tokenizer with its chat templates. Share it in an `Arc`.
#[derive(Debug)]
pub struct ModelTokens {
    encoder: Encoder,
    splitter: Splitter,
    cache: Option<SegmentCache>,
    mismatch_found: AtomicBool,
    templates: Templates,
    /// For models whose prompts vLLM makes in the Harmony format: whether the vocabulary has the format's marks.
    harmony: Option<Result<harmony::Marks, ()>>,
    /// See [`Self::effort_without_thinking`].
    effort_without_thinking: OnceLock<&'static str>,
    samples: Samples,
    text_bytes_max: usize,
    bos: Option<Token>,
    fingerprint: u64,
    follows_class: bool,
}

/// The token ids of a prompt, or of a prefix.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Prompt {
    /// The token ids.
    pub ids: Vec<Token>,
    /// Whether these are all ids of the prompt, and otherwise why not.
    pub end: PromptEnd,
}

/// Where the ids of a [`Prompt`] end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PromptEnd {
    /// At the end of the prompt.
    Whole,
    /// Before the first image, audio or video, because only the engine knows the item's tokens.
    Media,
    /// Where the prompts of several requests begin to differ.
    Difference,
    /// Where the caller stopped the encoding.
    Budget,
}

/// A rendered conversation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rendered {
    /// Text of the prompt.
    pub text: String,
    /// If the conversation contains media: length in bytes of the text that certainly precedes the first item.
    pub known_bytes: Option<usize>,
    /// Text that follows and is encoded separately: a message that SGLang continues.
    pub appended: String,
}

impl ModelTokens {
    /// Loads the tokenizer and the chat templates from a model directory.
    ///
    /// # Errors
    /// [`LoadError`], which names the file.
    pub fn load(dir: &Path, options: LoadOptions) -> Result<Self, LoadError> {
        let files = Files::read(dir, options.by_class)?;
        Self::build(&files, &dir.join("tokenizer.json"), options)
    }

    /// Loads the embedded tokenizer: a byte-level BPE with 4,096 entries, and a ChatML template.
    ///
    /// # Errors
    /// None, unless the build is broken.
    pub fn embedded() -> Result<Self, LoadError> {
        Self::embedded_with(LoadOptions::default())
    }

    /// Loads the embedded tokenizer with options.
    ///
    /// # Errors
    /// [`LoadError::Template`] if the options contain a template that doesn't compile.
    pub fn embedded_with(options: LoadOptions) -> Result<Self, LoadError> {
        Self::build(&embedded::files()?, Path::new("the embedded tokenizer"), options)
    }

    fn build(files: &Files, path: &Path, options: LoadOptions) -> Result<Self, LoadError> {
        let (encoder, splitter) = Encoder::new(files, options.fast).map_err(|reason| LoadError::Tokenizer {
            path: path.to_owned(),
            reason,
        })?;
        let named = |name: &str| {
            files
                .named
                .iter()
                .find(|(n, _)| n == name)
                .map(|(_, token)| token.as_str())
        };
        let bos = named("bos_token").and_then(|t| encoder.token_id(t));
        let fingerprint = fingerprint(files, &options);
        let cache =
            (options.cache_bytes_max > 0 && splitter.can_split()).then(|| SegmentCache::new(options.cache_bytes_max));
        let marks = harmony::Marks::find(|name| encoder.token_id(name));
        let uses_harmony = match &files.model_type {
            Some(model_type) => model_type == harmony::MODEL_TYPE,
            None => marks.is_some(),
        };
        Ok(Self {
            encoder,
            splitter,
            cache,
            mismatch_found: AtomicBool::new(false),
            text_bytes_max: options.text_bytes_max,
            templates: Templates::new(files, options)?,
            harmony: uses_harmony.then(|| marks.ok_or(())),
            effort_without_thinking: OnceLock::new(),
            samples: Samples::default(),
            bos,
            fingerprint,
            follows_class: files.follows_class,
        })
    }

    /// Encodes a text prompt as `/v1/completions` does. There, `add_special` is true unless the request says otherwise.
    ///
    /// # Errors
    /// [`EncodeError`], if the text is too long or the tokenizer fails.
    pub fn encode_prompt(&self, text: &str, add_special: bool) -> Result<Vec<Token>, EncodeError> {
        self.encode(text, text.len(), add_special, None)
            .map(|prompt| prompt.ids)
    }

    /// Encodes a text prompt within a budget. Before each segment that isn't cached, `keep_going` is called with the
    /// number of bytes encoded so far; encoding stops if the call returns `false`.
    ///
    /// # Errors
    /// As [`Self::encode_prompt`].
    pub fn encode_prompt_within(
        &self,
        text: &str,
        add_special: bool,
        keep_going: &mut dyn FnMut(usize) -> bool,
    ) -> Result<Prompt, EncodeError> {
        self.encode(text, text.len(), add_special, Some(keep_going))
    }

    /// Encodes `text[..end]`. Special tokens are appended only if that is the whole text.
    fn encode(
        &self,
        text: &str,
        end: usize,
        add_special: bool,
        keep_going: Option<&mut dyn FnMut(usize) -> bool>,
    ) -> Result<Prompt, EncodeError> {
        if text.len() > self.text_bytes_max {
            return Err(EncodeError::TooLong {
                bytes: text.len(),
                limit: self.text_bytes_max,
            });
        }
        let whole = end == text.len();
        let text = &text[..end];
        let mut ids = Vec::with_capacity(text.len() / 3 + 8);
        if add_special {
            ids.extend_from_slice(&self.encoder.before);
        }
        let before = ids.len();
        let complete = if self.mismatch_found.load(Ordering::Relaxed) {
            ids.extend(self.encoder.encode_reference(text)?);
            true
        } else {
            self.encode_segments(text, &mut ids, keep_going)?
        };
        if complete {
            self.samples.offer(text, &ids[before..]);
            if add_special && whole {
                ids.extend_from_slice(&self.encoder.after);
            }
        }
        Ok(Prompt {
            ids,
            end: if complete { PromptEnd::Whole } else { PromptEnd::Budget },
        })
    }

    /// Appends the ids of `text`, using cached segments. Returns `false` if `keep_going` stopped the encoding.
    fn encode_segments(
        &self,
        text: &str,
        ids: &mut Vec<Token>,
        mut keep_going: Option<&mut dyn FnMut(usize) -> bool>,
    ) -> Result<bool, EncodeError> {
        let mut done = 0;
        self.splitter.for_each_segment(text, |segment| {
            let segment = match segment {
                Segment::Token(id) => {
                    ids.push(id);
                    return Ok(true);
                }
                Segment::Text(segment) => segment,
            };
            if !self.cache.as_ref().is_some_and(|cache| cache.append(segment, ids)) {
                if let Some(keep_going) = keep_going.as_mut() {
                    let too_large = segment.len() > UNSPLIT_BYTES_MAX && self.encoder.pipeline() != Pipeline::Fast;
                    if too_large || !keep_going(done) {
                        return Ok(false);
                    }
                }
                let computed = self.encoder.encode_segment(segment)?;
                ids.extend_from_slice(&computed);
                if let Some(cache) = &self.cache {
                    cache.insert(segment, &computed);
                }
            }
            done += segment.len();
            Ok(true)
        })
    }

    /// Decodes ids to text; `skip_special` omits special tokens.
    pub fn decode(&self, ids: &[Token], skip_special: bool) -> Result<String, EncodeError> {
        self.encoder.decode(ids, skip_special)
    }

    /// Whether an id is that of an added token, special or not.
    pub(crate) fn is_added(&self, id: Token) -> bool {
        self.encoder.added.binary_search(&id).is_ok()
    }

    /// Whether a text certainly has more than `tokens_max` tokens, judged by length alone. Like engines, the check
    /// assumes that no token is longer than the longest vocabulary entry.
    pub fn surely_longer_than(&self, text: &str, tokens_max: usize) -> bool {
        let chars_max = self.chars_max(tokens_max);
        text.len() > chars_max && text.chars().count() > chars_max
    }

    /// Maximum length, in characters, of a prompt with `tokens_max` tokens.
    pub fn chars_max(&self, tokens_max: usize) -> usize {
        tokens_max.saturating_mul(self.encoder.entry_chars_max)
    }

    /// Returns the id of a vocabulary entry.
    pub fn token_id(&self, token: &str) -> Option<Token> {
        self.encoder.token_id(token)
    }

    /// Size of the vocabulary, including added tokens.
    pub fn vocab_size(&self) -> usize {
        self.encoder.vocab_size()
    }

    /// Returns the id of the beginning-of-text token, if the model has one.
    pub fn bos_id(&self) -> Option<Token> {
        self.bos
    }

    /// Returns a hash of all files and options that affect the ids.
    pub fn fingerprint(&self) -> u64 {
        self.fingerprint
    }

    /// Whether [`LoadOptions::by_class`] took effect.
    pub fn follows_class(&self) -> bool {
        self.follows_class
    }

    /// Returns which encoder is in use, and why.
    pub fn pipeline(&self) -> Pipeline {
        self.encoder.pipeline()
    }

    /// Returns the counters of the segment cache; zero if the cache is off.
    pub fn cache_stats(&self) -> CacheStats {
        self.cache.as_ref().map(SegmentCache::stats).unwrap_or_default()
    }

    /// Compares the sampled encodings with the reference encoder. The comparison is slow, so call this method regularly
    /// from a background thread. After the first difference, the fast encoder and the cache are no longer used.
    pub fn run_samples(&self) -> SampleReport {
        while let Some((text, ids)) = self.samples.take() {
            let same = self
                .encoder
                .encode_reference(&text)
                .is_ok_and(|reference| reference == ids);
            self.samples.count(same);
            if !same {
                self.encoder.disable_fast();
                self.mismatch_found.store(true, Ordering::Relaxed);
                self.cache.iter().for_each(SegmentCache::clear);
            }
        }
        self.samples.report()
    }
}

fn fingerprint(files: &Files, options: &LoadOptions) -> u64 {
    let mut hash = Xxh3::new();
    let mut part = |bytes: &[u8]| {
        hash.update(&(bytes.len() as u64).to_le_bytes());
        hash.update(bytes);
    };
    part(&files.tokenizer);
    for (name, text) in files.templates.iter().chain(files.named.iter().map(|(n, t)| (n, t))) {
        part(name.as_bytes());
        part(text.as_bytes());
    }
    files.special.iter().for_each(|token| part(token.as_bytes()));
    part(options.chat_template.as_deref().unwrap_or_default().as_bytes());
    part(format!("{:?}", options.content_format).as_bytes());
    part(
        serde_json::Value::Object(options.default_chat_template_kwargs.clone())
            .to_string()
            .as_bytes(),
    );
    part(&[u8::from(options.exclude_tools_when_tool_choice_none)]);
    if files.model_type.as_deref() == Some(harmony::MODEL_TYPE) {
        part(harmony::MODEL_TYPE.as_bytes());
    }
    hash.digest()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrong_sample_disables_fast_encoder_and_cache() {
        let tokens = ModelTokens::embedded().unwrap();
        let text = "a short text";
        let right = tokens.encoder.encode_reference(text).unwrap();
        tokens.cache.as_ref().unwrap().insert(text, &[7]);
        assert_eq!(
            tokens.encode_prompt(text, false).unwrap(),
            [7],
            "the first encoding is sampled"
        );
        assert_eq!(
            tokens.run_samples(),
            SampleReport {
                compared: 1,
                different: 1
            }
        );
        assert_eq!(tokens.encode_prompt(text, false).unwrap(), right);
        assert!(matches!(tokens.pipeline(), Pipeline::Reference { .. }));
        assert_eq!(tokens.cache_stats().bytes, 0);
    }
}
