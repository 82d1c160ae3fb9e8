//! Reads the SLOs in a gateway's headers. An invalid value is ignored, so that the request doesn't fail.

use std::time::{Duration, Instant};

use http::HeaderMap;
use parking_lot::Mutex;

use crate::config::TargetsConfig;

/// llm-d's headers, each with the earlier name.
const FIRST_TOKEN: [&str; 2] = ["x-llm-d-slo-ttft-ms", "x-slo-ttft-ms"];
const LATER_TOKENS: [&str; 2] = ["x-llm-d-slo-tpot-ms", "x-slo-tpot-ms"];
/// A day, the time of OpenAI's batch jobs. Larger numbers are placeholders, such as the largest integer.
const TARGET_MS_MAX: f64 = 86_400_000.0;
/// Shortest time between two warnings about one target. A gateway repeats a mistake in every request.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The reader of one router.
#[derive(Default)]
pub(crate) struct TargetHeaders {
    first_token: LastWarning,
    later_tokens: LastWarning,
}

#[derive(Default)]
struct LastWarning(Mutex<Option<Instant>>);

impl TargetHeaders {
    /// The targets of a request that arrived at `now`. Warns of headers that have none.
    pub(crate) fn read(&self, headers: &HeaderMap, now: Instant) -> TargetsConfig {
        let read = |names: [&str; 2], warning: &LastWarning| {
            let mut sent = names.into_iter().filter(|name| headers.contains_key(*name));
            sent.find_map(|header| {
                let target = target_ms(headers, header);
                if target.is_none() && warning.is_due(now) {
                    tracing::warn!(
                        header,
                        "ignoring a header with an invalid latency target; have the gateway send one number of \
                         milliseconds from 0 to {TARGET_MS_MAX}. This warning appears at most once a minute"
                    );
                }
                target
            })
        };
        TargetsConfig {
            target_ttft_ms: read(FIRST_TOKEN, &self.first_token),
            target_tpot_ms: read(LATER_TOKENS, &self.later_tokens),
        }
    }
}

impl LastWarning {
    fn is_due(&self, now: Instant) -> bool {
        let mut last = self.0.lock();
        let is_due = last.is_none_or(|last| now.saturating_duration_since(last) >= WARNING_INTERVAL);
        if is_due {
            *last = Some(now);
        }
        is_due
    }
}

/// The number on which all values of a header agree. Proxies join repeated headers with commas.
fn target_ms(headers: &HeaderMap, name: &str) -> Option<u64> {
    let lines = headers.get_all(name).into_iter();
    let values = lines.flat_map(|line| line.to_str().unwrap_or_default().split(','));
    let mut numbers = values.map(|value| value.trim().parse::<f64>().ok());
    let ms = numbers.next()??;
    let is_target = (0.0..=TARGET_MS_MAX).contains(&ms) && numbers.all(|other| other == Some(ms));
    is_target.then(|| ms.ceil() as u64)
}

#[cfg(test)]
mod tests {
    use http::{HeaderName, HeaderValue};

    use super::*;

    fn read(sent: &[(&'static str, &[u8])]) -> [Option<u64>; 2] {
        let field = |(name, value): &(&'static str, &[u8])| {
            (HeaderName::from_static(name), HeaderValue::from_bytes(value).unwrap())
        };
        let targets = TargetHeaders::default().read(&sent.iter().map(field).collect(), Instant::now());
        [targets.target_ttft_ms, targets.target_tpot_ms]
    }

    #[test]
    fn only_one_number_of_milliseconds_is_a_target() {
        let valid = [
            ("50", 50),
            (" 0.2 ", 1),
            ("0", 0),
            ("50, 50.0", 50),
            ("86400000", 86_400_000),
        ];
        let invalid = [
            "",
            " ",
            "-1",
            "50ms",
            "50, 60",
            "50,",
            "0,5",
            "NaN",
            "inf",
            "1e300",
            "2147483647",
            "５０",
        ];
        let valid = valid.map(|(text, ms)| (text.as_bytes(), Some(ms)));
        let invalid = invalid.map(str::as_bytes).into_iter().chain([&b"5\xff"[..]]);
        for (value, ms) in invalid.map(|value| (value, None)).chain(valid) {
            for name in 0..2 {
                assert_eq!(read(&[(FIRST_TOKEN[name], value)]), [ms, None], "{value:?}");
                assert_eq!(read(&[(LATER_TOKENS[name], value)]), [None, ms], "{value:?}");
            }
        }
    }

    #[test]
    fn repeated_lines_must_agree_and_the_newer_name_wins() {
        let [new, old] = LATER_TOKENS;
        assert_eq!(read(&[(new, b"50"), (new, b"50")])[1], Some(50));
        assert_eq!(read(&[(new, b"50"), (new, b"60")])[1], None);
        assert_eq!(read(&[(old, b"60"), (new, b"50")])[1], Some(50));
        assert_eq!(read(&[(old, b"60"), (new, b"")])[1], Some(60));
    }

    #[test]
    fn warning_is_due_once_a_minute() {
        let warning = LastWarning::default();
        let start = Instant::now();
        let due = [1, 0, 60, 61, 62, 121].map(|seconds| warning.is_due(start + Duration::from_secs(seconds)));
        assert_eq!(due, [true, false, false, true, false, true]);
    }
}
