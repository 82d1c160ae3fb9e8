//! A client's request, and the record of what happened to it.

use cairn_blocks::BlockKey;
use cairn_index::WorkerId;
use cairn_routing::{Attempts, Claim, Failure, Micros, QueueId, Refusal, Ticket};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

/// The keys of a text's first blocks. Different texts have none in common.
pub fn keys(text: u64, blocks: u32) -> Vec<BlockKey> {
    let mut random = SmallRng::seed_from_u64(text);
    (0..blocks).map(|_| BlockKey(random.random())).collect()
}

#[derive(Clone, Debug, Default)]
pub struct Request {
    /// The test's number for its sender.
    pub client: usize,
    /// One for each full block of the prompt.
    pub keys: Vec<BlockKey>,
    pub tokens: u32,
    /// Tokens of the whole response. Routers know only `max_tokens`.
    pub output: u32,
    pub max_tokens: Option<u32>,
    pub streamed: bool,
    pub adapter: &'static str,
    pub claim: Claim,
    /// Equal for the repetitions of a request; `None` if it is unique.
    pub body: Option<u64>,
    /// The client closes its stream after so many tokens.
    pub leaves_after: Option<u32>,
    /// The client leaves after this time.
    pub timeout: Option<Micros>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Outcome {
    Served { cached_tokens: u32 },
    Left,
    Aborted,
    Refused(Refusal),
    Failed,
}

#[derive(Debug, Default)]
pub enum State {
    /// Its router is deciding.
    #[default]
    Undecided,
    Waiting(QueueId),
    /// On this engine.
    Running(usize, Box<Ticket>),
    /// An attempt has failed, and it may get another one.
    Failing(WorkerId, Failure),
    Ended(Outcome),
}

#[derive(Debug, Default)]
pub struct Call {
    pub id: usize,
    pub router: usize,
    pub request: Request,
    pub state: State,
    /// Whether a router has made it, to move a conversation.
    pub is_copy: bool,
    pub arrived: Micros,
    /// When its first attempt began, and on which engine.
    pub sent: Option<(Micros, usize)>,
    pub first_byte: Option<Micros>,
    pub ended: Option<Micros>,
    /// Prompt tokens that the engine of its latest attempt hadn't cached.
    pub new_tokens: u32,
    /// Output tokens of its latest attempt.
    pub generated: u32,
    /// Engine time of all attempts: their prefills, and their shares of later steps.
    pub engine_s: f64,
    pub(super) attempts: Attempts,
    /// Whether its router has seen output since it last looked.
    pub(super) has_output: bool,
}

impl Call {
    pub(super) fn new(id: usize, router: usize, arrived: Micros, request: Request) -> Self {
        Self {
            id,
            router,
            request,
            arrived,
            ..Self::default()
        }
    }

    pub fn outcome(&self) -> Option<&Outcome> {
        match &self.state {
            State::Ended(outcome) => Some(outcome),
            State::Undecided | State::Waiting(_) | State::Running(..) | State::Failing(..) => None,
        }
    }

    pub fn is_served(&self) -> bool {
        matches!(self.outcome(), Some(Outcome::Served { .. }))
    }

    pub fn history(&self) -> String {
        let [sent, first_byte, ended] = [self.sent.map(|(at, _)| at), self.first_byte, self.ended]
            .map(|at| at.map_or("-".to_owned(), |at| format!("{:.2}", at.ms() / 1e3)));
        let (engine, outcome) = (self.sent.map(|(_, engine)| engine), self.outcome());
        format!(
            "sent {sent} to {engine:?}, first byte {first_byte}, end {ended}, used {:.2} s, {outcome:?}",
            self.engine_s
        )
    }

    /// When it stopped waiting in its router.
    pub fn waited_until(&self) -> Micros {
        self.sent.map(|(at, _)| at).or(self.ended).unwrap_or(Micros(u64::MAX))
    }
}

impl std::fmt::Display for Call {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (
            Request {
                client, tokens, claim, ..
            },
            arrived_s,
        ) = (&self.request, self.arrived.ms() / 1e3);
        write!(
            f,
            "call {} (client {client}, class {}, {tokens} tokens, at router {} since {arrived_s} s)",
            self.id, claim.class, self.router
        )
    }
}
