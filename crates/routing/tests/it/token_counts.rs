//! Each response has its own count of tokens, however its engine joins them, holds them back, or sums up its choices.

use cairn_index::WorkerId;
use cairn_routing::{
    Action, AttemptReport, AttemptResult, Claim, Fit, LoadReport, Micros, Reach, RequestEvent, RequestFacts,
    ResponseEvent, Reuse, Routing, Sent, Shown, Ticket, WorkerEvent,
};

use crate::fixtures::{core, request, served, workers};

const WORKER: WorkerId = WorkerId(0);
const STEP_MS: u32 = 24;
/// Tokens between two looks. A small error of the learned step can move a result by one look.
const LOOK_TOKENS: u32 = 20;

fn targets() -> Claim {
    Claim {
        ttft_slo: Some(Micros::from_ms(30_000)),
        tpot_slo: Some(Micros::from_ms(50)),
        ..Claim::default()
    }
}

/// Maps the number of generated tokens to what the stream has shown.
type Stream = fn(u32) -> Shown;

fn sent(events: u32, tokens: u32, bytes_per_token: u32) -> Shown {
    Shown {
        text_bytes: tokens * bytes_per_token,
        all_text_bytes: tokens * bytes_per_token,
        ..Shown::of_events(events)
    }
}

/// The first token comes alone.
fn joined<const N: u32>(tokens: u32) -> Shown {
    sent(1 + (tokens - 1) / N, 1 + (tokens - 1) / N * N, 5)
}

const PLAIN: Stream = joined::<1>;
const DIGITS: Stream = |tokens| sent(tokens, tokens, 1);
const HIDDEN_REASONING: Stream = |tokens| sent(tokens.saturating_sub(70), tokens.saturating_sub(70), 5);
/// A held tool call that begins just as the router samples the stream. With a later start, the tokens up to the next sample
/// would be missed until the text continues.
const HELD_CALL: Stream = |tokens| PLAIN(if tokens < 300 { tokens.min(21) } else { tokens });

/// A router with one worker, whose steps take [`STEP_MS`].
struct Bench {
    routing: Routing,
    now: Micros,
}

impl Bench {
    /// A router that has learned from responses with this kind of stream.
    fn after(stream: Stream) -> Self {
        let mut bench = Self {
            routing: core(1, &workers(1)),
            now: Micros(0),
        };
        for _ in 0..32 {
            let mut ticket = bench.start(stream, &request(10));
            bench.run(&mut ticket, stream, 1..401);
            let ended = AttemptReport {
                shown: stream(401),
                ..served(401)
            };
            bench.routing.handle_end(bench.now, ticket, ended);
        }
        bench
    }

    fn wait(&mut self, ms: u32) {
        self.now = self.now.plus(Micros::from_ms(ms.into()));
    }

    /// Sends a request, and lets it get its first token.
    fn start(&mut self, stream: Stream, facts: &RequestFacts<'_>) -> Ticket {
        let (cold, arrived) = (|_| Reuse::default(), RequestEvent::Arrived(targets()));
        let Action::Send(Sent { mut ticket, .. }) = self.routing.handle_request(self.now, facts, &cold, arrived) else {
            panic!("the engine is idle")
        };
        self.wait(STEP_MS);
        let (at, event) = match stream(1).events {
            0 => (
                self.now.plus(Micros::from_ms(100)),
                ResponseEvent::FirstTokenHeld(Micros::from_ms(100)),
            ),
            _ => (self.now, ResponseEvent::FirstToken),
        };
        self.routing.handle_response(at, &mut ticket, event);
        ticket
    }

    /// The engine generates these tokens, and the router looks twice a second.
    fn run(&mut self, ticket: &mut Ticket, stream: Stream, tokens: std::ops::Range<u32>) {
        for before in tokens.step_by(20) {
            self.wait(20 * STEP_MS);
            let watch = ResponseEvent::Watch {
                shown: stream(before + 20),
                reach: &|_| Reach::Answers,
                movable: None,
            };
            self.routing.handle_response(self.now, ticket, watch);
        }
    }

    /// The tokens that a stream has when a prompt that takes 2.4 s may pause it.
    fn tokens_until_slack(mut self, stream: Stream) -> u32 {
        let facts = RequestFacts {
            max_output: 165,
            ..request(10)
        };
        let speeds = self.routing.status(self.now).speeds(WORKER).unwrap();
        let long = (1..)
            .map(|hundreds| 100 * hundreds)
            .find(|tokens| speeds.work(*tokens, 0) * u64::from(speeds.prefill_ns_per_token) > 2_400_000_000);
        let (long, mut ticket) = (request(long.unwrap()), self.start(stream, &facts));
        let fits = |tokens: &u32| {
            self.run(&mut ticket, stream, tokens - 20..*tokens);
            let (_, fits) = self
                .routing
                .explain(self.now, &long, &|_| Reuse::default(), targets())
                .unwrap();
            fits[&WORKER] == Fit::Now
        };
        (21..400).step_by(20).find(fits).unwrap()
    }
}

