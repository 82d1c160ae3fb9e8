//! Random requests are read equally from every format and from every way to write a time.

use cairn_replay::trace::TimeUnit;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use crate::trace_files::{open, open_in, rows};

/// A date and time, counted up from 1970 year by year and month by month.
struct Date {
    year: u64,
    month: u64,
    day: u64,
    hour: u64,
    minute: u64,
    second: u64,
    ms: u64,
}

impl Date {
    fn new(unix_ms: u64) -> Self {
        let (mut days, in_day) = (unix_ms / 86_400_000, unix_ms % 86_400_000);
        let is_leap = |year: u64| year.is_multiple_of(4) && (!year.is_multiple_of(100) || year.is_multiple_of(400));
        let length = |year: u64, month: u64| match month {
            2 => 28 + u64::from(is_leap(year)),
            4 | 6 | 9 | 11 => 30,
            _ => 31,
        };
        let (mut year, mut month) = (1970, 1);
        while days >= length(year, month) {
            days -= length(year, month);
            (year, month) = if month == 12 { (year + 1, 1) } else { (year, month + 1) };
        }
        Self {
            year,
            month,
            day: days + 1,
            hour: in_day / 3_600_000,
            minute: in_day / 60_000 % 60,
            second: in_day / 1_000 % 60,
            ms: in_day % 1_000,
        }
    }

    fn text(&self, form: usize) -> String {
        let Self {
            year,
            month,
            day,
            hour,
            minute,
            second,
            ms,
        } = self;
        match form {
            0 => format!("{year}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}.{ms:03}Z"),
            1 => format!("{year}-{month:02}-{day:02} {hour:02}:{minute:02}:{second:02}.{ms:03}000+00:00"),
            2 => format!("{day:02}.{month:02}.{year} {hour:02}:{minute:02}:{second:02},{ms:03}"),
            _ => {
                let half = if *hour < 12 { "AM" } else { "PM" };
                let hour = (hour + 11) % 12 + 1;
                format!("{year}/{month}/{day} {hour}:{minute:02}:{second:02}.{ms:03} {half}")
            }
        }
    }
}

#[test]
fn random_requests_are_equal_in_every_format() {
    for seed in 0..200 {
        let mut random = SmallRng::seed_from_u64(seed);
        // From 2001 to 2100, so that numbers are recognised as milliseconds since 1970.
        let start = random.random_range(1_000_000_000_000..4_102_444_800_000u64);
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
            let date = |at: u64| Date::new(start + at).text(form);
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
