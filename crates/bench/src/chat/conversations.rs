//! Endless chat traffic from a seed. The synthetic traces of `cairn replay` end, and are held in memory as a whole.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::Bytes;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use crate::live::text::Words;

/// A conversation begins with a document. Each turn adds a question, and the next turn also includes the previous
/// output. `cairn up --load` is calibrated for these lengths in tokens.
const DOCUMENT: RangeInclusive<u32> = 800..=2_400;
const QUESTION: RangeInclusive<u32> = 20..=100;
const OUTPUT: RangeInclusive<u32> = 30..=90;
const TURNS: RangeInclusive<u32> = 3..=7;
/// Seconds from one turn to the next. Conversations are short, so that a slice of a trial inherits few open
/// conversations.
const GAP_S: RangeInclusive<f64> = 3.0..=6.0;
/// Tokens per block id in a trace.
const BLOCK: u32 = 16;

/// One request.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Turn {
    /// When the turn is due, relative to the start.
    pub at: Duration,
    /// Determines the conversation's text.
    pub conversation: u32,
    /// Length of each message in tokens. User and assistant messages alternate.
    messages: Vec<u32>,
    output: u32,
}

/// All turns in time order. Conversations begin as a Poisson process.
pub struct Conversations {
    random: SmallRng,
    mean_gap_s: f64,
    next_start: Duration,
    /// The remaining turns of the conversations that have begun.
    open: BinaryHeap<Reverse<Turn>>,
}

impl Conversations {
    /// Traffic of `rate` requests per second. The rate is reached once the first conversations end.
    pub fn new(seed: u64, rate: f64) -> Self {
        Self {
            random: SmallRng::seed_from_u64(seed),
            mean_gap_s: f64::from(TURNS.start() + TURNS.end()) / 2.0 / rate,
            next_start: Duration::ZERO,
            open: BinaryHeap::new(),
        }
    }

    fn begin(&mut self) {
        let random = &mut self.random;
        let (mut at, conversation) = (self.next_start, random.random());
        let (mut messages, mut document) = (Vec::new(), random.random_range(DOCUMENT));
        for _ in 0..random.random_range(TURNS) {
            messages.push(std::mem::take(&mut document) + random.random_range(QUESTION));
            let output = random.random_range(OUTPUT);
            self.open.push(Reverse(Turn {
                at,
                conversation,
                messages: messages.clone(),
                output,
            }));
            messages.push(output);
            at += Duration::from_secs_f64(random.random_range(GAP_S));
        }
        let gap_s = -self.mean_gap_s * (1.0 - random.random::<f64>()).ln();
        self.next_start += Duration::from_secs_f64(gap_s.abs());
    }
}

impl Iterator for Conversations {
    type Item = Turn;

    fn next(&mut self) -> Option<Turn> {
        while self.open.peek().is_none_or(|Reverse(turn)| turn.at > self.next_start) {
            self.begin();
        }
        self.open.pop().map(|Reverse(turn)| turn)
    }
}

impl Turn {
    /// The streamed chat request. No turn waits for a response, so the assistant's earlier messages are made up too.
    pub fn body(&self, model: &str, words: &Words) -> Bytes {
        let mut end = 0;
        let messages = self.messages.iter().zip(["user", "assistant"].iter().cycle());
        let messages = messages.map(|(tokens, role)| {
            end += tokens;
            json!({"role": role, "content": words.text(self.conversation.into(), end - tokens..end)})
        });
        let body = json!({
            "model": model,
            "messages": messages.collect::<Vec<_>>(),
            "max_tokens": self.output,
            "ignore_eos": true,
            "stream": true,
            "stream_options": {"include_usage": true},
        });
        body.to_string().into()
    }

    /// The request as a line of a Mooncake trace, without the tokens of the chat template.
    pub fn trace_line(&self) -> Value {
        let tokens: u32 = self.messages.iter().sum();
        // A block is named by its end, so the last block, which isn't full, differs from the next turn's block.
        let ends = (1..=tokens.div_ceil(BLOCK)).map(|block| tokens.min(block * BLOCK));
        let ids: Vec<u64> = ends
            .map(|end| u64::from(self.conversation) << 16 | u64::from(end))
            .collect();
        json!({
            "timestamp": self.at.as_millis() as u64,
            "input_length": tokens,
            "output_length": self.output,
            "hash_ids": ids,
            "block_size": BLOCK,
            "session_id": self.conversation.to_string(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn traffic_is_steady_ordered_and_bounded_in_memory() {
        let mut traffic = Conversations::new(1, 8.0);
        let (mut last, mut by_period) = (Duration::ZERO, [0; 3]);
        while let Some(turn) = traffic.next().filter(|turn| turn.at.as_secs() < 3_600) {
            assert!(turn.at >= last && traffic.open.len() < 300, "{turn:?}");
            last = turn.at;
            by_period[turn.at.as_secs() as usize / 1_200] += 1;
        }
        let is_steady = |requests: &u32| (8_800..10_400).contains(requests);
        assert!(by_period.iter().all(is_steady), "{by_period:?}");
    }

    #[test]
    fn seed_determines_the_traffic() {
        let first = |seed| Conversations::new(seed, 8.0).take(50).collect::<Vec<_>>();
        assert_eq!(first(3), first(3));
        assert_ne!(first(3), first(4));
    }

    #[test]
    fn turn_repeats_only_its_own_conversation() {
        let (words, turns) = (Words::embedded().unwrap(), Conversations::new(1, 8.0));
        let turns: Vec<Turn> = turns.take(60).collect();
        let messages = |turn: &Turn| {
            let body: Value = serde_json::from_slice(&turn.body("m", &words)).unwrap();
            body["messages"].as_array().unwrap().clone()
        };
        let (later, others): (Vec<&Turn>, Vec<&Turn>) = turns[1..]
            .iter()
            .partition(|turn| turn.conversation == turns[0].conversation);
        let (first, second) = (messages(&turns[0]), messages(later[0]));
        assert_eq!((first.len(), second.len(), &second[0]), (1, 3, &first[0]));
        assert_eq!([&second[1]["role"], &second[2]["role"]], ["assistant", "user"]);
        let start = |messages: &[Value]| messages[0]["content"].as_str().unwrap()[..50].to_owned();
        assert_ne!(start(&messages(others[0])), start(&first));
    }
}
