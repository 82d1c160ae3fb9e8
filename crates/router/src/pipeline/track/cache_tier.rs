//! Says which tier the cached tokens of a prompt came from. Engines report only the sum, and the index knows the places.

use cairn_routing::Reuse;
use cairn_telemetry::KeyValue;

/// The root span's attributes. `predicted` is from the index, and `cached` from the engine. The engine may report up to
/// `tolerated` tokens more than predicted.
pub(super) fn attributes(predicted: Reuse, cached: Option<u64>, tolerated: u64) -> impl Iterator<Item = KeyValue> {
    let by_tier = [
        ("cairn.predicted_gpu_tokens", predicted.gpu),
        ("cairn.predicted_cpu_tokens", predicted.cpu),
        ("cairn.predicted_peer_tokens", predicted.peer),
        ("cairn.predicted_shared_tokens", predicted.shared),
    ];
    let tier = cached.and_then(|cached| farthest(predicted, cached, tolerated));
    by_tier
        .into_iter()
        .filter(|(_, tokens)| *tokens > 0)
        .map(|(key, tokens)| KeyValue::new(key, i64::from(tokens)))
        .chain(tier.map(|tier| KeyValue::new("cairn.cache_tier", tier)))
}

/// Splits a hit of `cached` tokens into the tiers `gpu`, `cpu`, `peer`, `shared` and `unknown`. A small excess over the
/// prediction is usually the previous response, which the GPU has.
pub(super) fn split(predicted: Reuse, cached: u64, tolerated: u64) -> [u64; 5] {
    let mut rest = cached;
    let [gpu, cpu, peer, shared] = [predicted.gpu, predicted.cpu, predicted.peer, predicted.shared].map(|tokens| {
        let reached = rest.min(tokens.into());
        rest -= reached;
        reached
    });
    let unknown = if rest > tolerated { rest } else { 0 };
    [gpu + rest - unknown, cpu, peer, shared, unknown]
}

/// The tier in which a hit of `cached` tokens ends; `None` without a hit.
fn farthest(predicted: Reuse, cached: u64, tolerated: u64) -> Option<&'static str> {
    if cached == 0 {
        return None;
    }
    let mut reached = "unknown";
    let mut start = 0;
    for (tier, tokens) in [
        ("gpu", predicted.gpu),
        ("cpu", predicted.cpu),
        ("peer", predicted.peer),
        ("shared", predicted.shared),
    ] {
        if tokens > 0 && cached > start {
            reached = tier;
        }
        start += u64::from(tokens);
    }
    Some(if cached > start + tolerated { "unknown" } else { reached })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_tier_that_the_reported_hit_reaches_is_named() {
        let predicted = Reuse {
            gpu: 100,
            cpu: 200,
            peer: 0,
            shared: 300,
        };
        for (cached, tier) in [
            (0, None),
            (100, Some("gpu")),
            (101, Some("cpu")),
            (300, Some("cpu")),
            (301, Some("shared")),
            (664, Some("shared")),
            (665, Some("unknown")),
        ] {
            assert_eq!(farthest(predicted, cached, 64), tier, "{cached}");
        }
        assert_eq!(split(predicted, 250, 64), [100, 150, 0, 0, 0]);
        assert_eq!(split(predicted, 664, 64), [164, 200, 0, 300, 0]);
        assert_eq!(split(predicted, 665, 64), [100, 200, 0, 300, 65]);
        assert_eq!(farthest(Reuse::default(), 16, 64), Some("unknown"));
    }
}
