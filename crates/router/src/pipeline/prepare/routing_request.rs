//! Routing's form of a request: the pool, the prompts' block keys, and the inputs of policies.

use std::sync::{Arc, OnceLock};

use cairn_blocks::{BlockKey, Chain, ChunkRule, ClusterSeed, FileRule, Namespace, chunk_keys};
use cairn_index::{OwnTier, Query, WorkerId, WorkerOverlap};
use cairn_misses::{Causes, Outline};
use cairn_routing::{Fingerprint, KeySource, Media, MediaContext, RequestFacts};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::fleet::Fleet;
use crate::fleet::pool::Pool;
use crate::fleet::routing_core::RoutingCore;
use crate::fleet::salts::SaltNeed;
use crate::fleet::target::Target;
use crate::fleet::view::View;
use crate::tokenize::{Check, Degraded, Tokens};

/// Expected output length in tokens. A request with a lower `max_tokens` is expected to reach that limit.
const EXPECTED_OUTPUT: u32 = 256;

/// A request for the routing core. Owns what [`RequestFacts`] borrows.
#[derive(Clone)]
pub(crate) struct RoutingRequest {
    /// The engines of the requested model that the keys are for.
    pub pool: Arc<Pool>,
    /// The same request for engines that tokenize differently, or belong to another pool.
    pub variants: Vec<RoutingRequest>,
    /// Names of further pools that serve the model.
    pub other_pools: Vec<String>,
    /// Whether the response is streamed, so that the first token can be seen.
    pub streamed: bool,
    /// Number of prompts, and of the choices for each.
    pub prompts: u32,
    pub choices: u32,
    /// The requested adapter; empty for the base model.
    pub adapter: String,
    /// The cluster's seed of the keys.
    seed: ClusterSeed,
    /// Stands for the pool, the adapter and the salt.
    pub root: BlockKey,
    /// Key above the first block of the first prompt. It differs from `root` only if the engines hash salts.
    pub anchor: BlockKey,
    /// Block keys of the first prompt, followed by content keys where the token ids end.
    pub keys: Vec<BlockKey>,
    /// The images and other media of the prompt, with their estimated sizes.
    pub media: Option<Arc<Media>>,
    /// The number of leading `keys` that are block keys.
    blocks: usize,
    /// Block keys of ids that may be wrong. They are only looked up in the index, where wrong ones find nothing. `keys` then
    /// follow the content alone, so the request is recognised like one without ids.
    doubted_keys: Vec<BlockKey>,
    /// The parts of a chat, which only serve to find the causes of computed tokens.
    pub outline: Option<Arc<Outline>>,
    /// Those causes, once the response is complete.
    pub computed: Arc<OnceLock<Causes>>,
    /// Compares the token ids with the engine's response.
    pub check: Option<Check>,
    /// Block keys and length in tokens of each further prompt. All prompts of a request are sent to one worker.
    pub more_prompts: Vec<(Vec<BlockKey>, u32)>,
    /// Keys of the chunks of each prompt, for each rule of the pool's stores. Empty if no store can have the chunks.
    pub chunks: Vec<Vec<Vec<BlockKey>>>,
    /// The digests that name the files of each prompt, as four words each, for each rule of the pool's directories.
    pub files: Vec<(FileRule, Vec<[u64; 4]>)>,
    /// Length of the first prompt in tokens.
    pub first_prompt_tokens: u32,
    /// Length of all prompts in tokens.
    pub prompt_tokens: u32,
    /// See [`RequestFacts::estimated_tokens`].
    estimated_tokens: u32,
    /// Length of the longest prompt in tokens, if there are several; else 0.
    longest_prompt: u32,
    /// The input from which the keys were computed.
    pub key_source: KeySource,
    /// Why token ids are missing or incomplete.
    pub degraded: Option<Degraded>,
    /// Token ids of each prompt; only set at an operator's request.
    pub token_ids: Option<Vec<Vec<u32>>>,
    /// The client's affinity id; empty if there is none.
    pub affinity: Vec<u8>,
    /// Start of the prompt's text; empty if no policy reads text.
    pub text: Vec<u8>,
    /// The client's limit of the output length in tokens.
    pub max_tokens: Option<u32>,
    /// Whether the response goes on until that limit.
    pub ignores_eos: bool,
    /// Policy that was selected for this request only.
    pub policy: Option<&'static str>,
    /// Whether prefill and decode may run on different workers.
    pub may_split: bool,
    /// Whether a gateway's sidecar would run such a split, and not the router.
    pub has_sidecar: bool,
    /// Equal for the request and its repetitions.
    pub fingerprint: Fingerprint,
    /// Whether the engine downloads a part of the prompt.
    pub fetches: bool,
    /// Whether the engine's API server answers by itself, without the GPU.
    pub is_light: bool,
    /// What the request needs of the engines' salts.
    pub salt_need: SaltNeed,
    /// Whether a paused engine also serves the request, like a request to detokenize.
    pub ignores_pause: bool,
    /// Whether another policy than Cairn's routes the request in a trial.
    pub is_rival: bool,
    /// Workers that can't be chosen, for example because the engines don't know the model's name.
    pub unsuitable: Vec<WorkerId>,
    /// The unsuitable workers that a trial leaves unused. The caches of these workers aren't read either.
    pub spare: Vec<WorkerId>,
}

