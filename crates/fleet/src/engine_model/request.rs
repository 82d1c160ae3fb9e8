//! A request, and its state inside the engine.

use std::sync::Arc;

use cairn_blocks::Token;
use cairn_numbers::{SplitMix, mix};

use super::cpu_tier::Content;
use super::events::{CachedTokens, FinishReason, Output};
use super::hash::{self, EngineHash};
use super::pool::BlockId;
use super::timing::Micros;
use super::windows::NULL;

/// Id that the driver gives a request; unique within one engine.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct RequestId(pub u64);

/// The output to generate, given in advance, since the model has no weights.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Completion {
    /// An explicit list of tokens.
    Tokens(Arc<[Token]>),
    /// `len` tokens drawn from a seed. The ids lie above any tokenizer's vocabulary.
    Seeded {
        /// Random seed of the tokens.
        seed: u64,
        /// Number of tokens.
        len: u32,
    },
}

impl Completion {
    /// Number of tokens.
    #[must_use]
    pub fn len(&self) -> usize {
        match self {
            Completion::Tokens(tokens) => tokens.len(),
            Completion::Seeded { len, .. } => *len as usize,
        }
    }

    /// Whether nothing is generated, as for embeddings.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    fn token(&self, index: usize) -> Token {
        match self {
            Completion::Tokens(tokens) => tokens[index],
            Completion::Seeded { seed, .. } => {
                let state = seed.wrapping_add((index as u64).wrapping_mul(SplitMix::STEP));
                (mix(state) >> 33) as u32 | 0x8000_0000
            }
        }
    }
}

/// A prompt of which only the length and the block hashes are known, as in a trace. Equal hashes mean equal content and
/// equal prefix.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct HashedPrompt {
    /// Number of prompt tokens; at least one.
    pub tokens: u32,
    /// One hash for each full block.
    pub hashes: Vec<EngineHash>,
    /// Hashes of the blocks that the output fills, as far as a later prompt repeats the output.
    pub answer_hashes: Vec<EngineHash>,
}

/// A request to the engine.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Request {
    /// Id of the request.
    pub id: RequestId,
    /// Prompt tokens; empty if `hashed_prompt` is set.
    pub prompt: Vec<Token>,
    /// Length and block hashes of the prompt, if the tokens aren't known.
    pub hashed_prompt: Option<HashedPrompt>,
    /// The output to generate.
    pub completion: Completion,
    /// Finish reason to report.
    pub finish_reason: FinishReason,
    /// LoRA adapter, if any.
    pub adapter: Option<Arc<str>>,
    /// Cache salt, if any.
    pub salt: Option<Arc<str>>,
    /// Number of leading prompt tokens whose KV another engine provides; 0 for none.
    pub remote_tokens: u32,
    /// Whether the request names a peer to fetch blocks from.
    pub names_peer: bool,
    /// Whether to hold the blocks after the request ends, for a decode engine to pull.
    pub hold: bool,
}

impl Request {
    /// Creates a request without adapter, salt or transfer.
    #[must_use]
    pub fn new(id: RequestId, prompt: Vec<Token>, completion: Completion) -> Self {
        Self {
            id,
            prompt,
            hashed_prompt: None,
            completion,
            finish_reason: FinishReason::Stop,
            adapter: None,
            salt: None,
            remote_tokens: 0,
            names_peer: false,
            hold: false,
        }
    }

    /// Creates a request of which only the prompt's block hashes are known. Use only with models whose events omit
    /// tokens.
    #[must_use]
    pub fn from_hashes(id: RequestId, prompt: HashedPrompt, completion: Completion) -> Self {
        Self {
            hashed_prompt: Some(prompt),
            ..Self::new(id, Vec::new(), completion)
        }
    }

    /// Prompt tokens.
    #[must_use]
    pub fn prompt_len(&self) -> usize {
        self.hashed_prompt
            .as_ref()
            .map_or(self.prompt.len(), |prompt| prompt.tokens as usize)
    }
}

