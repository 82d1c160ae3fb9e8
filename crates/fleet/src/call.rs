//! A client's request, and the record of what happened to it.

use std::sync::Arc;

use cairn_blocks::{BlockKey, Token};
use cairn_index::WorkerId;
use cairn_numbers::mix;
use cairn_routing::{Claim, Failure, Fingerprint, Micros, Refusal, RequestFacts, Shown, Terms};

use crate::engine_model::{CachedTokens, RequestId};
use crate::world::Fetch;

/// The pool of engines and requests that name no other.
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

/// The tokens of a prompt. Only agents need them: they compute the keys from the KV events.
#[derive(Debug)]
pub struct Text {
    /// The whole prompt.
    pub tokens: Vec<Token>,
    /// Its cache salt.
    pub salt: Option<Arc<str>>,
    /// Tokens for each of its keys. The engines' blocks may be larger.
    pub block_tokens: u32,
}

/// What a client sends, and how it behaves afterwards.
#[derive(Clone, Debug)]
pub struct Request {
    /// The caller's number for its sender.
    pub client: usize,
    /// The pool that serves its model.
    pub pool: &'static str,
    /// One for each full block of the prompt. Equal keys mean equal prefixes for the same adapter.
    pub keys: Vec<BlockKey>,
    /// Set only in a world with a control plane.
    pub text: Option<Arc<Text>>,
    /// The keys of the next blocks, which the response fills, as far as a later prompt contains them. Routers don't know them.
    pub answer_keys: Vec<BlockKey>,
    /// Leading tokens that were cached before the world began. Any engine loads them like those of its host's tier.
    pub warm_tokens: u32,
    /// Tokens of the prompt, or of each prompt.
    pub tokens: u32,
    /// The number of its prompts. `keys` belong to the first one, and the others share nothing with it.
    pub prompts: u32,
    /// The number of choices for each prompt. A request with several prompts or choices isn't disaggregated.
    pub choices: u32,
    /// Tokens of the whole response, or of its longest choice. Routers know only `max_tokens`.
    pub output: u32,
    /// The client's limit for the response.
    pub max_tokens: Option<u32>,
    /// Whether its router and its client see each token.
    pub streamed: bool,
    /// Empty for the base model.
    pub adapter: String,
    /// Its class, tenant and targets.
    pub claim: Claim,
    /// The name of its policy; `None` for the pool's.
    pub policy: Option<&'static str>,
    /// The ranks that a trial leaves unused.
    pub spare: Vec<WorkerId>,
    /// Whether the rival of a trial routes it.
    pub is_rival: bool,
    /// The name of its session, if it has one.
    pub affinity: Vec<u8>,
    /// The beginning of its text, for policies that read it.
    pub prefix: Vec<u8>,
    /// Equal for the repetitions of a request; `None` if it is unique.
    pub body: Option<u64>,
    /// The status with which any engine fails it, and the probability of that.
    pub errors: Option<(u16, f64)>,
    /// The client closes its stream after so many tokens. The engine has to report every token for that.
    pub leaves_after: Option<u32>,
    /// The client leaves after this time.
    pub timeout: Option<Micros>,
}

impl Default for Request {
    fn default() -> Self {
        Self {
            client: 0,
            pool: POOL,
            keys: Vec::new(),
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

/// How a call has ended for its client.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// The client has the whole response.
    Served {
        /// Prompt tokens that no engine had to compute.
        cached_tokens: u32,
    },
    /// The client has left.
    Left,
    /// Its engine has aborted it, or its router has after all engines aborted theirs.
    Aborted,
    /// Its router has refused it.
    Refused(Refusal),
    /// Its last attempt has failed, or its router has died.
    Failed,
}

/// Where a call is.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum State {
    /// Its router is deciding about its first or next attempt.
    #[default]
    Undecided,
    /// In its router's queue.
    Waiting,
    /// On this engine.
    Running(usize),
    /// Nowhere any more.
    Ended(Outcome),
}

/// A request on its way, or after its end.
#[derive(Debug, Default)]
pub struct Call {
    /// Its position in [`crate::World::calls`].
    pub id: usize,
    /// The router that got it.
    pub router: usize,
    /// What its client has sent.
    pub request: Request,
    /// Where it is.
    pub state: State,
    /// Whether a router has made it, to move a conversation.
    pub is_copy: bool,
    /// When its router got it.
    pub arrived: Micros,
    /// Whether it has waited in its router's queue.
    pub was_queued: bool,
    /// When its first attempt began, and on which engine.
    pub sent: Option<(Micros, usize)>,
    /// When its client got the first byte of the response.
    pub first_byte: Option<Micros>,
    /// When it has ended.
    pub ended: Option<Micros>,
    /// Number of attempts that an engine has answered with an error.
    pub errors: u32,
    /// Number of attempts whose KV transfer has failed.
    pub failed_transfers: u32,
    /// How the latest of its failed attempts has ended.
    pub failure: Option<Failure>,
    /// Engine time of all attempts: their prefills, and their shares of later steps. Only engines that report every token count it.
    pub engine_s: f64,
    /// What its router expected of the latest attempt. The further fields also describe that attempt.
    pub estimate: Terms,
    /// The engine that computes the prompt.
    pub prefill_engine: usize,
    /// The engine that generates the output. It is another one if the request is split.
    pub decode_engine: usize,
    /// Prompt tokens that the first of these hadn't cached, as far as routers knew.
    pub new_tokens: u32,
    /// Prompt tokens that it really found in caches; set when it has done its part.
    pub cached: Option<CachedTokens>,
    /// When the first output token was generated. Without a stream, neither router nor client see that.
    pub first_token: Option<Micros>,
    /// Output tokens so far.
    pub generated: u32,
    /// The steps that have generated them. A stream has one event for each.
    pub output_steps: u32,
    /// Unique among all calls, even if its id is used again.
    pub(crate) number: u64,
    /// Unique among all attempts. Its lower half is the id.
    pub(crate) job: u64,
    pub(crate) fetch: Option<Fetch>,
    pub(crate) siblings: crate::world::sequences::Siblings,
}

impl Call {
    /// `None` while it is open.
    #[must_use]
    pub fn outcome(&self) -> Option<&Outcome> {
        match &self.state {
            State::Ended(outcome) => Some(outcome),
            State::Undecided | State::Waiting | State::Running(_) => None,
        }
    }

    /// Whether its client has the whole response.
    #[must_use]
    pub fn is_served(&self) -> bool {
        matches!(self.outcome(), Some(Outcome::Served { .. }))
    }

    /// Whether two engines share its latest attempt.
    #[must_use]
    pub fn is_split(&self) -> bool {
        self.prefill_engine != self.decode_engine
    }

    /// When it stopped waiting in its router.
    #[must_use]
    pub fn waited_until(&self) -> Micros {
        self.sent.map(|(at, _)| at).or(self.ended).unwrap_or(Micros(u64::MAX))
    }

    /// Its times and its outcome, in one line.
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

    /// Whether it is with the prefill engine of a split.
    pub(crate) fn is_prefilling(&self) -> bool {
        self.is_split() && self.cached.is_none()
    }

    /// What its router has seen of its output.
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

    /// What its router knows of it.
    pub(crate) fn facts(&self, block_tokens: u32, may_split: bool) -> RequestFacts<'_> {
        let request = &self.request;
        RequestFacts {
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
