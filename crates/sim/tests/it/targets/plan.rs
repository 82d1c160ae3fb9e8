//! Draws a fleet, classes with their targets, and clients from a seed.

use std::fmt;

use cairn_fleet::engine_model::ModelConfig;
use cairn_routing::{Claim, Micros};

use super::stage::{cache_shared_prefix, claim, engine, fleet, teach};
use crate::scenario::shapes::Shape;
use crate::scenario::{Arrivals, Client, Dice, Limit, Run};
use crate::world::{Settings, seconds};

const DURATION: Micros = seconds(80);
/// Seconds to compute the shared prefix, which is longer than the shortest deadline.
const SHARED_S: f64 = 4.0;

/// What a client does.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    /// Keeps one or two short streams running for each engine.
    Streams,
    /// Keeps one short stream running in the whole fleet.
    Stream,
    /// Sends a long prompt now and then.
    Prompts,
    /// Has enough users with short prompts to double the step time.
    Flood,
    /// Has enough users with long prompts to keep all engines computing them.
    LongFlood,
    /// The same with responses of one step, and enough users for all stages and ranks.
    Documents,
    /// Sends short chats at a rate that makes steps about twice as long.
    Peak,
    /// Continues a long conversation, whose prefix one engine has cached.
    Turns,
    /// Keeps short streams running on that prefix.
    Readers,
    /// Sends a few tiny requests, and no more.
    Rare,
}

#[derive(Clone, PartialEq, Debug)]
pub struct Plan {
    pub seed: u64,
    routers: usize,
    engines: usize,
    pub engine: ModelConfig,
    pub shape: Shape,
    /// Whether requests may wait in the routers.
    pub has_queue: bool,
    /// Whether the routers have seen some requests before the clients come.
    pub is_taught: bool,
    pub kinds: Vec<Kind>,
    pub clients: Vec<Client>,
}

/// What a world is about. Few worlds of any kind have idle engines next to long prompts, or floods without any target.
#[derive(Clone, Copy, PartialEq)]
enum Theme {
    Any,
    /// Long prompts can pause the streams of a group, or go to an idle one.
    Pauses,
    /// The queue alone decides how many prompts an engine has.
    Depth,
}

impl Theme {
    fn draw(dice: &mut Dice, shape: Shape) -> Self {
        match (shape.ranks, shape.stages) {
            (1, 1) => Self::Any,
            (1, _) => dice.pick(&[Self::Any, Self::Depth, Self::Depth]),
            _ => dice.pick(&[Self::Any, Self::Any, Self::Pauses, Self::Pauses, Self::Depth]),
        }
    }

    fn classes(self, dice: &mut Dice, has_deadline: bool) -> Vec<(i32, &'static [Kind])> {
        match self {
            Self::Any => classes(dice, has_deadline),
            Self::Pauses => vec![(0, &[Kind::Stream]), (dice.pick(&[0, -10]), &[Kind::Prompts])],
            Self::Depth => vec![(dice.pick(&[0, 10]), &[Kind::Stream]), (0, &[Kind::Documents])],
        }
    }

    /// `token_s` is the time of a token on an idle engine.
    fn targets_ms(self, dice: &mut Dice, kind: Kind, token_s: f64) -> [u64; 2] {
        match self {
            Self::Any => targets_ms(dice, kind, token_s),
            Self::Pauses => [10_000, (1.5e3 * token_s).ceil() as u64],
            Self::Depth => [0, 0],
        }
    }
}

impl Plan {
    pub fn draw(seed: u64) -> Self {
        let dice = &mut Dice::new(seed);
        let (step_s, doubling_batch) = (dice.pick(&[0.015, 0.02, 0.03]), dice.pick(&[20.0, 40.0, 60.0]));
        let shape = Shape::draw(seed);
        let mut plan = Self {
            seed,
            shape,
            has_queue: true,
            routers: dice.pick(&[1, 1, 2, 2, 3]),
            engines: dice.pick(&[2, 2, 3, 4]),
            // Memory is plentiful, so that only targets make requests wait for running responses.
            engine: ModelConfig {
                gpu_blocks: 24_000,
                ..engine(step_s, step_s / doubling_batch, dice.pick(&[1e-4, 2e-4]))
            },
            is_taught: dice.chance(0.7),
            kinds: Vec::new(),
            clients: Vec::new(),
        };
        plan.engine.timing = shape.apply(plan.engine.timing);
        let theme = Theme::draw(dice, shape);
        let deadline = dice
            .chance(if theme == Theme::Any { 0.25 } else { 0.0 })
            .then(|| Micros::from_ms(dice.pick(&[2_500, 2_500, 10_000])));
        for (class, kinds) in theme.classes(dice, deadline.is_some()) {
            let targets_ms = theme.targets_ms(dice, kinds[0], step_s / shape.accepted);
            let claim = Claim {
                deadline,
                ..claim(class, targets_ms)
            };
            for kind in kinds {
                let client = Client {
                    router: dice.chance(0.7).then(|| dice.within(0..plan.routers)),
                    limit: Limit::exact_if(dice.chance(0.5)),
                    ..plan.client(dice, *kind, claim)
                };
                plan.kinds.push(*kind);
                plan.clients.push(client);
            }
        }
        plan
    }

