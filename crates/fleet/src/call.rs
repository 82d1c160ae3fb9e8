//! A client's request, and the record of the request's progress and outcome.

use std::ops::Range;
use std::sync::Arc;

use cairn_blocks::{BlockKey, Token};
use cairn_index::WorkerId;
use cairn_numbers::mix;
use cairn_routing::{Claim, Failure, Fingerprint, KeySource, Micros, Refusal, RequestFacts, Shown, Terms};

use crate::engine_model::{CachedTokens, RequestId};
use crate::pictured::Pictured;
use crate::world::Fetch;

/// The default pool of engines and requests.
pub const POOL: &str = "pool";
/// The length that a router assumes for a response, unless the request's limit is lower.
const EXPECTED_OUTPUT: u32 = 256;
/// Bytes of text for each output token, as in English.
const BYTES_PER_TOKEN: u32 = 4;

/// The keys of a text's first blocks. Different texts have none in common.
#[must_use]
pub fn keys(text: u64, blocks: u32) -> Vec<BlockKey> {
    let first = mix(text);
    (0..blocks)
        .map(|block| BlockKey(mix(first ^ u64::from(block))))
        .collect()
}

/// The tokens of a prompt. Only agents need tokens, to compute the keys from KV events.
#[derive(Debug)]
pub struct Text {
    /// The whole prompt.
    pub tokens: Vec<Token>,
    /// The cache salt.
    pub salt: Option<Arc<str>>,
    /// Tokens per block key. The engines' blocks may be larger.
    pub block_tokens: u32,
}

/// A client's request, with the client's later behaviour.
#[derive(Clone, Debug)]
pub struct Request {
    /// The caller's id for the sending client.
    pub client: usize,
    /// The pool that serves the requested model.
    pub pool: &'static str,
    /// A key for each full block of the prompt. Equal keys mean equal prefixes for the same adapter.
    pub keys: Vec<BlockKey>,
    /// The ranges of `keys` that are images, in order. Routers see neither their sizes nor any block key from the first one on.
    pub images: Vec<Range<usize>>,
    /// Set only in a world with a control plane.
    pub text: Option<Arc<Text>>,
    /// The keys of the blocks that the response fills, as far as a later prompt repeats the response. Routers don't see
    /// these keys.
    pub answer_keys: Vec<BlockKey>,
    /// Leading tokens that were cached before the world began. Any engine loads these tokens as if from the host's
    /// tier.
    pub warm_tokens: u32,
    /// Tokens of the prompt, or of each prompt.
    pub tokens: u32,
    /// The number of prompts. `keys` describes the first prompt, and the other prompts share no prefix.
    pub prompts: u32,
    /// The number of choices for each prompt. A request with several prompts or choices isn't disaggregated.
    pub choices: u32,
    /// Tokens of the whole response, or of the longest choice. Routers know only `max_tokens`.
    pub output: u32,
    /// The client's limit for the response, in tokens.
    pub max_tokens: Option<u32>,
    /// Whether the response is streamed, so that router and client see each token.
    pub streamed: bool,
    /// The LoRA adapter; empty for the base model.
    pub adapter: String,
    /// The priority class, tenant and SLOs.
    pub claim: Claim,
    /// The name of the routing policy; `None` for the pool's.
    pub policy: Option<&'static str>,
    /// The ranks that a trial leaves unused.
    pub spare: Vec<WorkerId>,
    /// Whether the rival of a trial routes the request.
    pub is_rival: bool,
    /// The session id; empty without a session.
    pub affinity: Vec<u8>,
    /// The beginning of the prompt's text, for policies that route by text.
    pub prefix: Vec<u8>,
    /// Identifies the body, and is equal for the repetitions of a request; `None` for a unique request.
    pub body: Option<u64>,
    /// The HTTP status with which any engine fails the request, and the probability of the failure.
    pub errors: Option<(u16, f64)>,
    /// Number of output tokens after which the client closes the stream. The engine must report every token.
    pub leaves_after: Option<u32>,
    /// The client disconnects after this time.
    pub timeout: Option<Micros>,
}

