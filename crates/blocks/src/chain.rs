//! Derives the keys of a prompt's full blocks.

use crate::{BlockKey, BlockSize, Token, next_key};

/// The placeholder tokens of a multimodal item in a prompt.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MediaSpan<'a> {
    /// Index of the first token.
    pub start: usize,
    /// Number of tokens; at least 1.
    pub len: usize,
    /// The engine's identity of the item, equal for equal content. `None` ends the chain before the item's first block.
    pub identity: Option<&'a str>,
}

/// The block keys of one prompt.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Chain {
    /// One key per full block, in the order of the prompt.
    pub keys: Vec<BlockKey>,
}

impl Chain {
    /// Derives the keys of every full block of `tokens`, starting below `root`.
    ///
    /// `media` must be ordered by `start`. The chain ends before the first block that contains a token of a span without
    /// identity.
    #[must_use]
    pub fn new(root: BlockKey, block_size: BlockSize, tokens: &[Token], media: &[MediaSpan<'_>]) -> Self {
        let mut chain = Self::default();
        chain.extend(root, block_size, tokens, media);
        chain
    }

    /// Replaces the chain with that of another prompt, like [`Chain::new`], but reuses the buffer.
    pub fn extend(&mut self, root: BlockKey, block_size: BlockSize, tokens: &[Token], media: &[MediaSpan<'_>]) {
        let size = block_size.tokens() as usize;
        self.keys.clear();
        self.keys.reserve(tokens.len() / size);
        let mut parent = root;
        let mut extra: Vec<&str> = Vec::new();
        for (i, block) in tokens.chunks_exact(size).enumerate() {
            let (start, end) = (i * size, (i + 1) * size);
            extra.clear();
            for span in media.iter().filter(|s| s.start < end && s.start + s.len > start) {
                match span.identity {
                    Some(identity) => extra.push(identity),
                    None => return,
                }
            }
            parent = next_key(parent, block, &extra);
            self.keys.push(parent);
        }
    }
}