fn words(digest: &cairn_blocks::FileDigest) -> [u64; 4] {
    let (words, _) = digest.as_chunks();
    std::array::from_fn(|at| u64::from_be_bytes(words[at]))
}

/// The tokens of text that are estimated from its bytes.
fn estimated_text(tokens: &Tokens, pool: &Pool) -> u32 {
    let items = tokens.media.as_ref().map_or(0, |found| found.items.len() as u32);
    let spans = Media::span(pool.block_size.tokens()).saturating_mul(items);
    tokens.estimated_rest.saturating_sub(spans)
}

/// The media of a prompt whose content keys follow this number of `blocks`.
fn media_of(tokens: &Tokens, namespace: Namespace<'_>, pool: &Pool, blocks: usize) -> Option<Media> {
    let found = tokens.media.as_deref()?;
    let block_tokens = pool.block_size.tokens();
    let mut items = found.items.clone();
    for item in &mut items {
        item.start = item.start.saturating_add(blocks as u32 * block_tokens);
    }
    let of_pool = Namespace {
        adapter: "",
        salt: "",
        ..namespace
    };
    let context = MediaContext {
        pool: of_pool.root().0,
        sender: found.sender,
        keyed_tokens: tokens.total(),
        estimated_tokens: estimated_text(tokens, pool),
        block_tokens,
        max_model_len: pool.max_model_len,
        is_counted: found.is_counted,
    };
    Some(Media::new(context, items))
}

impl RoutingRequest {
    /// Computes the block keys of a request's tokens, and appends content keys.
    pub(crate) fn new(fleet: &Fleet, pool: &Arc<Pool>, adapter: &str, salt: &str, tokens: Tokens) -> Self {
        let namespace = Namespace {
            seed: fleet.seed,
            pool: &pool.name,
            block_size: pool.block_size,
            adapter,
            salt,
        };
        let root = namespace.root();
        let mut prompt_tokens = tokens.total();
        if tokens.degraded.is_some() {
            // An estimate above the model's limit must not make all workers ineligible.
            prompt_tokens = prompt_tokens.min(pool.max_model_len.map_or(u32::MAX, |max| max.saturating_sub(1)));
        }
        let mut keys = Vec::new();
        let mut more_prompts = Vec::new();
        let mut first_prompt_tokens = prompt_tokens;
        let key_source = match tokens.degraded {
            _ if tokens.prompts.is_empty() || tokens.is_doubted => KeySource::Text,
            Some(_) => KeySource::PartialTokens,
            None => KeySource::Exact,
        };
        let mut anchor = root;
        for (position, prompt) in tokens.prompts.iter().enumerate() {
            let above = match pool.salt_hashing.and_then(|hashing| hashing.stand_in(salt, prompt)) {
                Some(salt) => Namespace {
                    salt: &salt,
                    ..namespace
                }
                .root(),
                None => root,
            };
            let chain = Chain::new(above, pool.block_size, prompt, &[]);
            let length = u32::try_from(prompt.len()).unwrap_or(u32::MAX);
            if position == 0 {
                keys = chain.keys;
                anchor = above;
                first_prompt_tokens = if tokens.prompts.len() == 1 {
                    prompt_tokens
                } else {
                    length
                };
            } else {
                more_prompts.push((chain.keys, length));
            }
        }
        let doubted_keys = if tokens.is_doubted {
            std::mem::take(&mut keys)
        } else {
            Vec::new()
        };
        let blocks = keys.len();
        let parent = keys.last().copied().unwrap_or(root);
        let content_key = |hash: &u64| BlockKey(xxh3_64_with_seed(&hash.to_le_bytes(), parent.0));
        keys.extend(tokens.content.iter().map(content_key));
        let mut chunks = Vec::new();
        let mut files = Vec::new();
        // LMCache stores the blocks of adapters under the base model's names. The names of their files depend on the adapter's path.
        if pool.has_named_chunks() && adapter.is_empty() {
            let of_prompt = |prompt: &Vec<u32>| {
                let of_store = |rule: &ChunkRule| chunk_keys(fleet.seed, &pool.name, Some(salt), &rule.hashes(prompt));
                let mut keys: Vec<_> = pool.chunk_rules.iter().map(of_store).collect();
                for rule in &pool.directories.rules {
                    let digests = Vec::from_iter(rule.digests(salt, prompt).iter().map(words));
                    let hashes = Vec::from_iter(digests.iter().map(|words| words[0]));
                    keys.push(chunk_keys(fleet.seed, &pool.name, None, &hashes));
                    files.push((*rule, digests));
                }
                keys
            };
            chunks = tokens.prompts.iter().map(of_prompt).collect();
        }
        let longest_prompt = match more_prompts.iter().map(|(_, length)| *length).max() {
            Some(longest) => longest.max(first_prompt_tokens),
            None => 0,
        };
        Self {
            pool: Arc::clone(pool),
            variants: Vec::new(),
            other_pools: Vec::new(),
            streamed: false,
            prompts: 1,
            choices: 1,
            seed: fleet.seed,
            adapter: adapter.to_owned(),
            root,
            anchor,
            keys,
            media: media_of(&tokens, namespace, pool, blocks).map(Arc::new),
            estimated_tokens: estimated_text(&tokens, pool),
            blocks,
            doubted_keys,
            outline: None,
            computed: Arc::default(),
            check: tokens.check,
            more_prompts,
            chunks,
            files,
            first_prompt_tokens,
            prompt_tokens,
            longest_prompt,
            key_source,
            degraded: tokens.degraded,
            token_ids: None,
            affinity: Vec::new(),
            text: Vec::new(),
            max_tokens: None,
            ignores_eos: false,
            policy: None,
            may_split: false,
            has_sidecar: false,
            is_light: false,
            salt_need: SaltNeed::default(),
            ignores_pause: false,
            is_rival: false,
            fingerprint: Fingerprint::default(),
            fetches: false,
            unsuitable: Vec::new(),
            spare: Vec::new(),
        }
    }

