//! Neither targets nor the queue cost much: no refusals, no sacrificed responses, and little throughput.

use cairn_fleet::engine_model::{ModelConfig, Profile};
use cairn_routing::{Claim, Micros, QueueLimits};

use super::stage::{cache_shared_prefix, claim, engine, fleet, serve, teach};
use crate::scenario::{Arrivals, Client, Limit, Run, Texts, judge};
use crate::world::{Settings, seconds};

/// Eight turns take 0.25 s on the engine with the cached prefix, where six short streams run. On the other engine, the
/// turns would take 4 s.
fn cached_turns(name: &str, [turns, streams]: [Claim; 2], routers: usize) -> (bool, String) {
    let with_deadline = |claim| Claim {
        deadline: Some(Micros::from_ms(2_500)),
        ..claim
    };
    let (turns, streams) = (with_deadline(turns), with_deadline(streams));
    let settings = Settings {
        routers,
        ..Settings::default()
    };
    let mut world = fleet(&settings, 2, engine(0.02, 6e-6, 2e-4), &[]);
    teach(&mut world, turns, 8);
    cache_shared_prefix(&mut world, turns, 20_000);
    let users = Arrivals::users_within(6, Micros::from_ms(300));
    let turns = Client {
        shared: 20_000,
        ..Client::new(turns, Arrivals::user(Micros::from_ms(1_500)), 900, 2)
    };
    let streams = Client {
        shared: 16_000,
        ..Client::new(streams, users, 20, 15)
    };
    let clients = [turns.after(seconds(2)).through(0), streams.through(routers - 1)];
    let run = Run::new(world, 0, &clients, seconds(36));
    let (turns, refused) = (run.of(0).first(8), run.of(1).refused());
    let (served, longest_s) = (turns.served(), turns.first_token_s(1.0));
    let figures = format!("{name}: {served} of 8 turns served within {longest_s:.2} s, {refused} streams refused");
    (served == 8 && refused == 0, figures)
}

#[test]
fn target_causes_no_refusal() {
    judge([
        cached_turns("no target", [claim(0, [0, 0]); 2], 1),
        cached_turns("token target", [claim(0, [0, 30]); 2], 1),
        cached_turns("both targets", [claim(0, [10_000, 30]); 2], 1),
        cached_turns("target of a lower class", [claim(10, [0, 0]), claim(0, [0, 30])], 1),
        cached_turns("two routers", [claim(0, [0, 30]); 2], 2),
    ]);
}

/// Short chats for three minutes. At 7.5 per second and engine, a token takes about 29 ms.
fn peak(engines: usize, per_s: f64, routers: usize, token_ms: u64) -> Run {
    let profile: Profile = "qwen3-32b-bf16-2xh100".parse().unwrap();
    let config = ModelConfig {
        timing: profile.bare().timing,
        gpu_blocks: (profile.capacity_tokens.unwrap() / 16) as u32,
        ..ModelConfig::default()
    };
    let settings = Settings {
        routers,
        ..Settings::default()
    };
    let chats = Client {
        prompt: [300, 3_000],
        output: [80, 560],
        limit: Limit::None,
        ..Client::new(claim(0, [10_000, token_ms]), Arrivals::Random(per_s), 1, 1)
    };
    Run::new(fleet(&settings, engines, config, &[]), 1, &[chats], seconds(180))
}

/// The end-to-end p99 may be 1.5 times that without SLOs.
#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn peak_sacrifices_no_responses() {
    let variants = [("eight engines", 8, 60.0, 1), ("four engines, two routers", 4, 30.0, 2)];
    judge(variants.map(|(name, engines, per_s, routers)| {
        let [without, with] = [0, 25].map(|token_ms| {
            let run = peak(engines, per_s, routers, token_ms);
            let chats = run.arrived(0, 0..150);
            (chats.whole_s(0.99), chats.share_in_pace(0.025, |_| 0.0))
        });
        let figures = format!("{name}: p99 in s and share in pace {with:.2?}, and {without:.2?} without the target");
        (with.0 <= 1.5 * without.0, figures)
    }));
}

/// The turns that four engines serve in 32 s, and the TTFT p99. Conversations have three turns and no pauses.
fn conversations(users: u32, routers: usize, queue: Option<QueueLimits>) -> (usize, f64) {
    let settings = Settings {
        routers,
        queue,
        ..Settings::default()
    };
    let mut world = fleet(&settings, 4, engine(0.02, 6e-6, 3.6e-5), &[]);
    let first = Client {
        prompt: [300, 600],
        ..Client::new(Claim::default(), Arrivals::Burst(12, Micros::from_ms(167)), 1, 8)
    };
    serve(&mut world, first);
    let arrivals = Arrivals::users_within(users, Micros::from_ms(100 * u64::from(users)));
    let users = Client {
        texts: Texts::Conversations {
            turns: 3,
            added: [112; 2],
            longest: u32::MAX,
        },
        ..Client::new(Claim::default(), arrivals, 8_500, 30)
    };
    let run = Run::new(world, 0, &[users], seconds(40));
    let (mut turns, since) = (run.of(0), Some(run.start.plus(seconds(8))));
    turns.calls.retain(|call| call.is_served() && call.ended > since);
    (turns.served(), turns.first_token_s(0.99))
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn queue_keeps_the_throughput_of_conversations() {
    judge([(48, 1), (32, 1), (48, 2), (48, 4)].map(|(users, routers)| {
        let [on, off] = [Some(QueueLimits::default()), None].map(|queue| conversations(users, routers, queue));
        let figures = format!("{users} users, {routers} routers: served and p99 {on:.2?}, and {off:.2?} without queue");
        // Short turns go first, so first turns may wait longer than without the queue.
        // Their TTFT p99 may double, or be 2.5 times as long with several routers. The throughput may fall by a tenth.
        let factor = if routers > 1 { 2.5 } else { 2.0 };
        let is_prompt = on.1 <= factor * off.1 + 1.0;
        (10 * on.0 >= 9 * off.0 && is_prompt, figures)
    }));
}