/// State of a request inside the engine.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Phase {
    /// In the waiting queue, nothing allocated.
    Waiting,
    /// Nothing is allocated, and a peer sends KV to host memory until the driver reports the end.
    Fetching,
    /// Blocks are allocated, and KV is loaded from host memory until the given time.
    LoadingHost(Micros),
    /// Blocks are allocated, and KV is transferred from another engine until the driver reports the end.
    LoadingRemote,
    /// KV is loaded. The request is back in the waiting queue and keeps its blocks.
    Loaded,
    /// In the running batch.
    Running,
}

/// A request inside the engine, with its progress.
pub(crate) struct Sequence {
    pub(crate) id: RequestId,
    /// Prompt and generated tokens; empty if only the prompt's block hashes are known.
    pub(crate) tokens: Vec<Token>,
    /// Number of prompt and generated tokens.
    pub(crate) len: usize,
    pub(crate) prompt_len: usize,
    /// Whether `tokens` is filled.
    pub(crate) has_tokens: bool,
    pub(crate) completion: Completion,
    pub(crate) finish_reason: FinishReason,
    pub(crate) adapter: Option<Arc<str>>,
    pub(crate) salt: Option<Arc<str>>,
    pub(crate) remote_tokens: u32,
    pub(crate) names_peer: bool,
    pub(crate) hold: bool,
    pub(crate) phase: Phase,
    /// One hash for each full block of prompt and output.
    pub(crate) hashes: Vec<EngineHash>,
    /// The given hashes of future output blocks, in reverse order.
    answer_hashes: Vec<EngineHash>,
    pub(crate) blocks: Vec<BlockId>,
    /// Blocks of sliding-window layers, [`NULL`] before the window. Empty if the model has no such layers.
    pub(crate) window: Vec<BlockId>,
    /// Leading blocks that another request cached for full attention, if this request couldn't continue from there;
    /// else 0.
    pub(crate) diverged_at: usize,
    /// Number of leading blocks that are registered in the prefix cache.
    pub(crate) cached_blocks: usize,
    /// Number of tokens whose KV exists or is being computed.
    pub(crate) computed: usize,
    /// Number of tokens that the load in progress brings.
    pub(crate) loading: usize,
    pub(crate) cached: Option<CachedTokens>,
    pub(crate) arrived: Micros,
    pub(crate) scheduled: Option<Micros>,
    pub(crate) first_token: Option<Micros>,
    pub(crate) preemptions: u32,
    /// Number of steps that produced output.
    pub(crate) output_steps: u32,
    /// The fraction of a token that earlier steps have left over; see [`Sequence::accept`].
    carry: f64,
}

impl Sequence {
    pub(crate) fn new(request: Request, now: Micros, root: EngineHash, block_size: usize) -> Self {
        let prompt_len = request.prompt_len();
        let has_tokens = request.hashed_prompt.is_none();
        let given = request
            .hashed_prompt
            .map(|prompt| (prompt.hashes, prompt.answer_hashes));
        let (mut hashes, mut answer_hashes) = given.unwrap_or_default();
        answer_hashes.reverse();
        hashes.truncate(prompt_len / block_size);
        let mut sequence = Self {
            id: request.id,
            prompt_len,
            len: prompt_len,
            has_tokens,
            tokens: request.prompt,
            completion: request.completion,
            finish_reason: request.finish_reason,
            adapter: request.adapter,
            salt: request.salt,
            remote_tokens: request.remote_tokens,
            names_peer: request.names_peer,
            hold: request.hold,
            phase: Phase::Waiting,
            hashes,
            answer_hashes,
            blocks: Vec::new(),
            window: Vec::new(),
            diverged_at: 0,
            cached_blocks: 0,
            computed: 0,
            loading: 0,
            cached: None,
            arrived: now,
            scheduled: None,
            first_token: None,
            preemptions: 0,
            output_steps: 0,
            carry: 0.5,
        };
        sequence.hash_full_blocks(root, block_size);
        sequence
    }

