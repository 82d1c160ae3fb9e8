//! One tenant sends short prompts while another floods the pool with long prompts.

use cairn_fleet::engine_model::{ModelConfig, Timing};
use cairn_routing::{Claim, Micros};

use crate::world::{Request, Settings, World, keys, seconds};

const ENGINES: usize = 4;
const TOKEN_S: f64 = 200e-6;

/// The TTFT p90 of the short prompts in seconds, during a flood of 160 s of prefill.
fn short_ttft_p90_s(long_tokens: u32) -> f64 {
    let mut world = World::new(&Settings::default());
    let config = ModelConfig {
        timing: Timing {
            step_base_s: 0.02,
            prefill_token_s: TOKEN_S,
            ..Timing::default()
        },
        ..ModelConfig::default()
    };
    for _ in 0..ENGINES {
        world.add_engine(config, |_| {});
    }
    let send = |world: &mut World, tenant, tokens| {
        let request = Request {
            keys: keys(world.calls.len() as u64, tokens / config.block_size),
            tokens,
            output: 16,
            max_tokens: Some(16),
            streamed: true,
            claim: Claim {
                tenant,
                ..Claim::default()
            },
            ..Request::default()
        };
        world.send(0, request)
    };
    let mut short = Vec::new();
    for turn in 0..100 {
        if turn == 20 {
            short.clear();
            for _ in 0..(160.0 / TOKEN_S) as u32 / long_tokens {
                send(&mut world, 1, long_tokens);
            }
        }
        short.push(send(&mut world, 0, 250));
        world.run(Micros::from_ms(500));
    }
    assert!(world.settles_within(seconds(60)));
    let calls = short.iter().map(|id| &world.calls[*id]);
    let ttfts = calls.map(|call| call.first_token.unwrap().since(call.arrived).as_seconds());
    cairn_numbers::quantile(ttfts, 0.9).unwrap()
}

#[test]
fn short_prompts_wait_for_about_one_long_prefill() {
    for tokens in [2_500, 4_000, 7_000] {
        let (p90_s, prefill_s) = (short_ttft_p90_s(tokens), f64::from(tokens) * TOKEN_S);
        println!("{tokens} tokens: {p90_s} s");
        assert!(p90_s < prefill_s + 0.4, "{tokens} tokens: {p90_s} s");
    }
}
