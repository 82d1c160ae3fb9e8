//! Random and damaged `traceparent` headers.

use cairn_testkit::damage;

use cairn_telemetry::TraceContext;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

#[test]
fn random_headers_are_written_as_they_are_read() {
    let mut random = SmallRng::seed_from_u64(1);
    for _ in 0..20_000 {
        let context = TraceContext {
            trace_id: random.random::<u128>() >> random.random_range(0..120) | 1,
            span_id: random.random::<u64>() >> random.random_range(0..60) | 1,
            sampled: random.random(),
            is_random: random.random(),
        };
        assert_eq!(TraceContext::parse(&context.to_header()), Some(context));
    }
}

#[test]
fn damaged_headers_are_rejected_or_valid() {
    let header = b"00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
    damage::each_damaged(&[header], 50_000, |bytes| {
        if let Some(context) = TraceContext::parse(&String::from_utf8_lossy(bytes)) {
            assert_eq!(TraceContext::parse(&context.to_header()), Some(context));
        }
    });
}