impl Default for Request {
    fn default() -> Self {
        Self {
            client: 0,
            pool: POOL,
            keys: Vec::new(),
            images: Vec::new(),
            text: None,
            answer_keys: Vec::new(),
            warm_tokens: 0,
            tokens: 0,
            prompts: 1,
            choices: 1,
            output: 0,
            max_tokens: None,
            streamed: false,
            adapter: String::new(),
            claim: Claim::default(),
            policy: None,
            spare: Vec::new(),
            is_rival: false,
            affinity: Vec::new(),
            prefix: Vec::new(),
            body: None,
            errors: None,
            leaves_after: None,
            timeout: None,
        }
    }
}

impl Request {
    /// The keys that a router can look up in the index.
    pub(crate) fn known_keys(&self) -> &[BlockKey] {
        &self.keys[..self.images.first().map_or(self.keys.len(), |image| image.start)]
    }
}

/// The outcome of a call, as the client sees it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// The client has the whole response.
    Served {
        /// Prompt tokens that no engine had to compute.
        cached_tokens: u32,
    },
    /// The client has disconnected.
    Left,
    /// The engine aborted the request, or the router did after an abort on all engines.
    Aborted,
    /// The router rejected the request.
    Refused(Refusal),
    /// The last attempt failed, or the router died.
    Failed,
}

/// The state of a call.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum State {
    /// The router is deciding about the first or next attempt.
    #[default]
    Undecided,
    /// Waiting in the router's queue.
    Waiting,
    /// Running on the engine at this position.
    Running(usize),
    /// Finished, with this outcome.
    Ended(Outcome),
}

/// The record of an open or finished request.
#[derive(Debug, Default)]
pub struct Call {
    /// The call's position in [`crate::World::calls`].
    pub id: usize,
    /// The router that received the request.
    pub router: usize,
    /// The client's request.
    pub request: Request,
    /// The current state.
    pub state: State,
    /// Whether the call is a copy that a router sent to hand a conversation over.
    pub is_copy: bool,
    /// Time of arrival at the router.
    pub arrived: Micros,
    /// Whether the request has waited in the router's queue.
    pub was_queued: bool,
    /// When the first attempt began, and on which engine.
    pub sent: Option<(Micros, usize)>,
    /// When the client got the first byte of the response.
    pub first_byte: Option<Micros>,
    /// When the call ended.
    pub ended: Option<Micros>,
    /// Number of attempts that an engine has answered with an error.
    pub errors: u32,
    /// Number of attempts whose KV transfer has failed.
    pub failed_transfers: u32,
    /// The failure of the latest failed attempt.
    pub failure: Option<Failure>,
    /// Engine time of all attempts in seconds: prefills and shares of decode steps. Only engines that report every
    /// token count this time.
    pub engine_s: f64,
    /// The router's cost estimate for the latest attempt. The further fields also describe that attempt.
    pub estimate: Terms,
    /// The engine that computes the prompt.
    pub prefill_engine: usize,
    /// The engine that generates the output; differs from `prefill_engine` for a disaggregated request.
    pub decode_engine: usize,
    /// Prompt tokens that the prefill engine hadn't cached, as far as routers knew.
    pub new_tokens: u32,
    /// Prompt tokens that the prefill engine really found in caches; set when that engine is done.
    pub cached: Option<CachedTokens>,
    /// The part of the cached tokens that came from a peer.
    pub fetched: Option<FetchedBlocks>,
    /// When the first output token was generated. Without a stream, neither router nor client see that.
    pub first_token: Option<Micros>,
    /// Output tokens so far.
    pub generated: u32,
    /// Number of steps that produced output. A stream has an event per step.
    pub output_steps: u32,
    /// Unique among all calls, even if `id` is reused.
    pub(crate) number: u64,
    /// Unique among all attempts. The lower 32 bits are the call's id.
    pub(crate) job: u64,
    pub(crate) fetch: Option<Fetch>,
    /// The rank that the attempt names as the source of a peer fetch.
    pub(crate) peer: Option<usize>,
    /// `None` without images.
    pub(crate) pictured: Option<Box<Pictured>>,
    pub(crate) siblings: crate::world::sequences::Siblings,
}

/// The result of a peer fetch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FetchedBlocks {
    /// The rank that sent the blocks.
    pub source: usize,
    /// The tokens in the blocks.
    pub tokens: u32,
}

