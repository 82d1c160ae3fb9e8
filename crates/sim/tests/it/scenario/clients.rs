//! Clients, and when they send what. Each user has its own random numbers, so it sends the same in runs that differ otherwise.

use std::ops::Range;

use cairn_fleet::POOL;
use cairn_numbers::mix;
use cairn_routing::{Claim, Micros};

use super::{Dice, Scenario};
use crate::world::{Request, World, keys, seconds};

/// The additional wait of a user who got nothing.
const BACKOFF: Micros = seconds(1);
const BYTES_PER_TOKEN: u64 = 4;
/// The least text after an image, in tokens.
const QUESTION_TOKENS: u32 = 50;

#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Arrivals {
    /// Users who begin within `spread`, and send their next request after a response and a pause within this range.
    Users {
        count: u32,
        spread: Micros,
        pause: [Micros; 2],
    },
    /// Like users, but the pause begins with the request.
    Steady {
        count: u32,
        spread: Micros,
        pause: [Micros; 2],
    },
    /// This number of requests per second, at random times.
    Random(f64),
    /// The same for this time, and then none for as long.
    Waves(f64, Micros),
    /// This number of requests, at this interval.
    Burst(u32, Micros),
}

impl Arrivals {
    pub const NONE: Self = Self::Burst(0, Micros(0));
    pub const ONCE: Self = Self::Burst(1, Micros(0));

    /// Users without pauses, who begin within a second.
    pub const fn users(count: u32) -> Self {
        Self::users_within(count, seconds(1))
    }

    pub const fn users_within(count: u32, spread: Micros) -> Self {
        Self::Users {
            count,
            spread,
            pause: [Micros(0); 2],
        }
    }

    /// One user with pauses.
    pub const fn user(pause: Micros) -> Self {
        Self::Users {
            count: 1,
            spread: Micros(0),
            pause: [pause; 2],
        }
    }
}

/// How a prompt relates to the previous one of its user.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Texts {
    Unique,
    /// Each further turn adds tokens within this range. A conversation ends early before it has the `longest` number.
    Conversations {
        turns: u32,
        added: [u32; 2],
        longest: u32,
    },
    /// The same request again and again.
    Repeated,
}

/// What `max_tokens` says about a response.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Limit {
    None,
    Exact,
    /// The most tokens of any response of the client.
    Most,
}

impl Limit {
    pub fn exact_if(is_named: bool) -> Self {
        if is_named { Self::Exact } else { Self::None }
    }
}

#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Client {
    pub claim: Claim,
    pub pool: &'static str,
    /// The router that gets all requests; `None` for a random router each time.
    pub router: Option<usize>,
    pub start: Micros,
    pub arrivals: Arrivals,
    /// The length of a shared prefix in tokens, and the inclusive range of document ids that supply it. Clients can share documents.
    pub shared: u32,
    pub documents: [u64; 2],
    /// The least and the most tokens of a first prompt after the shared prefix, and of a response.
    pub prompt: [u32; 2],
    pub output: [u32; 2],
    pub texts: Texts,
    /// Whether most of a first prompt after the shared prefix is an image, and so is what each second later turn adds.
    pub has_images: bool,
    /// The prompts in each request, and the choices for each of them.
    pub prompts: u32,
    pub choices: u32,
    pub limit: Limit,
    pub streamed: bool,
    /// The client closes a stream after this percentage of the output, and any request after the timeout.
    pub reads_percent: Option<u32>,
    pub timeout: Option<Micros>,
    /// Each request uses one of these adapters; "" is the base model.
    pub adapters: &'static [&'static str],
    /// See [`Request::errors`].
    pub errors: Option<(u16, f64)>,
}

impl Client {
    pub fn new(claim: Claim, arrivals: Arrivals, prompt: u32, output: u32) -> Self {
        Self {
            claim,
            pool: POOL,
            router: None,
            start: Micros(0),
            arrivals,
            shared: 0,
            documents: [0; 2],
            prompt: [prompt; 2],
            output: [output; 2],
            texts: Texts::Unique,
            has_images: false,
            prompts: 1,
            choices: 1,
            limit: Limit::Exact,
            streamed: true,
            reads_percent: None,
            timeout: None,
            adapters: &[""],
            errors: None,
        }
    }

    pub fn after(self, start: Micros) -> Self {
        Self { start, ..self }
    }

    pub fn through(self, router: usize) -> Self {
        Self {
            router: Some(router),
            ..self
        }
    }

    /// The most tokens of a first prompt.
    pub fn tokens(&self) -> u32 {
        self.shared + self.prompt[1]
    }

    /// Whether the client's prompts have no prefix in common.
    pub fn is_unique(&self) -> bool {
        self.texts == Texts::Unique && self.shared == 0
    }
}

/// The users of a scenario. A request's `client` is the position of its client in the scenario.
pub struct Senders(Vec<Sender>);

impl Senders {
    pub fn new(scenario: &Scenario, now: Micros) -> Self {
        let mut senders = Vec::new();
        for (number, client) in scenario.clients.iter().enumerate() {
            let (count, spread) = match client.arrivals {
                Arrivals::Users { count, spread, .. } | Arrivals::Steady { count, spread, .. } => {
                    (count.into(), spread)
                }
                Arrivals::Random(_) | Arrivals::Waves(..) => (1, Micros(0)),
                Arrivals::Burst(count, _) => (count.min(1).into(), Micros(0)),
            };
            senders.extend((0..count).map(|user: u64| Sender {
                number,
                client: *client,
                spare_routers: scenario.spare_routers,
                dice: Dice::new(mix(scenario.settings.seed) ^ now.0 << 20 ^ (number as u64) << 12 ^ user),
                next: Next::At(now.plus(client.start).plus(Micros(spread.0 * user / count))),
                start: now.plus(client.start),
                sent: 0,
                prompt: Prompt::default(),
                images: Vec::new(),
            }));
        }
        Self(senders)
    }

