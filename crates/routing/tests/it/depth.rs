//! The queue before workers that compute several prompts at once.

mod engine;

use std::collections::BTreeMap;

use cairn_index::{WorkerId, WorkerOverlap};
use cairn_routing::{
    Action, Claim, Micros, QueueId, RequestEvent, RequestFacts, ResponseEvent, Routing, Setting, Ticket, WorkerEvent,
};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use crate::fixtures::{Drive, named, request, served, workers};
use engine::{Engine, Shape, TOKEN_US};

const NOTHING_CACHED: &[WorkerOverlap] = &[];
const WORKER: WorkerId = WorkerId(0);
const TICK: Micros = Micros::from_ms(20);

#[derive(Clone, Copy, Debug)]
struct Case {
    shape: Shape,
    /// Prompts have one of these lengths.
    prompts: &'static [u32],
    output: u32,
    streamed: bool,
    routers: usize,
    /// The prefill work that arrives, as a share of what all stages and ranks can do.
    load: f64,
    /// The sequence slots that the worker is said to have.
    named_slots: u32,
}

const CASE: Case = Case {
    shape: Shape::ORDINARY,
    prompts: &[7_500],
    output: 2,
    streamed: true,
    routers: 1,
    load: 0.6,
    named_slots: 0,
};

struct Call {
    router: usize,
    tokens: u32,
    arrived: Micros,
    ticket: Option<Ticket>,
    first_token: Option<Micros>,
}

struct Run {
    case: Case,
    now: Micros,
    random: SmallRng,
    engine: Engine,
    routers: Vec<(Routing, BTreeMap<QueueId, usize>)>,
    calls: Vec<Call>,
    next_arrival: Micros,
    /// The prompts in the engine at each tick.
    prompts: Vec<usize>,
}

impl Run {
    fn new(case: Case, has_queue: bool) -> Self {
        let mut facts = workers(1);
        facts[0].max_num_seqs = case.named_slots;
        let router = |number: usize| {
            let mut routing = named(&number.to_string(), number as u64, &facts);
            if !has_queue {
                routing.configure(Setting::Queue(None)).unwrap();
            }
            (routing, BTreeMap::new())
        };
        Self {
            case,
            now: Micros(0),
            random: SmallRng::seed_from_u64(1),
            engine: Engine::new(case.shape),
            routers: (0..case.routers).map(router).collect(),
            calls: Vec::new(),
            next_arrival: Micros(0),
            prompts: Vec::new(),
        }
    }

    fn play(mut self, seconds: u64) -> Self {
        self.prompts.clear();
        for _ in 0..seconds * 1_000_000 / TICK.0 {
            self.now = self.now.plus(TICK);
            self.deliver();
            self.exchange();
            self.arrive();
            for router in 0..self.routers.len() {
                while let Some(turn) = self.routers[router].0.next_turn(self.now) {
                    let call = self.routers[router].1.remove(&turn.id).unwrap();
                    self.decide(call, RequestEvent::Turn(&turn));
                }
            }
            self.prompts.push(self.engine.prompts());
        }
        self
    }

    fn deliver(&mut self) {
        for (number, tokens) in self.engine.advance(self.now) {
            let call = &mut self.calls[number];
            let routing = &mut self.routers[call.router].0;
            call.first_token.get_or_insert(self.now);
            if tokens == 1 && self.case.streamed {
                routing.handle_response(self.now, call.ticket.as_mut().unwrap(), ResponseEvent::FirstToken);
            }
            if tokens == self.case.output {
                routing.handle_end(self.now, call.ticket.take().unwrap(), served(tokens));
            }
        }
    }

    fn exchange(&mut self) {
        for from in (0..self.routers.len()).filter(|_| self.now.0.is_multiple_of(3 * TICK.0)) {
            let frame = self.routers[from].0.frame(self.now);
            for (routing, _) in &mut self.routers {
                routing.handle_frame(self.now, &frame);
            }
        }
        for (routing, _) in self
            .routers
            .iter_mut()
            .filter(|_| self.now.0.is_multiple_of(10 * TICK.0))
        {
            routing.handle_worker(self.now, WORKER, WorkerEvent::Load(self.engine.report()));
        }
    }

    fn arrive(&mut self) {
        while self.next_arrival <= self.now {
            let Case {
                prompts, load, shape, ..
            } = self.case;
            let tokens = prompts[self.random.random_range(0..prompts.len())];
            let mean_us = f64::from(prompts.iter().sum::<u32>()) * TOKEN_US as f64 / prompts.len() as f64;
            let gap_us = mean_us / load / (shape.stages * shape.ranks) as f64;
            self.next_arrival = self.next_arrival.plus(Micros(gap_us as u64));
            self.calls.push(Call {
                router: self.random.random_range(0..self.routers.len()),
                tokens,
                arrived: self.now,
                ticket: None,
                first_token: None,
            });
            self.decide(self.calls.len() - 1, RequestEvent::Arrived(Claim::default()));
        }
    }

    fn decide(&mut self, number: usize, event: RequestEvent<'_>) {
        let call = &mut self.calls[number];
        let facts = RequestFacts {
            streamed: self.case.streamed,
            expected_output: self.case.output,
            max_output: self.case.output,
            ..request(call.tokens)
        };
        let (routing, waiting) = &mut self.routers[call.router];
        match routing.handle_request(self.now, &facts, NOTHING_CACHED, event) {
            Action::Wait(id, _) => _ = waiting.insert(id, number),
            Action::Send(sent) => {
                call.ticket = Some(sent.ticket);
                self.engine.add(self.now, number, call.tokens, self.case.output);
            }
            other => panic!("{other:?}"),
        }
    }

