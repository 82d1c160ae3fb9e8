//! Clients, and when they send what. Each draws from its own random numbers, so it sends the same in runs that differ otherwise.

use cairn_routing::{Claim, Micros};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use crate::world::{Request, World, keys, seconds};

const BLOCK: u32 = 16;
/// The text with which all prompts with a shared prefix begin.
const DOCUMENT: u64 = 0;
/// Tokens that each further turn adds to a conversation.
const TURN: u32 = 112;
/// A user whose request wasn't served tries again after this time.
const RETRY: Micros = Micros::from_ms(200);

#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Arrivals {
    /// Users who begin within `spread`, and send their next request `pause` after a response.
    Users { count: u32, spread: Micros, pause: Micros },
    /// So many requests per second, at random times.
    Random(f64),
    /// So many requests, at this interval.
    Burst(u32, Micros),
}

impl Arrivals {
    pub const NONE: Self = Self::Burst(0, Micros(0));
    pub const ONCE: Self = Self::Burst(1, Micros(0));

    /// Users without pauses, who begin within a second.
    pub const fn users(count: u32) -> Self {
        Self::Users {
            count,
            spread: seconds(1),
            pause: Micros(0),
        }
    }

    /// One user with pauses.
    pub const fn user(pause: Micros) -> Self {
        Self::Users {
            count: 1,
            spread: Micros(0),
            pause,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Client {
    pub claim: Claim,
    /// `None` if it uses any router.
    pub router: Option<usize>,
    pub start: Micros,
    pub arrivals: Arrivals,
    /// Leading tokens that its prompts share with those of all clients.
    pub shared: u32,
    /// The least and the most tokens of a prompt after those, and of a response.
    pub prompt: [u32; 2],
    pub output: [u32; 2],
    /// Number of requests in each conversation of a user.
    pub turns: u32,
    /// Whether `max_tokens` tells the length of each response.
    pub names_length: bool,
    pub streamed: bool,
    /// Each request has one of them.
    pub adapters: &'static [&'static str],
}

impl Client {
    pub fn new(claim: Claim, arrivals: Arrivals, prompt: u32, output: u32) -> Self {
        Self {
            claim,
            router: None,
            start: Micros(0),
            arrivals,
            shared: 0,
            prompt: [prompt; 2],
            output: [output; 2],
            turns: 1,
            names_length: true,
            streamed: true,
            adapters: &[""],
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
}

/// Lets clients send for a span of time. Their requests have their positions as `client`.
pub fn play(world: &mut World, seed: u64, clients: &[Client], span: Micros) {
    let (mut senders, end) = (Vec::new(), world.now.plus(span));
    for (number, client) in clients.iter().enumerate() {
        let (count, spread) = match client.arrivals {
            Arrivals::Users { count, spread, .. } => (count.into(), spread),
            Arrivals::Random(_) => (1, Micros(0)),
            Arrivals::Burst(count, _) => (count.min(1).into(), Micros(0)),
        };
        senders.extend((0..count).map(|user: u64| Sender {
            number,
            client: *client,
            random: SmallRng::seed_from_u64(seed << 32 ^ world.now.0 << 20 ^ (number as u64) << 12 ^ user),
            next: Next::At(world.now.plus(client.start).plus(Micros(spread.0 * user / count))),
            sent: 0,
            text: 0,
        }));
    }
    while world.now < end {
        senders.iter_mut().for_each(|sender| sender.act(world));
        world.tick();
    }
}

#[derive(Clone, Copy)]
enum Next {
    At(Micros),
    /// This long after the end of a call.
    After(usize, Micros),
    Never,
}

/// One user, or all arrivals of a client without users.
struct Sender {
    number: usize,
    client: Client,
    random: SmallRng,
    next: Next,
    sent: u32,
    /// The text of its conversation.
    text: u64,
}

impl Sender {
    fn act(&mut self, world: &mut World) {
        while let Some(due) = self.due(world).filter(|due| *due <= world.now) {
            let any = self.random.random_range(0..6) % world.routers.len();
            let id = world.send(self.client.router.unwrap_or(any), self.request());
            self.sent += 1;
            self.next = match self.client.arrivals {
                Arrivals::Users { pause, .. } => Next::After(id, pause),
                Arrivals::Random(per_s) => {
                    let gap_s = -(1.0 - self.random.random::<f64>()).ln() / per_s;
                    Next::At(due.plus(Micros((gap_s * 1e6) as u64)))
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
                        .plus(if call.is_served() { pause } else { pause.max(RETRY) }),
                )
            }
            Next::Never => None,
        }
    }

    fn request(&mut self) -> Request {
        let (client, turn) = (self.client, self.sent % self.client.turns);
        if turn == 0 {
            self.text = self.random.random();
        }
        let tokens = client.shared + self.length(client.prompt) + turn * TURN;
        let output = self.length(client.output);
        let mut all = keys(DOCUMENT, client.shared / BLOCK);
        all.extend(keys(self.text, tokens / BLOCK - client.shared / BLOCK));
        Request {
            client: self.number,
            keys: all,
            tokens,
            output,
            max_tokens: client.names_length.then_some(output),
            streamed: client.streamed,
            adapter: client.adapters[self.random.random_range(0..client.adapters.len())].to_owned(),
            claim: client.claim,
            ..Request::default()
        }
    }

    /// Each doubling of a length is as likely as the next.
    fn length(&mut self, [least, most]: [u32; 2]) -> u32 {
        (f64::from(least) * (f64::from(most) / f64::from(least)).powf(self.random.random())) as u32
    }
}