    pub fn act(&mut self, world: &mut World) {
        self.0.iter_mut().for_each(|sender| sender.act(world));
    }
}

#[derive(Clone, Copy)]
enum Next {
    At(Micros),
    /// This long after the end of a call.
    After(usize, Micros),
    Never,
}

#[derive(Clone, Copy, Default)]
struct Prompt {
    document: u64,
    text: u64,
    tokens: u32,
    /// The turns of the conversation so far; 0 before the first request.
    turn: u32,
}

/// One user, or all arrivals of a client without users.
struct Sender {
    number: usize,
    client: Client,
    spare_routers: usize,
    dice: Dice,
    next: Next,
    start: Micros,
    sent: u32,
    prompt: Prompt,
    /// The blocks of that prompt which are images.
    images: Vec<Range<usize>>,
}

impl Sender {
    fn act(&mut self, world: &mut World) {
        while let Some(due) = self.due(world).filter(|due| *due <= world.now) {
            let any = self.dice.within(0..60) % (world.routers.len() - self.spare_routers);
            let request = self.request(world.engines[0].model.config().block_size);
            let id = world.send(self.client.router.unwrap_or(any), request);
            self.sent += 1;
            let mut draw = |[least, most]: [Micros; 2]| Micros(self.dice.within(least.0..=most.0));
            self.next = match self.client.arrivals {
                Arrivals::Users { pause, .. } => Next::After(id, draw(pause)),
                Arrivals::Steady { pause, .. } => Next::At(due.plus(draw(pause))),
                Arrivals::Random(per_s) => {
                    let gap_s = self.dice.exponential() / per_s;
                    Next::At(due.plus(Micros::from_seconds(gap_s)))
                }
                Arrivals::Waves(per_s, wave) => {
                    let next = due.plus(Micros::from_seconds(self.dice.exponential() / per_s));
                    let is_pause = next.since(self.start).0 / wave.0 % 2 == 1;
                    Next::At(if is_pause { next.plus(wave) } else { next })
                }
                Arrivals::Burst(count, interval) if self.sent < count => Next::At(due.plus(interval)),
                Arrivals::Burst(..) => Next::Never,
            };
        }
    }

    fn due(&self, world: &World) -> Option<Micros> {
        match self.next {
            Next::At(due) => Some(due),
            Next::After(id, pause) => {
                let call = &world.calls[id];
                Some(
                    call.ended?
                        .plus(pause)
                        .plus(call.first_byte.map_or(BACKOFF, |_| Micros(0))),
                )
            }
            Next::Never => None,
        }
    }

    fn next_prompt(&mut self) -> Prompt {
        let (client, last) = (self.client, self.prompt);
        let first = Prompt {
            document: self.dice.within(client.documents[0]..=client.documents[1]),
            text: self.dice.within(0..=u64::MAX),
            tokens: client.shared + self.dice.length(client.prompt),
            turn: 1,
        };
        match client.texts {
            Texts::Unique => first,
            Texts::Repeated => Prompt {
                text: !(self.number as u64),
                tokens: client.tokens(),
                ..first
            },
            Texts::Conversations { turns, added, longest } => {
                let (tokens, turn) = (last.tokens + self.dice.length(added), last.turn + 1);
                let goes_on = (2..=turns).contains(&turn) && tokens < longest;
                if goes_on {
                    Prompt { tokens, turn, ..last }
                } else {
                    first
                }
            }
        }
    }

    /// Makes an image of the tokens that the prompt has gained since it had `earlier` ones, apart from a short question.
    fn add_image(&mut self, mut earlier: u32, block: u32) {
        if self.prompt.turn == 1 {
            self.images.clear();
            earlier = self.client.shared;
        }
        let blocks =
            earlier.div_ceil(block) as usize..(self.prompt.tokens.saturating_sub(QUESTION_TOKENS) / block) as usize;
        if self.client.has_images && self.prompt.turn % 2 == 1 && !blocks.is_empty() {
            self.images.push(blocks);
        }
    }

    fn request(&mut self, block: u32) -> Request {
        let earlier = self.prompt.tokens;
        self.prompt = self.next_prompt();
        self.add_image(earlier, block);
        let (
            client,
            Prompt {
                document, text, tokens, ..
            },
        ) = (self.client, self.prompt);
        let (output, shared_blocks) = (self.dice.length(client.output), client.shared / block);
        Request {
            client: self.number,
            pool: client.pool,
            affinity: text.to_le_bytes().into(),
            prefix: (if client.shared > 0 { document } else { text }).to_le_bytes().into(),
            keys: [
                keys(document, shared_blocks),
                keys(text, tokens / block - shared_blocks),
            ]
            .concat(),
            images: self.images.clone(),
            tokens,
            prompts: client.prompts,
            choices: client.choices,
            output,
            max_tokens: match client.limit {
                Limit::None => None,
                Limit::Exact => Some(output),
                Limit::Most => Some(client.output[1]),
            },
            streamed: client.streamed,
            adapter: self.dice.pick(client.adapters).to_owned(),
            claim: Claim {
                bytes: BYTES_PER_TOKEN * u64::from(tokens),
                ..client.claim
            },
            body: (client.texts == Texts::Repeated).then_some(self.number as u64),
            errors: client.errors,
            leaves_after: client.reads_percent.map(|percent| (output * percent / 100).max(1)),
            timeout: client.timeout,
            ..Request::default()
        }
    }
}