    /// A fleet with two routers, which the clients use in turn. The seed decides only the details of the clients.
    pub fn with_clients(
        seed: u64,
        engines: usize,
        prefill_token_s: f64,
        shape: Shape,
        clients: &[(Kind, Claim)],
    ) -> Self {
        let mut plan = Self {
            seed,
            shape,
            has_queue: true,
            routers: 2,
            engines,
            engine: ModelConfig {
                gpu_blocks: 24_000,
                ..engine(0.03, 0.0005, prefill_token_s)
            },
            is_taught: true,
            kinds: clients.iter().map(|(kind, _)| *kind).collect(),
            clients: Vec::new(),
        };
        plan.engine.timing = shape.apply(plan.engine.timing);
        let dice = &mut Dice::new(seed);
        plan.clients = clients
            .iter()
            .enumerate()
            .map(|(at, (kind, claim))| plan.client(dice, *kind, *claim).through(at % 2))
            .collect();
        plan
    }

    /// The same plan with a change to each client.
    pub fn twin(&self, change: impl Fn(Kind, &mut Client)) -> Self {
        let mut twin = self.clone();
        (self.kinds.iter().zip(&mut twin.clients)).for_each(|(kind, client)| change(*kind, client));
        twin
    }

    pub fn run(&self) -> Run {
        let settings = Settings {
            seed: self.seed,
            routers: self.routers,
            queue: Settings::default().queue.filter(|_| self.has_queue),
            ..Settings::default()
        };
        let mut world = fleet(&settings, self.engines, self.engine, &[]);
        if self.is_taught {
            teach(&mut world, Claim::default(), 24);
        }
        if self.kinds.contains(&Kind::Turns) {
            cache_shared_prefix(&mut world, Claim::default(), self.tokens_in(SHARED_S));
        }
        Run::new(world, self.seed, &self.clients, DURATION)
    }

    fn client(&self, dice: &mut Dice, kind: Kind, claim: Claim) -> Client {
        let (timing, engines) = (self.engine.timing, self.engines as u32);
        let doubling_batch = (timing.step_base_s / timing.decode_s(0)) as u32;
        // Clients name their responses' lengths in steps.
        let (workers, tokens) = (engines * timing.ranks, |steps| {
            (f64::from(steps) * timing.accepted) as u32
        });
        let start = seconds(dice.pick(&[0, 0, 2, 5]));
        let client = |arrivals, prompt, output: [u32; 2]| Client {
            prompt,
            output: output.map(tokens),
            ..Client::new(claim, arrivals, 1, 1).after(start)
        };
        let long = [self.tokens_in(0.4), self.tokens_in(dice.pick(&[0.5, 1.0]))];
        match kind {
            Kind::Streams => {
                let (running, output) = (engines * dice.pick(&[1, 2]), dice.pick(&[[40, 40], [30, 120]]));
                let response_s = timing.step_base_s * mean(output);
                let all = [
                    Arrivals::users(running),
                    Arrivals::Random(f64::from(running) / response_s),
                ];
                client(dice.pick(&all), [20, 100], output)
            }
            Kind::Stream => client(Arrivals::users(1), [20, 100], [30, 60]),
            Kind::Prompts => client(Arrivals::Random(0.2 * f64::from(engines)), long, [2, 20]),
            Kind::Flood => Client {
                streamed: dice.chance(0.5),
                ..client(Arrivals::users(workers * doubling_batch * 5 / 4), [20, 100], [40, 120])
            },
            Kind::LongFlood => Client {
                streamed: dice.chance(0.5),
                ..client(Arrivals::users(engines * 6), long, [10, 50])
            },
            Kind::Documents => {
                let prompt = [self.tokens_in(0.8), self.tokens_in(2.0)];
                client(Arrivals::users(3 * workers * timing.stages), prompt, [1, 1])
            }
            Kind::Peak => {
                let (prompt, output) = ([100, 600], [40, 200]);
                let experts_s = timing.expert_token_s * (mean(prompt) + f64::from(1 + timing.drafts) * mean(output));
                let request_s = timing.prefill_token_s * mean(prompt) + timing.decode_s(400) * mean(output) + experts_s;
                let per_s = dice.pick(&[0.4, 0.5]) * f64::from(engines) / request_s;
                client(Arrivals::Random(per_s), prompt, output)
            }
            Kind::Turns => Client {
                shared: self.tokens_in(SHARED_S),
                ..client(Arrivals::user(seconds(1)), [self.tokens_in(0.18); 2], [2, 4])
            },
            Kind::Readers => Client {
                shared: self.tokens_in(0.8 * SHARED_S),
                ..client(Arrivals::users(dice.pick(&[3, 6])), [20, 20], [15, 30])
            },
            Kind::Rare => {
                let arrivals = Arrivals::Burst(dice.pick(&[1, 1, 3]), seconds(15));
                client(arrivals, [10, 30], [2, 4]).after(seconds(dice.pick(&[0, 10, 20])))
            }
        }
    }