    /// Gives the media their latest sizes, and the prompt its resulting length.
    #[inline]
    pub(crate) fn size_media(&mut self, core: &RoutingCore) {
        if let Some(media) = &mut self.media {
            let media = Arc::make_mut(media);
            core.lock().size_media(media);
            self.prompt_tokens = media.prompt_tokens();
            self.first_prompt_tokens = self.prompt_tokens;
        }
    }

    /// Limits every worker's reuse to the first `tokens` tokens.
    pub(super) fn reuse_at_most(&mut self, tokens: usize) {
        let blocks = tokens / self.pool.block_size.tokens() as usize;
        self.keys.truncate(blocks);
        self.doubted_keys.truncate(blocks);
        self.blocks = self.blocks.min(self.keys.len());
        self.more_prompts.clear();
        self.chunks.clear();
    }

    /// Records that the engine truncates prompts that are longer than `tokens`. Only the engine knows by how much.
    pub(super) fn shorten_to(&mut self, tokens: u32) {
        if self.first_prompt_tokens.max(self.longest_prompt) > tokens {
            let prompts = 1 + self.more_prompts.len() as u32;
            self.prompt_tokens = self.prompt_tokens.min(tokens.saturating_mul(prompts));
            self.first_prompt_tokens = self.first_prompt_tokens.min(tokens);
            self.longest_prompt = self.longest_prompt.min(tokens);
            self.reuse_at_most(tokens as usize);
            (self.key_source, self.check) = (KeySource::Text, None);
            self.doubted_keys.clear();
        }
    }

    /// Only requests with the same `key` share blocks. KV events don't have the key, so only earlier requests show
    /// where the blocks are.
    pub(super) fn separate_by(&mut self, key: &str) {
        let hash = xxh3_64_with_seed(key.as_bytes(), self.root.0);
        self.keys.iter_mut().for_each(|block| block.0 ^= hash);
        (self.key_source, self.blocks) = (KeySource::Text, 0);
        self.doubted_keys.clear();
        self.files.clear();
    }

    /// Number of choices, for all prompts together.
    pub(crate) fn sequences(&self) -> u32 {
        self.prompts.saturating_mul(self.choices)
    }

    /// The keys of the first prompt that the index may have.
    pub(crate) fn block_keys(&self) -> &[BlockKey] {
        if !self.doubted_keys.is_empty() {
            return &self.doubted_keys;
        }
        self.keys.get(..self.blocks).unwrap_or_default()
    }

