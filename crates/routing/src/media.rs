//! The images, sounds, videos and files of a prompt, with their estimated sizes.
//!
//! Only an engine knows how many tokens an item has. An item therefore takes a fixed [span](Media::span) of a prompt's keys,
//! so that a conversation keeps its keys when an estimate changes. After the first item, the *depth* of a key and the number of
//! blocks up to that key differ. [`Media`] converts between the two.

use cairn_blocks::BlockKey;

use crate::seeded_random::hash_pair;

/// The size of an item in tokens, until a response has shown any. Models use 64 to many thousands.
pub(crate) const ASSUMED_TOKENS: u32 = 512;
/// Text without token ids has at most this multiple of its estimated tokens, and at least the inverse. The estimate is four bytes
/// for a token. A digit can be a token, and so can a long word.
pub(crate) const TEXT_ERROR_FACTOR: u32 = 4;
/// An item has at least this number of keys, because a conversation isn't recognised by the last two keys of a prompt.
const SPAN_BLOCKS_MIN: u32 = 4;
/// The context limit in tokens if the engines name none.
const CONTEXT_TOKENS_MAX: u32 = 1 << 21;

/// The kind of a media item. Each kind has its own mean size.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Modality {
    /// A picture or a screenshot.
    Image,
    /// A sound.
    Audio,
    /// A video.
    Video,
    /// A file, such as a PDF.
    File,
}

/// A media item of a prompt.
#[derive(Clone, Copy, Debug)]
pub struct MediaItem {
    /// A hash of the item's data, URL or name.
    pub id: u64,
    /// The kind of the item.
    pub modality: Modality,
    /// The position of the item in the prompt's keys, in tokens. Each earlier item counts as one [span](Media::span).
    pub start: u32,
}

/// What a router knows of a prompt with media, apart from the items.
#[derive(Clone, Copy, Debug)]
pub struct MediaContext {
    /// A hash of the pool, which is equal on all routers and unknown to clients.
    pub pool: u64,
    /// A hash of the tenant and of the request's options for the model's processor. Only equal senders share sizes.
    pub sender: u64,
    /// Length of the prompt in tokens, with one [span](Media::span) for each item.
    pub keyed_tokens: u32,
    /// See [`crate::RequestFacts::estimated_tokens`].
    pub estimated_tokens: u32,
    /// Tokens for each key.
    pub block_tokens: u32,
    /// The context limit of the engines in tokens, if known.
    pub max_model_len: Option<u32>,
    /// Whether the engine's usage will count just this prompt, without truncation or a stored history.
    pub is_counted: bool,
}

/// The media of one prompt. [`crate::Routing::size_media`] sets the sizes.
#[derive(Clone, Debug)]
pub struct Media {
    context: MediaContext,
    items: Vec<MediaItem>,
    /// For each item, the estimated tokens of the prompt up to the item's end.
    ends: Vec<u32>,
    /// Whether the size of an item is a mere assumption. The request's time then says nothing about an engine's speed.
    pub(crate) is_assumed: bool,
    /// The tokens that the prompt has only if its unseen items are larger than [`ASSUMED_TOKENS`].
    pub(crate) unseen_tokens: u32,
}

impl Media {
    /// The `items` are in the order of the prompt.
    #[must_use]
    pub fn new(context: MediaContext, items: Vec<MediaItem>) -> Self {
        let span = Self::span(context.block_tokens);
        Self {
            ends: items.iter().map(|item| item.start.saturating_add(span)).collect(),
            context,
            items,
            is_assumed: true,
            unseen_tokens: 0,
        }
    }

    /// The tokens' worth of keys that each item has, whatever its size.
    #[must_use]
    pub fn span(block_tokens: u32) -> u32 {
        ASSUMED_TOKENS.max(block_tokens.saturating_mul(SPAN_BLOCKS_MIN))
    }