#[test]
fn streams_of_other_clients_invent_no_slack() {
    let alone = Bench::after(PLAIN).tokens_until_slack(PLAIN);
    assert!((101..=161).contains(&alone), "{alone}");
    for (name, others) in [
        ("joined", joined::<20> as Stream),
        ("digits", DIGITS),
        ("hidden", HIDDEN_REASONING),
    ] {
        let tokens = Bench::after(others).tokens_until_slack(PLAIN);
        assert!(tokens.abs_diff(alone) <= LOOK_TOKENS, "{name}: {tokens}");
    }
}

#[test]
fn joined_and_held_tokens_hide_no_slack() {
    let plain = Bench::after(PLAIN).tokens_until_slack(PLAIN);
    for (name, stream) in [
        ("speculation", joined::<3> as Stream),
        ("interval", joined::<30>),
        ("hidden reasoning", HIDDEN_REASONING),
        ("held call", HELD_CALL),
    ] {
        for others in [PLAIN, stream] {
            let tokens = Bench::after(others).tokens_until_slack(stream);
            assert!(tokens.abs_diff(plain) <= LOOK_TOKENS, "{name}: {tokens}");
        }
    }
}

#[test]
fn held_first_token_keeps_its_time() {
    let mut bench = Bench::after(HIDDEN_REASONING);
    let mut ticket = bench.start(HIDDEN_REASONING, &request(10));
    bench.run(&mut ticket, HIDDEN_REASONING, 1..81);
    let times = bench.routing.handle_end(bench.now, ticket, served(81));
    let step = Some(Micros::from_ms(STEP_MS.into()));
    assert_eq!((times.first_token, times.output_token), (step, step));
}

#[test]
fn choices_share_their_steps_and_count_as_the_engine_counts_them() {
    for (prompts, choices) in [(1, 8), (8, 1), (2, 4)] {
        let mut bench = Bench {
            routing: core(1, &workers(1)),
            now: Micros(0),
        };
        let facts = RequestFacts {
            prompts,
            choices,
            max_output: 41,
            ..request(16)
        };
        let mut generated = 0;
        for _ in 0..32 {
            let ticket = bench.start(PLAIN, &facts);
            for _ in 0..4 {
                bench.wait(10 * 60);
                generated += 10 * 8;
                let report = LoadReport {
                    running: 8,
                    generated_tokens: Some(generated),
                    ..LoadReport::default()
                };
                bench
                    .routing
                    .handle_worker(bench.now, WORKER, WorkerEvent::Load(report));
            }
            let load = bench.routing.status(bench.now).load(WORKER);
            assert_eq!((load.own.requests, load.unexplained_running), (8, 0));
            let times = bench.routing.handle_end(bench.now, ticket, served(8 * 41));
            assert_eq!(
                (times.output_tokens, times.output_token),
                (Some(41), Some(Micros::from_ms(60)))
            );
        }
        let speeds = bench.routing.status(bench.now).speeds(WORKER).unwrap();
        let step_us = speeds.step_us + 8 * speeds.sequence_ns / 1_000;
        assert!((54_000..66_000).contains(&step_us), "{prompts} prompts: {speeds:?}");
        let ticket = bench.start(PLAIN, &facts);
        bench
            .routing
            .handle_end(bench.now, ticket, AttemptResult::Cancelled.into());
        assert_eq!(bench.routing.status(bench.now).load(WORKER).own, Default::default());
    }
}

#[test]
fn choices_that_have_ended_are_no_load() {
    let mut bench = Bench {
        routing: core(1, &workers(1)),
        now: Micros(0),
    };
    let facts = RequestFacts {
        choices: 8,
        ..request(16)
    };
    let tickets = [(); 3].map(|()| bench.start(PLAIN, &facts));
    // The engine's running requests, the age of its report, and the load that follows.
    for (running, age_ms, own, unexplained) in [
        (0, 2_000, 24, 0),
        (10, 0, 10, 0),
        (13, 0, 13, 0),
        (0, 0, 3, 0),
        (30, 0, 24, 6),
    ] {
        bench.wait(500);
        let report = LoadReport {
            running,
            age: Micros::from_ms(age_ms),
            ..LoadReport::default()
        };
        bench
            .routing
            .handle_worker(bench.now, WORKER, WorkerEvent::Load(report));
        let load = bench.routing.status(bench.now).load(WORKER);
        assert_eq!(
            (load.own.requests, load.unexplained_running),
            (own, unexplained),
            "{running}"
        );
    }
    for ticket in tickets {
        bench
            .routing
            .handle_end(bench.now, ticket, AttemptResult::Cancelled.into());
    }
    assert_eq!(bench.routing.status(bench.now).load(WORKER).own, Default::default());
}

#[test]
fn countless_choices_are_no_more_load_than_an_engine_can_run() {
    let load_of = |prompts, choices| {
        let mut bench = Bench {
            routing: core(1, &workers(1)),
            now: Micros(0),
        };
        let facts = RequestFacts {
            prompts,
            choices,
            ..request(16)
        };
        let _ticket = bench.start(PLAIN, &facts);
        bench.routing.status(bench.now).load(WORKER).own
    };
    assert_eq!(load_of(1, u32::MAX), load_of(1, 1_024));
    assert_eq!(load_of(4, 20_000), load_of(4, 256));
}