    /// Computes the hashes of blocks that have become full.
    pub(crate) fn hash_full_blocks(&mut self, root: EngineHash, block_size: usize) {
        while (self.hashes.len() + 1) * block_size <= self.len {
            let start = self.hashes.len() * block_size;
            let parent = self.hashes.last().copied().unwrap_or(root);
            let salt = if start == 0 { self.salt.as_deref() } else { None };
            let own = [self.id.0 as u32, (self.id.0 >> 32) as u32, start as u32];
            // Without tokens, blocks with generated tokens get a hash that is unique to this request.
            let block = if self.has_tokens {
                &self.tokens[start..start + block_size]
            } else {
                &own[..]
            };
            let computed = || hash::next(parent, block, self.adapter.as_deref(), salt);
            self.hashes.push(self.answer_hashes.pop().unwrap_or_else(computed));
        }
    }

    /// Whether the next step decodes one token and its drafts into a block that stays partial.
    pub(crate) fn continues_block(&self, block_size: usize, drafts: usize) -> bool {
        self.len == self.computed + 1
            && self.computed >= self.prompt_len
            && self.len + drafts < self.blocks.len() * block_size
            && self.len / block_size <= self.cached_blocks
    }

    /// Whether computing the next `count` tokens is decoding.
    pub(crate) fn is_decode(&self, count: usize) -> bool {
        count == 1 && self.computed >= self.prompt_len
    }

    /// Whether more than the last token is left to compute, and no other engine provides that KV.
    pub(crate) fn needs_prefill(&self) -> bool {
        self.computed.max(self.remote_tokens as usize) + 1 < self.len
    }

    /// The whole number of tokens that a step gains, so that all steps gain `mean` on average.
    pub(crate) fn accept(&mut self, mean: f64) -> usize {
        let sum = self.carry + mean;
        let tokens = sum as usize;
        self.carry = sum - tokens as f64;
        tokens
    }

    pub(crate) fn output_len(&self) -> usize {
        self.len - self.prompt_len
    }

    /// Generates up to `most` output tokens, and returns the count. All but the last were drafts, whose KV exists.
    pub(crate) fn generate(&mut self, most: usize) -> usize {
        let first = self.output_len();
        let count = most.min(self.completion.len() - first);
        self.len += count;
        self.computed += count.saturating_sub(1);
        if self.has_tokens {
            let completion = &self.completion;
            self.tokens
                .extend((first..first + count).map(|index| completion.token(index)));
        }
        count
    }

    /// An output with the latest `count` tokens.
    pub(crate) fn output(&self, at: Micros, count: usize) -> Output {
        let end = self.output_len();
        let mut tokens = (end - count..end).map(|index| self.completion.token(index));
        Output {
            id: self.id,
            at,
            token: tokens.next(),
            further: tokens.collect(),
            finish: None,
        }
    }

    /// Tokens of the blocks `first..end`; empty if the tokens aren't known.
    pub(crate) fn block_tokens(&self, first: usize, end: usize, block_size: usize) -> Vec<Token> {
        self.tokens
            .get(first * block_size..end * block_size)
            .map_or_else(Vec::new, <[Token]>::to_vec)
    }

    /// The chunk of `blocks` blocks that ends with the block at `index`, as the host-memory tier stores it.
    pub(crate) fn content(&self, index: usize, blocks: usize, block_size: usize) -> Content {
        let first = index + 1 - blocks;
        Content {
            hash: self.hashes[index],
            earlier: self.hashes[first..index].to_vec(),
            parent: (first > 0).then(|| self.hashes[first - 1]),
            tokens: self.block_tokens(first, index + 1, block_size),
            adapter: self.adapter.clone(),
        }
    }

    /// All blocks, in the order in which engines free them: the last block first, and window blocks before the others.
    pub(crate) fn take_blocks(&mut self) -> impl Iterator<Item = BlockId> + use<> {
        let window = std::mem::take(&mut self.window).into_iter().rev();
        let blocks = std::mem::take(&mut self.blocks).into_iter().rev();
        window.filter(|block| *block != NULL).chain(blocks)
    }

    /// Resets the sequence to waiting with nothing computed; returns the blocks to release, in this order.
    pub(crate) fn start_over(&mut self) -> impl Iterator<Item = BlockId> + use<> {
        self.computed = 0;
        self.cached_blocks = 0;
        self.preemptions += 1;
        self.phase = Phase::Waiting;
        self.take_blocks()
    }
}
