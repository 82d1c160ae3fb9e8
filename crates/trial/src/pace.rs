//! The pace of responses without a stream, which only the engines' counters show before the end.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use crate::request::Request;

/// A quarter of an hour, with one reading a second.
const READINGS_MAX: usize = 900;

/// The counters of all engines that generate output, added up.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Decoding {
    /// The output tokens since the engines started.
    pub tokens: u64,
    /// The requests that they are running.
    pub running: u64,
}

/// Counts the tokens of a request that runs all the time, at the mean pace of all running requests.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Pace {
    last: Option<Decoding>,
    /// Times, each with that request's tokens until then.
    readings: VecDeque<(u64, f64)>,
}

impl Pace {
    /// The count starts anew if the counters are unknown, an engine has restarted, or none has work.
    pub(crate) fn add(&mut self, now_ms: u64, decoding: Option<Decoding>) {
        let before = std::mem::replace(&mut self.last, decoding);
        let gained = before.zip(decoding).and_then(|(before, now)| {
            let running = (before.running as f64).midpoint(now.running as f64);
            let tokens = now.tokens.checked_sub(before.tokens)?;
            (running > 0.0).then(|| tokens as f64 / running)
        });
        let so_far = self.readings.back().zip(gained).map(|(last, gained)| last.1 + gained);
        if so_far.is_none() {
            self.readings.clear();
        } else if self.readings.len() == READINGS_MAX {
            self.readings.pop_front();
        }
        self.readings.push_back((now_ms, so_far.unwrap_or(0.0)));
    }

    /// An open request without a stream, with the tokens and the TPOT that the engines have had since its arrival.
    pub(crate) fn estimate(&self, request: &Request) -> Option<Request> {
        if request.streamed {
            return None;
        }
        let first = self.readings.partition_point(|(at_ms, _)| *at_ms < request.arrival_ms);
        let (from, to) = self.readings.get(first).zip(self.readings.back())?;
        let tokens = to.1 - from.1;
        (tokens >= 1.0).then(|| Request {
            tpot_ms: Some(to.0.saturating_sub(from.0) as f64 / tokens),
            output_tokens: tokens as u64,
            ..request.clone()
        })
    }
}
