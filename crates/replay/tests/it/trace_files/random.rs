//! Random requests are read equally from every format and from every way to write a time.

use cairn_replay::trace::TimeUnit;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::trace_files::{open, open_in, rows};

const DATES: [&str; 4] = [
    "%FT%T%.3fZ",
    "%F %T%.6f+00:00",
    "%d.%m.%Y %T,%3f",
    "%Y/%-m/%-d %-I:%M:%S%.3f %p",
];

fn date(unix_ms: u64, form: usize) -> String {
    let time = chrono::DateTime::from_timestamp_millis(unix_ms as i64).unwrap();
    time.format(DATES[form]).to_string()
}

#[test]
fn random_requests_are_equal_in_every_format() {
    for seed in 0..200 {
        let mut random = SmallRng::seed_from_u64(seed);
        // From 2001 to 2049, so that numbers are recognised as milliseconds since 1970.
        let start = random.random_range(1_000_000_000_000..2_524_608_000_000u64);
        let (mut at, mut expected) = (0, Vec::new());
        for _ in 0..random.random_range(1..40) {
            expected.push((at, random.random_range(1..9_000), random.random_range(1..900)));
            at += random.random_range(1..100_000_000);
        }
        let lines = |line: &dyn Fn(u64, u32, u32) -> String| -> String {
            expected
                .iter()
                .map(|(at, input, output)| line(*at, *input, *output) + "\n")
                .collect()
        };
        for form in 0..4 {
            let date = |at: u64| date(start + at, form);
            let table = lines(&|at, input, output| format!("{};{input};{output}", date(at)));
            let trace = open(format!("timestamp;prompt_tokens;completion_tokens\n{table}").as_bytes()).unwrap();
            assert_eq!(rows(&trace), expected, "seed {seed}, form {form}:\n{table}");
            let log = lines(&|at, input, output| {
                let time = date(at);
                format!(r#"{{"time":"{time}","usage":{{"prompt_tokens":{input},"completion_tokens":{output}}}}}"#)
            });
            assert_eq!(rows(&open(log.as_bytes()).unwrap()), expected, "seed {seed}:\n{log}");
        }
        let mooncake = lines(&|at, input, output| {
            format!(r#"{{"timestamp":{at},"input_length":{input},"output_length":{output}}}"#)
        });
        let trace = open_in(TimeUnit::Milliseconds, mooncake.as_bytes());
        assert_eq!(rows(&trace), expected, "seed {seed}");
        let unix = lines(&|at, input, output| format!("{},{input},{output}", start + at));
        let trace = open(format!("ts,input,output\n{unix}").as_bytes()).unwrap();
        assert_eq!(rows(&trace), expected, "seed {seed}:\n{unix}");
    }
}
