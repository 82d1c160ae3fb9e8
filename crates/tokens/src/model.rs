//! The tokenizer and chat template of one model.

mod chat;
mod marked;

use crate::Token;
use crate::cache::{CacheStats, Scope};
use crate::digest::Digest;
use crate::embedded;
use crate::encoder::{Pipeline, Words};
use crate::error::{EncodeError, LoadError};
use crate::files::Files;
use crate::harmony;
use crate::options::LoadOptions;
use crate::sample::{SampleReport, Samples};
use crate::segments::Segment;
use crate::shared::{Shared, Vocabulary};
use crate::template::Templates;
use crate::words::has_huge_word;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use xxhash_rust::xxh3::{Xxh3, xxh3_128};

/// A tokenizer with its chat templates. Share it in an `Arc`.
#[derive(Debug)]
pub struct ModelTokens {
    vocabulary: Arc<Vocabulary>,
    shared: Arc<Shared>,
    templates: Templates,
    /// For models whose prompts vLLM makes in the Harmony format: whether the vocabulary has the format's marks.
    harmony: Option<Result<harmony::Marks, ()>>,
    /// See [`Self::effort_without_thinking`].
    effort_without_thinking: OnceLock<&'static str>,
    samples: Samples,
    text_bytes_max: usize,
    bos: Option<Token>,
    fingerprint: u64,
    /// Without `tokenizer.json`, which `tokenizer_hash` stands for.
    files: Arc<Files>,
    tokenizer_hash: u128,
}