    /// The P90 of the seconds to the first token, of the calls that have arrived in the last half.
    fn p90(&self) -> f64 {
        let later = self.calls[self.calls.len() / 2..].iter();
        let mut times: Vec<_> = later
            .map(|call| call.first_token.unwrap_or(self.now).since(call.arrived))
            .collect();
        times.sort_unstable();
        times[times.len() * 9 / 10].ms() / 1e3
    }

    /// The prompt tokens that were computed in the last `seconds`.
    fn computed(&self, seconds: u64) -> f64 {
        let from = self.now.since(Micros(seconds * 1_000_000));
        let done = self.calls.iter().filter(|call| call.first_token > Some(from));
        done.map(|call| f64::from(call.tokens)).sum()
    }

    fn mean_prompts(&self) -> f64 {
        self.prompts.iter().sum::<usize>() as f64 / self.prompts.len() as f64
    }

    fn depth(&self) -> u32 {
        self.routers[0].0.status(self.now).depth(WORKER).unwrap()
    }
}

fn deep_shapes() -> impl Iterator<Item = Shape> {
    let shapes = [(2, 1), (4, 1), (8, 1), (1, 3), (1, 8), (2, 2)];
    shapes.into_iter().map(|(stages, ranks)| Shape { stages, ranks })
}

/// Checks that first tokens take about as long as without a queue. A pipeline that has once had full steps can keep them, and
/// each takes 1.7 s.
fn assert_queue_costs_little(cases: impl Iterator<Item = Case>) {
    let slow = cases.filter_map(|case| {
        let [queued, direct] = [true, false].map(|has_queue| Run::new(case, has_queue).play(90));
        let (p90, depth) = ([queued.p90(), direct.p90()], queued.depth());
        (p90[0] > 1.5 * p90[1] + 1.7).then(|| format!("{case:?}: {p90:?} at depth {depth}"))
    });
    let slow: Vec<_> = slow.collect();
    assert!(slow.is_empty(), "{}", slow.join("\n"));
}

#[test]
fn deep_workers_answer_as_soon_as_without_a_queue() {
    let lengths: [&[u32]; 4] = [&[600], &[2_500], &[7_500], &[300, 300, 2_000, 6_000, 20_000]];
    let cases = deep_shapes().flat_map(|shape| lengths.map(|prompts| Case { shape, prompts, ..CASE }));
    assert_queue_costs_little(cases);
}

#[test]
fn depth_is_found_without_streams() {
    let case = |shape, output| Case {
        shape,
        output,
        streamed: false,
        ..CASE
    };
    assert_queue_costs_little(deep_shapes().flat_map(|shape| [case(shape, 2), case(shape, 60)]));
}

#[test]
fn depth_is_found_with_long_responses_and_several_routers() {
    let case = |shape, (routers, output)| Case {
        shape,
        routers,
        output,
        ..CASE
    };
    assert_queue_costs_little(deep_shapes().flat_map(|shape| [(1, 60), (2, 2), (5, 2)].map(|of| case(shape, of))));
}

#[test]
fn slots_of_one_hidden_rank_do_not_limit_all() {
    let case = |streamed| Case {
        shape: Shape { stages: 1, ranks: 4 },
        prompts: &[2_500],
        output: 200,
        streamed,
        named_slots: 16,
        ..CASE
    };
    assert_queue_costs_little([true, false].into_iter().map(case));
}

#[test]
fn overloaded_worker_stays_busy_and_the_queue_stays_in_the_router() {
    for shape in deep_shapes() {
        let case = Case {
            shape,
            load: 1.3,
            ..CASE
        };
        let [queued, direct] = [true, false].map(|has_queue| Run::new(case, has_queue).play(40).play(160));
        let figures = (queued.computed(160) / direct.computed(160), queued.mean_prompts());
        assert!(
            figures.0 > 0.9 && figures.1 < 3.0 * (shape.stages * shape.ranks) as f64,
            "{shape:?}: {figures:?}"
        );
    }
}

#[test]
fn ordinary_engine_rarely_has_a_prompt_more() {
    let lengths: [&[u32]; 2] = [&[7_500], &[2_000, 6_000, 20_000]];
    for (prompts, streamed, output) in lengths.into_iter().flat_map(|p| [(p, true, 2), (p, false, 60)]) {
        let case = Case {
            prompts,
            streamed,
            output,
            load: 1.2,
            ..CASE
        };
        let (mut run, mut deeper) = (Run::new(case, true).play(100), 0);
        for _ in 0..600 {
            run = run.play(1);
            deeper += u32::from(run.depth() > 1);
        }
        assert!((1..60).contains(&deeper), "{case:?}: {deeper} of 600 seconds");
    }
}

#[test]
fn depth_follows_an_engine_that_becomes_wider_and_narrower() {
    let shape = Shape { stages: 4, ranks: 1 };
    let mut run = Run::new(
        Case {
            shape,
            load: 1.0,
            ..CASE
        },
        true,
    );
    // The measured time can be that of a trial, with four times what the pipeline needs.
    for (stages, most) in [(1, 3.0), (4, 16.0), (1, 3.0), (4, 16.0)] {
        run.engine.set_stages(stages);
        run = run.play(110).play(40);
        let busy = run.computed(40) * TOKEN_US as f64 / 40e6 / stages as f64;
        let prompts = run.mean_prompts();
        assert!(busy > 0.8 && prompts < most, "{stages} stages: {busy} {prompts}");
    }
}
