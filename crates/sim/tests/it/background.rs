//! A batch job without targets uses the slack that interactive requests leave.

use cairn_fleet::engine_model::{ModelConfig, Profile};
use cairn_routing::{Claim, Micros};

use crate::world::{Request, Settings, World, keys, seconds};

const TOKEN: Micros = Micros::from_ms(30);

/// The share of the interactive responses that meet the TPOT SLO, and the number of batch requests that were served.
fn run(routers: usize, [tokens, output]: [u32; 2], tpot_slo: Option<Micros>) -> (f64, usize) {
    let mut world = World::new(&Settings {
        routers,
        ..Settings::default()
    });
    let timing = "qwen3-32b-bf16-2xh100".parse::<Profile>().unwrap().bare().timing;
    let config = ModelConfig {
        timing,
        gpu_blocks: 18_000,
        ..ModelConfig::default()
    };
    for _ in 0..2 {
        world.add_engine(config, |facts| facts.capacity_tokens = 288_000);
    }
    let send = |world: &mut World, tokens, output, claim: Claim| {
        let keys = keys(1 + world.calls.len() as u64, tokens / 16);
        let request = Request {
            keys,
            tokens,
            output,
            claim,
            streamed: claim.class > 0,
            ..Request::default()
        };
        world.send(world.calls.len() % routers, request)
    };
    let mut interactive = Vec::new();
    for second in 0..180 {
        interactive.push(send(
            &mut world,
            500,
            40 + second * 37 % 300,
            Claim {
                class: 10,
                tpot_slo,
                ..Claim::default()
            },
        ));
        while second >= 20 && world.open.len() < 300 {
            // A negative class would get an engine of its own.
            send(&mut world, tokens, output, Claim::default());
        }
        world.run(seconds(1));
    }
    let in_time = interactive[30..160].iter().map(|id| &world.calls[*id]).filter(|call| {
        let allowed = Micros(TOKEN.0 * u64::from(call.request.output - 1));
        call.ended
            .zip(call.first_byte)
            .is_some_and(|(end, first)| end.since(first) <= allowed)
    });
    let batch = world
        .calls
        .iter()
        .filter(|call| call.request.claim.class == 0 && call.is_served());
    (in_time.count() as f64 / 130.0, batch.count())
}

/// The job, which has class 0, may lose two thirds of its throughput.
#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn batch_job_leaves_interactive_responses_their_pace() {
    for (routers, shape) in [(1, [12_000, 50]), (1, [1_500, 600]), (2, [4_000, 200])] {
        let (without, with) = (run(routers, shape, None), run(routers, shape, Some(TOKEN)));
        assert!(
            without.0 < 0.5 && with.0 > 0.85 && 3 * with.1 > without.1,
            "{shape:?}: {without:?} {with:?}"
        );
    }
}