    /// Takes the pools of another fleet. Returns `false` if the request would be prepared in another way for the new
    /// pools.
    pub(crate) fn follow(&mut self, fleet: &Fleet, target: &Target<'_>) -> bool {
        let mut pools = target.variants();
        let mut others = std::mem::take(&mut self.variants);
        let fits = std::iter::once(&mut *self).chain(&mut others).all(|request| {
            let Some(pool) = pools.next() else { return false };
            let own = std::mem::replace(&mut request.pool, Arc::clone(pool));
            (request.seed, own.block_size, own.split) == (fleet.seed, pool.block_size, pool.split)
                && (own.variant, &own.chunk_rules) == (pool.variant, &pool.chunk_rules)
                && (own.salt, own.salted_paths) == (pool.salt, pool.salted_paths)
                && own.trusted_paths == pool.trusted_paths
                && (own.has_run_salts, own.hides_salts) == (pool.has_run_salts, pool.hides_salts)
                && own.adapter_versions.get(&request.adapter) == pool.adapter_versions.get(&request.adapter)
                && own.salt_hashing == pool.salt_hashing
                && own.directories.rules == pool.directories.rules
        });
        self.variants = others;
        fits && pools.next().is_none()
    }

    /// The request with the keys that hold on a worker.
    pub(crate) fn at(&self, worker: WorkerId) -> &Self {
        self.variants
            .iter()
            .find(|other| other.pool.has(worker))
            .unwrap_or(self)
    }

    /// The request for the routing core, which won't choose a worker in `excluded`.
    pub(crate) fn facts<'b>(&'b self, excluded: &'b [WorkerId]) -> RequestFacts<'b> {
        RequestFacts {
            pool: &self.pool.name,
            other_pools: &self.other_pools,
            max_output: self.max_tokens.unwrap_or(0),
            ignores_eos: self.ignores_eos,
            streamed: self.streamed,
            prompts: self.prompts,
            choices: self.choices,
            adapter: &self.adapter,
            prompt_tokens: self.prompt_tokens,
            estimated_tokens: self.estimated_tokens,
            longest_prompt: self.longest_prompt,
            block_tokens: self.pool.block_size.tokens(),
            keys: &self.keys,
            media: self.media.as_deref(),
            kept_tokens: 0,
            key_source: self.key_source,
            affinity: &self.affinity,
            prefix: &self.text,
            expected_output: self.max_tokens.unwrap_or(EXPECTED_OUTPUT).min(EXPECTED_OUTPUT),
            priority: 0,
            excluded,
            policy: self.policy,
            may_split: self.may_split,
            fingerprint: self.fingerprint,
            fetches: self.fetches,
            is_light: self.is_light,
            ignores_pause: self.ignores_pause,
            is_rival: self.is_rival,
            spare: &self.spare,
        }
    }

    /// How much of the prompts each worker of the pool has cached, according to the view.
    pub(crate) fn overlap(&self, view: &View) -> Vec<WorkerOverlap> {
        let mut all = self.own_overlap(view);
        for variant in &self.variants {
            all.retain(|found| !variant.pool.has(found.worker));
            all.extend(
                variant
                    .own_overlap(view)
                    .into_iter()
                    .filter(|found| variant.pool.has(found.worker)),
            );
            all.sort_unstable_by_key(|found| found.worker);
        }
        all
    }

    fn own_overlap(&self, view: &View) -> Vec<WorkerOverlap> {
        let mut total = Vec::new();
        if self.key_source == KeySource::Text && self.doubted_keys.is_empty() {
            return total;
        }
        let index = view.index();
        let query = |position: usize, keys, prompt_tokens| Query {
            pool: &self.pool.name,
            keys,
            prompt_tokens,
            block_size: self.pool.block_size,
            chunks: self.chunks.get(position).map_or(&[], Vec::as_slice),
        };
        index.overlap(&query(0, self.block_keys(), self.first_prompt_tokens), &mut total);
        let mut further = Vec::new();
        for (position, (keys, tokens)) in (1..).zip(&self.more_prompts) {
            index.overlap(&query(position, keys, *tokens), &mut further);
            // Both lists contain every worker of the pool, sorted by id.
            for (sum, one) in total.iter_mut().zip(&further) {
                sum.overlap.gpu += one.overlap.gpu;
                sum.overlap.cpu += one.overlap.cpu;
                sum.overlap.shared += one.overlap.shared;
            }
        }
        total
    }

    /// See [`cairn_index::IndexState::kept_tokens`].
    pub(crate) fn kept_tokens(&self, view: &View) -> u32 {
        view.index().kept_tokens(&self.first_prompt())
    }

    /// See [`cairn_index::IndexState::own_tiers`].
    pub(crate) fn own_tiers(&self, view: &View, have: u32) -> Vec<OwnTier> {
        view.index().own_tiers(&self.first_prompt(), have)
    }

    fn first_prompt(&self) -> Query<'_> {
        Query {
            pool: &self.pool.name,
            keys: self.block_keys(),
            prompt_tokens: self.first_prompt_tokens,
            block_size: self.pool.block_size,
            chunks: &[],
        }
    }
}