/// For whom a prompt is encoded, and for how long.
pub struct Terms<'k> {
    /// Cached segments serve only prompts with the scope that they were encoded for. Methods without terms use the default,
    /// which is the quickest.
    pub scope: Scope,
    /// Called before each segment that isn't cached, with its length in bytes. Encoding stops if the call returns `false`.
    pub keep_going: &'k mut dyn FnMut(usize) -> bool,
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
        Self::build(Files::read(dir)?, &dir.join("tokenizer.json"), options)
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
        Self::build(embedded::files()?, Path::new("the embedded tokenizer"), options)
    }

    /// The same model with other options for its chats. Reads no file, and keeps the vocabulary.
    ///
    /// # Errors
    /// [`LoadError::Template`] if the options contain a template that doesn't compile.
    pub fn with_options(&self, options: LoadOptions) -> Result<Self, LoadError> {
        let options = LoadOptions {
            shared: Arc::clone(&self.shared),
            ..options
        };
        let templates = Templates::new(&self.files, options.clone())?;
        let (vocabulary, files) = (Arc::clone(&self.vocabulary), Arc::clone(&self.files));
        Ok(Self::assemble(
            vocabulary,
            files,
            self.tokenizer_hash,
            templates,
            options,
        ))
    }

    fn build(mut files: Files, path: &Path, options: LoadOptions) -> Result<Self, LoadError> {
        // A wrong template must fail before the vocabulary is built, which takes seconds.
        let templates = Templates::new(&files, options.clone())?;
        let vocabulary = options.shared.vocabulary(&mut files, options.by_class, options.fast);
        let vocabulary = vocabulary.map_err(|reason| LoadError::Tokenizer {
            path: path.to_owned(),
            reason,
        })?;

        let tokenizer_hash = xxh3_128(&files.tokenizer);
        let files = Arc::new(files.without_vocabulary());
        Ok(Self::assemble(vocabulary, files, tokenizer_hash, templates, options))
    }

    fn assemble(
        vocabulary: Arc<Vocabulary>,
        files: Arc<Files>,
        tokenizer_hash: u128,
        templates: Templates,
        options: LoadOptions,
    ) -> Self {
        let encoder = &vocabulary.encoder;
        let named = |name: &str| {
            files
                .named
                .iter()
                .find(|(n, _)| n == name)
                .map(|(_, token)| token.as_str())
        };
        let bos = named("bos_token").and_then(|t| encoder.token_id(t));
        let fingerprint = fingerprint(&files, tokenizer_hash, &options);
        let marks = harmony::Marks::find(|name| encoder.token_id(name));
        let uses_harmony = match &files.model_type {
            Some(model_type) => model_type == harmony::MODEL_TYPE,
            None => marks.is_some(),
        };
        Self {
            vocabulary,
            shared: options.shared,
            text_bytes_max: options.text_bytes_max,
            templates,
            harmony: uses_harmony.then(|| marks.ok_or(())),
            effort_without_thinking: OnceLock::new(),
            samples: Samples::default(),
            bos,
            fingerprint,
            files,
            tokenizer_hash,
        }
    }

    /// Encodes a text prompt as `/v1/completions` does. There, `add_special` is true unless the request says otherwise.
    ///
    /// # Errors
    /// [`EncodeError`], if the text is too long or the tokenizer fails.
    pub fn encode_prompt(&self, text: &str, add_special: bool) -> Result<Vec<Token>, EncodeError> {
        self.encode(text, text.len(), add_special, None)
            .map(|prompt| prompt.ids)
    }

    /// Encodes a text prompt within a budget.
    ///
    /// # Errors
    /// As [`Self::encode_prompt`].
    pub fn encode_prompt_within(
        &self,
        text: &str,
        add_special: bool,
        terms: &mut Terms<'_>,
    ) -> Result<Prompt, EncodeError> {
        self.encode(text, text.len(), add_special, Some(terms))
    }

    /// Encodes `text[..end]`. Special tokens are appended only if that is the whole text.
    fn encode(
        &self,
        text: &str,
        end: usize,
        add_special: bool,
        terms: Option<&mut Terms<'_>>,
    ) -> Result<Prompt, EncodeError> {
        self.check_length(text.len())?;
        let whole = end == text.len();
        let text = &text[..end];
        let mut ids = Vec::with_capacity(text.len() / 3 + 8);
        if add_special {
            ids.extend_from_slice(&self.vocabulary.encoder.before);
        }
        let before = ids.len();
        let complete = if self.vocabulary.has_mismatch.load(Ordering::Relaxed) {
            ids.extend(self.vocabulary.encoder.encode_reference(text)?);
            true
        } else {
            let scope = self.scope_of_segments(terms.as_deref());
            self.encode_segments(text, scope, &mut ids, terms)?
        };
        if complete {
            self.samples.offer(text, &ids[before..]);
            if add_special && whole {
                ids.extend_from_slice(&self.vocabulary.encoder.after);
            }
        }
        Ok(Prompt {
            ids,
            end: if complete { PromptEnd::Whole } else { PromptEnd::Budget },
        })
    }

    fn check_length(&self, bytes: usize) -> Result<(), EncodeError> {
        let limit = self.text_bytes_max;
        if bytes > limit {
            return Err(EncodeError::TooLong { bytes, limit });
        }
        Ok(())
    }

    /// Appends the ids of `text`, using cached segments. Returns `false` if `keep_going` stopped the encoding.
    fn encode_segments(
        &self,
        text: &str,
        scope: Digest,
        ids: &mut Vec<Token>,
        mut terms: Option<&mut Terms<'_>>,
    ) -> Result<bool, EncodeError> {
        let Vocabulary { encoder, splitter, .. } = &*self.vocabulary;
        let cache = &self.shared.segments;
        let client = terms.as_ref().map(|terms| terms.scope).unwrap_or_default();
        let words = if client == Scope::default() {
            Words::Shared
        } else {
            Words::Private
        };
        splitter.for_each_segment(text, |segment| {
            let segment = match segment {
                Segment::Token(id) => {
                    ids.push(id);
                    return Ok(true);
                }
                Segment::Text(segment) => segment,
            };
            // A text that can't be split is unlikely to come again.
            let key = splitter.can_split().then(|| scope.then(segment.as_bytes()));
            if let Some(key) = key
                && cache.append_ids(key, ids)
            {
                return Ok(true);
            }

            if let Some(terms) = &mut terms {
                let too_large = segment.len() > encoder.segment_bytes_max(words);
                if too_large || has_huge_word(segment) || !(terms.keep_going)(segment.len()) {
                    return Ok(false);
                }
            }
            let computed = encoder.encode_segment(segment, words)?;
            ids.extend_from_slice(&computed);
            if let Some(key) = key {
                cache.insert_ids(client, key, &computed);
            }
            Ok(true)
        })
    }

    fn scope_of_segments(&self, terms: Option<&Terms<'_>>) -> Digest {
        let scope = terms.map(|terms| terms.scope).unwrap_or_default();
        scope.digest().then(&self.vocabulary.number.to_le_bytes())
    }

    /// Decodes ids to text; `skip_special` omits special tokens.
    pub fn decode(&self, ids: &[Token], skip_special: bool) -> Result<String, EncodeError> {
        self.vocabulary.encoder.decode(ids, skip_special)
    }

    /// Whether an id is that of an added token, special or not.
    pub(crate) fn is_added(&self, id: Token) -> bool {
        self.vocabulary.encoder.added.binary_search(&id).is_ok()
    }

    /// Whether a text certainly has more than `tokens_max` tokens, judged by length alone. Like engines, the check
    /// assumes that no token is longer than the longest vocabulary entry.
    pub fn surely_longer_than(&self, text: &str, tokens_max: usize) -> bool {
        let chars_max = self.chars_max(tokens_max);
        text.len() > chars_max && text.chars().count() > chars_max
    }

    /// Maximum length, in characters, of a prompt with `tokens_max` tokens.
    pub fn chars_max(&self, tokens_max: usize) -> usize {
        tokens_max.saturating_mul(self.vocabulary.encoder.entry_chars_max)
    }

    /// Returns the id of a vocabulary entry.
    pub fn token_id(&self, token: &str) -> Option<Token> {
        self.vocabulary.encoder.token_id(token)
    }

    /// Size of the vocabulary, including added tokens.
    pub fn vocab_size(&self) -> usize {
        self.vocabulary.encoder.vocab_size()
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
        self.files.follows_class
    }

    /// Returns which encoder is in use, and why.
    pub fn pipeline(&self) -> Pipeline {
        self.vocabulary.encoder.pipeline()
    }

    /// Returns the counters of the segment cache.
    pub fn cache_stats(&self) -> CacheStats {
        self.shared.cache_stats()
    }

    /// Compares the sampled encodings with the reference encoder. The comparison is slow, so call this method regularly
    /// from a background thread. After the first difference, the fast encoder and the cache are no longer used.
    pub fn run_samples(&self) -> SampleReport {
        while let Some((text, ids)) = self.samples.take() {
            let same = self
                .vocabulary
                .encoder
                .encode_reference(&text)
                .is_ok_and(|reference| reference == ids);
            self.samples.count(same);
            if !same {
                self.vocabulary.encoder.disable_fast();
                self.vocabulary.has_mismatch.store(true, Ordering::Relaxed);
            }
        }
        self.samples.report()
    }
}

fn fingerprint(files: &Files, tokenizer_hash: u128, options: &LoadOptions) -> u64 {
    let mut hash = Xxh3::new();
    let mut part = |bytes: &[u8]| {
        hash.update(&(bytes.len() as u64).to_le_bytes());
        hash.update(bytes);
    };
    part(&tokenizer_hash.to_le_bytes());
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
        let right = tokens.vocabulary.encoder.encode_reference(text).unwrap();
        let key = tokens.scope_of_segments(None).then(text.as_bytes());
        tokens.shared.segments.insert_ids(Scope::default(), key, &[7]);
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
    }
}