    /// The length of a prompt that takes this time.
    fn tokens_in(&self, prefill_s: f64) -> u32 {
        let timing = &self.engine.timing;
        let (linear, square) = (
            timing.prefill_token_s + timing.expert_token_s,
            timing.prefill_pair_s / 2.0,
        );
        (((linear * linear + 4.0 * square * prefill_s).sqrt() - linear) / (2.0 * square)) as u32
    }
}

/// Two or three classes with the kinds of their clients, the highest first. Higher classes tend to send less.
fn classes(dice: &mut Dice, has_deadline: bool) -> Vec<(i32, &'static [Kind])> {
    use Kind::{Flood, LongFlood, Peak, Prompts, Rare, Readers, Streams, Turns};
    let upper: [&[Kind]; 7] = [
        &[Streams],
        &[Streams],
        &[Streams],
        &[Prompts],
        &[Streams, Prompts],
        &[Rare],
        &[Peak],
    ];
    let lower: [&[Kind]; 7] = [
        &[Flood],
        &[Flood],
        &[Flood],
        &[LongFlood],
        &[Streams],
        &[Peak],
        &[Streams, Prompts],
    ];
    let numbers: &[i32] = dice.pick(&[
        &[10, 0][..],
        &[10, -10],
        &[0, -10],
        &[10, 0, -10],
        &[10, 5, 0],
        &[0, -5, -10],
    ]);
    let mut kinds: Vec<_> = numbers[1..].iter().map(|_| dice.pick(&upper)).collect();
    kinds.push(dice.pick(&lower));
    if dice.chance(if has_deadline { 0.6 } else { 0.1 }) {
        kinds[0] = &[Turns, Readers];
    } else if dice.chance(0.15) {
        kinds[0] = &[Rare];
    }
    numbers.iter().copied().zip(kinds).collect()
}

/// A class's TTFT and TPOT SLOs in ms. Any class can have any, but floods often have none.
fn targets_ms(dice: &mut Dice, kind: Kind, token_s: f64) -> [u64; 2] {
    let has_none = match kind {
        Kind::Flood | Kind::LongFlood | Kind::Documents => dice.chance(0.45),
        Kind::Streams | Kind::Stream | Kind::Prompts | Kind::Peak | Kind::Turns | Kind::Readers => dice.chance(0.15),
        Kind::Rare => false,
    };
    let first_ms = dice.pick(&[0, 0, 0, 1_000, 3_000, 10_000]);
    let steps = dice.pick(&[0.0, 1.3, 1.3, 1.5, 1.5, 1.75, 2.5, 5.0]);
    if has_none {
        [0, 0]
    } else {
        [first_ms, (1e3 * token_s * steps) as u64]
    }
}

/// The mean of the lengths that a client draws.
fn mean(lengths: [u32; 2]) -> f64 {
    let [least, most] = lengths.map(f64::from);
    if least < most {
        (most - least) / (most / least).ln()
    } else {
        least
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let timing = self.engine.timing;
        let costs_ms = [timing.step_base_s, timing.decode_sequence_s, timing.prefill_token_s].map(|cost| 1e3 * cost);
        let (engines, routers, is_taught) = (self.engines, self.routers, self.is_taught);
        write!(
            f,
            "  {engines} engines (step, sequence, prompt token: {costs_ms:.2?} ms), "
        )?;
        write!(f, "{routers} routers, taught: {is_taught}, {:?}", self.shape)?;
        for (number, (kind, client)) in self.kinds.iter().zip(&self.clients).enumerate() {
            write!(f, "\n  client {number}, {kind:?}: {client:?}")?;
        }
        Ok(())
    }
}
