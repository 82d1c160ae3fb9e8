//! The duration of a decoding step, from the arrival times of streamed tokens.

/// Output tokens to ignore at both ends of a response, while some requests of the batch aren't decoding.
const EDGE_TOKENS: usize = 8;
/// Tokens over which one interval is measured. Timers and networks deliver tokens in small bursts, so single gaps mislead.
const SPAN_TOKENS: usize = 8;
/// Fewest tokens of a response from which [`token_interval`] can tell anything.
pub const INTERVAL_TOKENS_MIN: usize = 2 * EDGE_TOKENS + 1;

/// Median seconds between two output tokens, over the time in which all requests were decoding. `responses` has the
/// arrival times of each request's tokens. `None` if the requests didn't decode together, or the tokens arrived all at
/// once.
#[must_use]
pub fn token_interval(responses: &[Vec<f64>]) -> Option<f64> {
    let (mut start, mut end) = (0.0, f64::INFINITY);
    for times in responses {
        start = times.get(EDGE_TOKENS)?.max(start);
        end = times[times.len() - EDGE_TOKENS].min(end);
    }
    let mut intervals = Vec::new();
    for times in responses {
        let together: Vec<f64> = times.iter().copied().filter(|at| (start..=end).contains(at)).collect();
        let span = together.len().saturating_sub(1).clamp(1, SPAN_TOKENS);
        intervals.extend(
            together
                .windows(span + 1)
                .map(|times| (times[span] - times[0]) / span as f64),
        );
    }
    intervals.sort_by(f64::total_cmp);
    intervals
        .get(intervals.len() / 2)
        .copied()
        .filter(|seconds| *seconds > 0.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn response(arrival: impl Fn(u32) -> u32) -> Vec<f64> {
        (0..48).map(|token| f64::from(arrival(token))).collect()
    }

    #[test]
    fn bursts_and_a_pause_do_not_change_the_interval() {
        let bursts = response(|token| token / 4 * 12);
        let paused = response(|token| token * 3 + if token > 20 { 500 } else { 0 });
        assert_eq!([token_interval(&[bursts]), token_interval(&[paused])], [Some(3.0); 2]);
    }

    #[test]
    fn only_requests_that_decode_together_have_an_interval() {
        let from = |start: u32| response(|token| start + token * 3);
        assert_eq!(token_interval(&[from(0), from(30)]), Some(3.0));
        assert_eq!(token_interval(&[from(0), from(300)]), None);
        assert_eq!(token_interval(&[response(|_| 7)]), None);
        assert_eq!(token_interval(&[vec![1.0, 2.0]]), None);
    }
}
