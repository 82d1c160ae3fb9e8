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
        assert_eq!(farthest(Reuse::default(), 16, 64), Some("unknown"));
    }
}
