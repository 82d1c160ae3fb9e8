//! Slack has a class: a request never waits for a lower class's target, and never spends a higher class's slack.

use cairn_routing::{Claim, Micros};

use super::stage::{claim, engine, fleet, serve, teach};
use crate::scenario::{Arrivals, Client, Run, judge};
use crate::world::{Settings, seconds};

fn routers(routers: usize) -> Settings {
    Settings {
        routers,
        ..Settings::default()
    }
}

/// The median first token of five prompts of 0.8 s, next to eight streams of a lower class on two engines.
fn first_token_s(high: Claim, low: Claim, count: usize) -> f64 {
    let mut world = fleet(&routers(count), 2, engine(0.02, 6e-6, 2e-4), &[]);
    teach(&mut world, Claim::default(), 8);
    let clients = [
        Client::new(high, Arrivals::user(Micros::from_ms(1_500)), 4_000, 2)
            .after(seconds(3))
            .through(0),
        Client::new(low, Arrivals::users(8), 30, 40).through(count - 1),
    ];
    let run = Run::new(world, 0, &clients, seconds(55));
    let high = run.of(0).first(5);
    assert_eq!(high.served(), 5);
    high.first_token_s(0.5)
}

#[test]
fn low_class_target_does_not_delay_high_class() {
    let variants = [
        ("highest and lowest class", claim(10, [0, 0]), -10, 1),
        ("default and lowest class", claim(0, [0, 0]), -10, 1),
        ("highest and default class", claim(10, [0, 0]), 0, 1),
        ("both have targets", claim(10, [10_000, 50]), 5, 1),
        ("two routers", claim(10, [0, 0]), -10, 2),
    ];
    judge(variants.map(|(name, high, low, routers)| {
        let [without, with] = [0, 30].map(|token_ms| first_token_s(high, claim(low, [0, token_ms]), routers));
        let figures = format!("{name}: first token after {with:.2} s, and {without:.2} s without the low target");
        (with < 1.5 * without + 0.5, figures)
    }));
}

/// Two users need a token every 35 ms, and a job has 96. An empty step takes 20 ms, and each sequence adds 1 ms.
fn voice_next_to_job(name: &str, voice_class: i32, job: Claim, job_router: usize) -> (bool, String) {
    let mut world = fleet(&routers(2), 2, engine(0.02, 1e-3, 5e-5), &[]);
    teach(&mut world, Claim::default(), 24);
    let job = Client {
        streamed: false,
        ..Client::new(job, Arrivals::users(96), 30, 100)
    };
    let clients = [
        Client::new(claim(voice_class, [0, 35]), Arrivals::users(2), 30, 40).through(0),
        job.after(seconds(1)).through(job_router),
    ];
    let run = Run::new(world, 0, &clients, seconds(19));
    let (voice, served) = (run.arrived(0, 4..18), run.of(1).served());
    let (share, token_ms) = (voice.share_in_pace(0.035, |_| 0.0), 1e3 * voice.token_s(0.5));
    let figures = format!("{name}: {share:.2} in pace, {token_ms:.1} ms per token, the job got {served} responses");
    // Half of the slack is room for six sequences on each engine, which serve 80 in this time.
    (share >= 0.8 && served >= 30, figures)
}

#[test]
fn job_through_another_router_leaves_voice_its_pace() {
    judge([
        voice_next_to_job("one router", 10, claim(-10, [0, 0]), 0),
        voice_next_to_job("two routers", 10, claim(-10, [0, 0]), 1),
        voice_next_to_job("job of the default class", 10, claim(0, [0, 0]), 1),
        voice_next_to_job("voice of the default class", 0, claim(-10, [0, 0]), 1),
    ]);
}

#[test]
fn job_with_targets_leaves_voice_its_pace() {
    judge([
        voice_next_to_job("loose token target", 10, claim(-10, [0, 200]), 0),
        voice_next_to_job("the same token target", 10, claim(-10, [0, 35]), 0),
        voice_next_to_job("loose first token", 10, claim(-10, [60_000, 0]), 0),
        voice_next_to_job("tight first token", 10, claim(0, [1_000, 0]), 0),
        voice_next_to_job("both, two routers", 10, claim(0, [10_000, 100]), 1),
    ]);
}

/// The responses that 96 users get from two engines in 25 s, after `probes` voice requests of two tokens.
fn served_after(probes: u32, users: Claim, count: usize) -> usize {
    let mut world = fleet(&routers(count), 2, engine(0.02, 2e-4, 5e-5), &[]);
    teach(&mut world, Claim::default(), 64);
    let probes = Arrivals::Burst(probes, Micros::from_ms(100));
    serve(&mut world, Client::new(claim(10, [500, 25]), probes, 10, 2).through(0));
    let users = Client::new(users, Arrivals::users(96), 30, 60).through(count - 1);
    Run::new(world, 0, &[users], seconds(25)).of(0).served()
}

/// A few requests with a tight TPOT SLO may cost lower classes 30 % of their throughput for the next 25 s.
#[test]
fn one_probe_does_not_throttle_the_fleet() {
    let variants = [
        ("default class", 1, claim(0, [0, 0]), 1),
        ("five probes, lowest class", 5, claim(-10, [0, 0]), 1),
        ("users with targets", 1, claim(0, [10_000, 100]), 1),
        ("two routers", 1, claim(0, [0, 0]), 2),
    ];
    judge(variants.map(|(name, probes, users, routers)| {
        let [without, with] = [0, probes].map(|probes| served_after(probes, users, routers));
        let figures = format!("{name}: {with} responses, and {without} without a probe");
        (10 * with >= 7 * without, figures)
    }));
}