    /// The estimated length of the prompt in tokens.
    #[must_use]
    pub fn prompt_tokens(&self) -> u32 {
        self.tokens_before(self.context.keyed_tokens)
    }

    /// The length of the prompt in tokens, with one [span](Media::span) for each item.
    #[must_use]
    pub fn keyed_tokens(&self) -> u32 {
        self.context.keyed_tokens
    }

    /// The blocks of the prompt that its first `depth` keys stand for. A key that covers a part of an item depends on the whole item.
    pub(crate) fn blocks_at(&self, depth: u32) -> u32 {
        let block = self.context.block_tokens.max(1);
        self.tokens_before(depth.saturating_mul(block)) / block
    }

    /// The most leading keys that stand for no more than these `blocks`.
    pub(crate) fn depth_of(&self, blocks: u32) -> u32 {
        let block = self.context.block_tokens.max(1);
        let tokens = blocks.saturating_mul(block).saturating_add(block - 1);
        let covered = self.ends.partition_point(|end| *end <= tokens);
        let position = match covered.checked_sub(1) {
            Some(last) => self.keyed_end(last).saturating_add(tokens - self.ends[last]),
            None => tokens,
        };
        position.min(self.items.get(covered).map_or(u32::MAX, |next| next.start)) / block
    }

    /// The estimated tokens before a position in the keys. An estimate above the context limit would make all workers ineligible.
    fn tokens_before(&self, position: u32) -> u32 {
        let begun = self.items.partition_point(|item| item.start < position);
        let tokens = match begun.checked_sub(1) {
            Some(last) => self.ends[last].saturating_add(position.saturating_sub(self.keyed_end(last))),
            None => position,
        };
        tokens.min(self.context_limit().saturating_sub(1))
    }

    fn keyed_end(&self, at: usize) -> u32 {
        let span = Self::span(self.context.block_tokens);
        self.items[at].start.saturating_add(span)
    }

    /// Sets the size of each item, in tokens.
    pub(crate) fn resize(&mut self, sizes: impl IntoIterator<Item = u32>) {
        let (mut end, mut keyed_end) = (0u32, 0);
        for (at, size) in (0..self.items.len()).zip(sizes) {
            let text = self.items[at].start.saturating_sub(keyed_end);
            end = end.saturating_add(text).saturating_add(size);
            keyed_end = self.keyed_end(at);
            self.ends[at] = end;
        }
    }

    pub(crate) fn items(&self) -> &[MediaItem] {
        &self.items
    }

    /// The estimated tokens of the prompt without its items.
    pub(crate) fn text_tokens(&self) -> u32 {
        let spans = Self::span(self.context.block_tokens).saturating_mul(self.items.len() as u32);
        self.context.keyed_tokens.saturating_sub(spans)
    }

    /// The most tokens that the text can have beyond [`Media::text_tokens`].
    pub(crate) fn text_excess_max(&self) -> u32 {
        self.context.estimated_tokens.saturating_mul(TEXT_ERROR_FACTOR - 1)
    }

    pub(crate) fn context_limit(&self) -> u32 {
        self.context.max_model_len.unwrap_or(CONTEXT_TOKENS_MAX)
    }

    pub(crate) fn is_counted(&self) -> bool {
        self.context.is_counted
    }

    /// The key of an item's size.
    pub(crate) fn key_of(&self, item: &MediaItem) -> BlockKey {
        let [of_sender, _] = self.mean_keys(item.modality, false);
        BlockKey(hash_pair(of_sender.0, item.id))
    }

    /// The keys of the sender's mean size and of the pool's, for prompts with or without a known item.
    pub(crate) fn mean_keys(&self, modality: Modality, has_known: bool) -> [BlockKey; 2] {
        let of_pool = hash_pair(self.context.pool, 2 * modality as u64 + u64::from(has_known));
        [hash_pair(!of_pool, self.context.sender), of_pool].map(BlockKey)
    }
}

#[cfg(test)]
pub(crate) mod tests;