impl Call {
    /// The outcome; `None` while the call is open.
    #[must_use]
    pub fn outcome(&self) -> Option<&Outcome> {
        match &self.state {
            State::Ended(outcome) => Some(outcome),
            State::Undecided | State::Waiting | State::Running(_) => None,
        }
    }

    /// Whether the client has the whole response.
    #[must_use]
    pub fn is_served(&self) -> bool {
        matches!(self.outcome(), Some(Outcome::Served { .. }))
    }

    /// Whether the latest attempt is disaggregated.
    #[must_use]
    pub fn is_split(&self) -> bool {
        self.prefill_engine != self.decode_engine
    }

    /// When the request stopped waiting in the router.
    #[must_use]
    pub fn waited_until(&self) -> Micros {
        self.sent.map(|(at, _)| at).or(self.ended).unwrap_or(Micros(u64::MAX))
    }

    /// The call's times and outcome, as a line of text.
    #[must_use]
    pub fn history(&self) -> String {
        let [sent, first_byte, ended] = [self.sent.map(|(at, _)| at), self.first_byte, self.ended]
            .map(|at| at.map_or("-".to_owned(), |at| format!("{:.2}", at.as_seconds())));
        let (engine, outcome) = (self.sent.map(|(_, engine)| engine), self.outcome());
        format!(
            "sent {sent} to {engine:?}, first byte {first_byte}, end {ended}, used {:.2} s, {outcome:?}",
            self.engine_s
        )
    }

    /// The id of the call that an engine knows by this name.
    pub(crate) fn id_of(job: RequestId) -> usize {
        job.0 as u32 as usize
    }

    /// Whether a disaggregated request is still on the prefill engine.
    pub(crate) fn is_prefilling(&self) -> bool {
        self.is_split() && self.cached.is_none()
    }

    /// The output that the router has seen.
    pub(crate) fn shown(&self) -> Shown {
        // Without a stream, a router reads the text only to find the longest of several sequences, at the end.
        let has_several_texts = self.siblings.generated > 0 && self.cached.is_some();
        if !self.request.streamed && !has_several_texts {
            return Shown::default();
        }
        let events = if self.request.streamed { self.output_steps } else { 0 };
        Shown {
            text_bytes: self.generated.saturating_mul(BYTES_PER_TOKEN),
            all_text_bytes: (self.generated.saturating_add(self.siblings.generated)).saturating_mul(BYTES_PER_TOKEN),
            ..Shown::of_events(events)
        }
    }

    /// The facts that the router knows about the request.
    pub(crate) fn facts(&self, block_tokens: u32, may_split: bool) -> RequestFacts<'_> {
        let request = &self.request;
        let facts = RequestFacts {
            pool: request.pool,
            adapter: &request.adapter,
            prompt_tokens: request.tokens.saturating_mul(request.prompts),
            longest_prompt: if request.prompts > 1 { request.tokens } else { 0 },
            prompts: request.prompts,
            choices: request.choices,
            block_tokens: request.text.as_ref().map_or(block_tokens, |text| text.block_tokens),
            keys: &request.keys,
            affinity: &request.affinity,
            prefix: &request.prefix,
            expected_output: request.max_tokens.unwrap_or(EXPECTED_OUTPUT).min(EXPECTED_OUTPUT),
            max_output: request.max_tokens.unwrap_or(0),
            streamed: request.streamed,
            policy: request.policy,
            is_rival: request.is_rival,
            excluded: &request.spare,
            spare: &request.spare,
            may_split: may_split && (request.prompts, request.choices) == (1, 1),
            fingerprint: Fingerprint(request.body.map_or(self.number, |body| !body)),
            ..RequestFacts::default()
        };
        let Some(pictured) = &self.pictured else { return facts };
        RequestFacts {
            prompt_tokens: pictured.media.prompt_tokens(),
            keys: &pictured.keys,
            media: Some(&pictured.media),
            key_source: KeySource::PartialTokens,
            ..facts
        }
    }
}

impl std::fmt::Display for Call {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Request {
            client, tokens, claim, ..
        } = &self.request;
        write!(
            f,
            "call {} (client {client}, class {}, {tokens} tokens, at router {} since {} s)",
            self.id,
            claim.class,
            self.router,
            self.arrived.as_seconds()
        )
    }
}
