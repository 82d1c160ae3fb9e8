//! Responses that last for minutes hold all slots or all memory of the engine that has a conversation's prefix.

use cairn_fleet::engine_model::ModelConfig;
use cairn_routing::Micros;

use crate::scenario::{Engines, judge};
use crate::world::{Request, Settings, World, keys, seconds};

const BLOCK: u32 = 64;
const SLOTS: u32 = 4;
const CAPACITY_TOKENS: u32 = 131_072;
/// An idle engine computes the conversation in about two seconds.
const HISTORY_TOKENS: u32 = 32_768;
const LONG_OUTPUT: u32 = 8_000;

/// Who sends the long responses.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
enum Sender {
    #[default]
    SameRouter,
    OtherRouter,
    Bypassing,
}

#[derive(Clone, Copy, Debug, Default)]
struct Case {
    sender: Sender,
    fills_memory: bool,
    is_unstreamed: bool,
    /// The time from the moment when the engine is full to the turn.
    after: Micros,
    /// Whether each other engine has a response too.
    has_no_idle_engine: bool,
    /// Whether short requests keep passing through the full engine.
    has_turnover: bool,
}

/// A request that begins with the conversation's prefix if `shared` isn't 0.
fn request(world: &World, shared: u32, own: u32, output: u32) -> Request {
    let text = 1 + world.calls.len() as u64;
    Request {
        keys: [keys(0, shared / BLOCK), keys(text, own / BLOCK)].concat(),
        tokens: shared + own,
        output,
        streamed: true,
        ..Request::default()
    }
}

/// Three engines whose routers have seen only short responses, and the engine with the conversation.
fn fleet() -> (World, usize) {
    let mut world = World::new(&Settings {
        routers: 2,
        ..Settings::default()
    });
    let model = ModelConfig {
        block_size: BLOCK,
        gpu_blocks: CAPACITY_TOKENS / BLOCK,
        max_model_len: CAPACITY_TOKENS - BLOCK,
        max_num_seqs: SLOTS,
        ..ModelConfig::default()
    };
    let engines = Engines {
        names_slots: true,
        ..Engines::new(3, model)
    };
    engines.add_to(&mut world);
    for number in 0..24 {
        world.send(number % 2, request(&world, 0, 512 << (number % 3), 20));
        world.run(seconds(1));
    }
    let first = world.send(0, request(&world, HISTORY_TOKENS, BLOCK, 20));
    assert!(world.settles_within(seconds(60)));
    let engine = world.calls[first].decode_engine;
    (world, engine)
}

impl Case {
    /// The seconds until the next turn has ended, at most 60.
    fn turn_s(self) -> f64 {
        let (mut world, engine) = fleet();
        let (count, own) = if self.fills_memory { (2, 46_080) } else { (SLOTS, BLOCK) };
        for _ in 0..count {
            let long = request(&world, HISTORY_TOKENS, own, LONG_OUTPUT);
            match self.sender {
                Sender::SameRouter => world.send(0, long),
                Sender::OtherRouter => world.send(1, long),
                Sender::Bypassing => world.send_directly(engine, long),
            };
            world.run(Micros::from_ms(150));
        }
        assert_eq!(world.engines[engine].calls.len(), count as usize, "{self:?}");
        for other in (0..3).filter(|other| self.has_no_idle_engine && *other != engine) {
            world.send_directly(other, request(&world, 0, BLOCK, LONG_OUTPUT));
        }
        let pass_half_a_second = |world: &mut World| {
            if self.has_turnover {
                let short = request(world, 0, BLOCK, 10);
                world.send_directly(engine, short);
            }
            world.run(Micros::from_ms(500));
        };
        // The prefills that fill the memory take eight seconds.
        let arrival = world
            .now
            .plus(self.after)
            .plus(seconds(if self.fills_memory { 10 } else { 0 }));
        while world.now < arrival {
            pass_half_a_second(&mut world);
        }

        let own = if self.fills_memory { 8_192 } else { BLOCK };
        let turn = Request {
            streamed: !self.is_unstreamed,
            ..request(&world, HISTORY_TOKENS, own, 8)
        };
        let id = world.send(0, turn);
        let end = world.now.plus(seconds(60));
        while world.calls[id].ended.is_none() && world.now < end {
            pass_half_a_second(&mut world);
        }
        let call = &world.calls[id];
        call.ended.unwrap_or(end).since(call.arrived).as_seconds()
    }

    fn verdict(self) -> (bool, String) {
        let turn_s = self.turn_s();
        (turn_s <= 12.0, format!("{turn_s:.1} s: {self:?}"))
    }
}

fn variants(case: Case) -> impl Iterator<Item = (bool, String)> {
    let senders = [Sender::SameRouter, Sender::OtherRouter, Sender::Bypassing];
    let by_slots = senders.map(|sender| Case { sender, ..case });
    let by_memory = Case {
        sender: Sender::Bypassing,
        fills_memory: true,
        ..case
    };
    let cases = by_slots.into_iter().chain([by_memory]);
    let cases = cases.flat_map(|case| [false, true].map(|is_unstreamed| Case { is_unstreamed, ..case }));
    cases.map(Case::verdict)
}

#[test]
fn turn_avoids_an_engine_that_has_long_been_full() {
    judge(variants(Case {
        after: seconds(15),
        has_no_idle_engine: true,
        ..Case::default()
    }));
}

/// At the turn's arrival, nothing shows that the responses are long.
#[test]
fn turn_moves_from_a_full_engine_to_an_idle_one() {
    judge(variants(Case {
        after: Micros::from_ms(500),
        ..Case::default()
    }));
}

#[test]
fn turn_moves_although_small_requests_get_memory() {
    let case = Case {
        sender: Sender::Bypassing,
        fills_memory: true,
        has_turnover: true,
        ..Case::default()
    };
    judge([case.verdict()]);
}

/// The engine is full for half a minute, but frees a slot several times a second.
#[test]
fn turn_stays_with_a_full_engine_whose_responses_end() {
    let (mut world, engine) = fleet();
    for other in (0..3).filter(|other| *other != engine) {
        world.send_directly(other, request(&world, 0, BLOCK, LONG_OUTPUT));
    }
    let end = world.now.plus(seconds(30));
    while world.now < end {
        if world.engines[engine].calls.len() <= SLOTS as usize {
            let output = 20 + world.calls.len() as u32 % 7 * 10;
            world.send_directly(engine, request(&world, HISTORY_TOKENS, 4 * BLOCK, output));
        }
        world.tick();
    }
    let id = world.send(0, request(&world, HISTORY_TOKENS, BLOCK, 8));
    world.run(seconds(5));
    assert!(world.calls[id].is_served() && world.calls[id].decode_engine == engine);
}
