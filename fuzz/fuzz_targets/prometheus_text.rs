//! The metrics page of an engine, in parts of any size.
#![no_main]

use cairn_facts::prometheus_text::{MAX_LABELS, Reader, Sample};
use cairn_fuzz::{memory_for, parts, within};
use libfuzzer_sys::fuzz_target;

fn read(parts: &[&[u8]]) -> (Vec<Sample>, u64) {
    let mut samples = Vec::new();
    let mut reader = Reader::new(&["a", "vllm:num_requests_running", "process_start_time_seconds"]);
    for part in parts {
        reader.push(part, &mut |sample| samples.push(sample));
    }
    let skipped = reader.finish(&mut |sample| samples.push(sample));
    (samples, skipped)
}

fuzz_target!(|data: &[u8]| {
    let (parts, whole) = parts(data);
    let in_parts = within(memory_for(data), || read(&parts));
    assert!(in_parts.0.iter().all(|sample| sample.labels.len() <= MAX_LABELS));
    // As text, because NaN is unequal to itself.
    assert_eq!(format!("{in_parts:?}"), format!("{:?}", read(&[whole])));
});
