//! Reads llm-d's header for the longest time that a request may wait in the queue.

use std::time::Duration;

use http::HeaderMap;

use crate::config::QueueConfig;

const TTL: &str = "x-llm-d-inference-ttl";

/// A request's time to live (TTL) in the queue, if the router trusts headers.
pub(crate) fn ttl_of(config: &QueueConfig, headers: &HeaderMap) -> Option<Duration> {
    if config.trust_headers { of(headers) } else { None }
}

/// Anything but a positive duration counts as no header.
fn of(headers: &HeaderMap) -> Option<Duration> {
    go_duration(headers.get(TTL)?.to_str().ok()?.trim()).filter(|ttl| !ttl.is_zero())
}

/// Parses the format of Go's `time.ParseDuration`, such as `1m30s` or `0.5s`.
fn go_duration(text: &str) -> Option<Duration> {
    let is_numeric = |c: char| c.is_ascii_digit() || c == '.';
    let mut rest = text.strip_prefix('+').unwrap_or(text);
    let mut seconds = 0.0;
    while !rest.is_empty() {
        let (number, tail) = rest.split_at(rest.find(|c| !is_numeric(c))?);
        let (unit, tail) = tail.split_at(tail.find(is_numeric).unwrap_or(tail.len()));
        let unit_seconds = match unit {
            "ns" => 1e-9,
            "us" => 1e-6,
            "ms" => 1e-3,
            "s" => 1.0,
            "m" => 60.0,
            "h" => 3_600.0,
            _ => return None,
        };
        seconds += number.parse::<f64>().ok()? * unit_seconds;
        rest = tail;
    }
    Duration::try_from_secs_f64(seconds).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_positive_go_duration_is_a_ttl() {
        let ttl = |value: &str| of(&HeaderMap::from_iter([(TTL.parse().unwrap(), value.parse().unwrap())]));
        for (value, ms) in [("250ms", 250), (" 1m30s", 90_000), ("+.5h", 1_800_000)] {
            assert_eq!(ttl(value), Some(Duration::from_millis(ms)), "{value}");
        }
        for value in [
            "",
            "0s",
            "5",
            "s",
            "-1s",
            "1d",
            "1..2s",
            "1s,2s",
            "99999999999999999999h",
        ] {
            assert_eq!(ttl(value), None, "{value}");
        }
    }
}
