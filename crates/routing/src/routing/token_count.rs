//! Counts the tokens of one response, from the best available source.
//!
//! | source | information |
//! |---|---|
//! | a count in the events | the tokens up to the latest event |
//! | events | each has at least one token. Engines join several, for one client or for all |
//! | text | about how many tokens the events had |
//! | the worker's steps | about how many tokens were generated, including tokens that a parser holds back |
//!
//! Text and steps are both estimates, so the lower estimate counts. Then neither other clients' texts nor a wrong model
//! can invent slack alone. The choices of a request share steps, and the longest choice decides the time.

use crate::units::Sequences;
use crate::{Length, RequestFacts};

/// Events count as one token each unless the text suggests at least this number of tokens per event. Bytes per token
/// differ that much between texts.
const JOINED_FROM: f64 = 1.25;
/// A response with fewer bytes per token has tokens that the text lacks.
const BYTES_PER_TOKEN_MIN: f64 = 2.0;
/// Bytes of text for each token of a response without a count, as in English.
const BYTES_PER_TOKEN: f64 = 4.0;

/// The output that an engine has sent so far. With several choices, events, text and tokens refer to the longest
/// choice.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Shown {
    /// Rises whenever the engine sends a part of the response, even a part without output.
    pub parts: u64,
    /// Events with output; 0 without a stream.
    pub events: u32,
    /// Bytes of text, with reasoning and tool calls; 0 if not counted.
    pub text_bytes: u32,
    /// Bytes of text of all choices together.
    pub all_text_bytes: u32,
    /// The engine's own token count, if the events include a count.
    pub tokens: Option<u32>,
}

/// The count of one response.
#[derive(Clone, Copy, Debug)]
pub(super) struct TokenCount {
    /// The sequences that the engine generates: each choice of each prompt.
    pub(super) sequences: Sequences,
    /// The client's token limit per sequence.
    limit: u32,
    pub(super) shown: Shown,
    /// The latest count, and the count by the worker's steps alone.
    tokens: f64,
    by_steps: f64,
    /// Tokens before the first text that the stream will never show. `None` from a first token without text until that
    /// text is counted.
    hidden: Option<f64>,
}

impl Shown {
    /// A stream with one token in each event.
    #[must_use]
    pub fn of_events(events: u32) -> Self {
        Self {
            parts: events.into(),
            events,
            ..Self::default()
        }
    }

    fn tokens_at(&self, bytes_per_token: f64) -> f64 {
        let events = f64::from(self.events);
        let by_text = f64::from(self.text_bytes) / bytes_per_token;
        let estimate = if by_text < JOINED_FROM * events {
            events
        } else {
            by_text
        };
        self.tokens.map_or(estimate, f64::from)
    }
}

impl TokenCount {
    pub(super) fn new(request: &RequestFacts<'_>) -> Self {
        Self {
            sequences: request.sequences(),
            limit: if request.max_output > 0 {
                request.max_output
            } else {
                u32::MAX
            },
            shown: Shown::default(),
            tokens: 1.0,
            by_steps: 1.0,
            hidden: Some(0.0),
        }
    }

    /// The first token had no text.
    pub(super) fn on_held(&mut self) {
        self.hidden = None;
    }

    /// Updates the count. `stepped` is the last count with the worker's steps since then. `is_working`: the worker is
    /// believed to have made those steps.
    pub(super) fn count(&mut self, shown: Shown, stepped: f64, is_working: bool) -> f64 {
        self.by_steps += (stepped - self.tokens).max(0.0);
        if shown.events == 0 {
            self.tokens = self.by_steps;
        } else if shown.events != self.shown.events {
            let sent = shown.tokens_at(BYTES_PER_TOKEN);
            // The next event may be nearly full.
            let most = sent + (sent / f64::from(shown.events) - 1.0).max(0.0);
            let hidden = *self.hidden.get_or_insert((self.by_steps - most).max(0.0));
            self.tokens = match shown.tokens {
                Some(_) => self.by_steps.clamp(sent, most),
                None => self.by_steps.clamp(hidden + f64::from(shown.events), hidden + most),
            };
        } else if is_working {
            self.tokens = stepped;
        }
        self.tokens
    }

    /// The length at the end. `usage` is the engine's count of all choices.
    pub(super) fn length(&self, shown: Shown, usage: Option<u32>) -> Length {
        let sequences = f64::from(self.sequences.get());
        let all_bytes = f64::from(shown.all_text_bytes);
        let Some(total) = usage else {
            let hidden = if shown.tokens.is_none() {
                self.hidden.unwrap_or(0.0)
            } else {
                0.0
            };
            let longest = (hidden + shown.tokens_at(BYTES_PER_TOKEN)).min(self.limit.into());
            let times = if shown.text_bytes > 0 {
                all_bytes / f64::from(shown.text_bytes)
            } else {
                sequences
            };
            let total = (longest * times).round() as u32;
            let longest = longest.round() as u32;
            return Length { longest, total };
        };
        let bytes_per_token = (all_bytes / f64::from(total.max(1))).max(BYTES_PER_TOKEN_MIN);
        let hidden = match shown.tokens.is_none() && shown.text_bytes > 0 {
            true => (f64::from(total) - all_bytes / bytes_per_token) / sequences,
            false => 0.0,
        };
        let longest = (hidden + shown.tokens_at(bytes_per_token)).round() as u32;
        let longest = longest
            .min(self.limit)
            .clamp(total.div_ceil(self.sequences.get()), total);
        Length { longest, total }
    }

    /// Whether the longest choice of a response with this `usage` is known. Otherwise the mean length is a lower bound.
    pub(super) fn knows_longest(&self, usage: u32) -> bool {
        let is_at_limit = usage / self.sequences.get() >= self.limit;
        self.sequences == Sequences::ONE || is_at_limit || self.shown.tokens.is_some() || self.shown.text_bytes > 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn progress(choices: u32, max_output: u32) -> TokenCount {
        let request = RequestFacts {
            choices,
            max_output,
            ..RequestFacts::default()
        };
        TokenCount::new(&request)
    }

    fn text(events: u32, text_bytes: u32) -> Shown {
        Shown {
            text_bytes,
            all_text_bytes: text_bytes,
            ..Shown::of_events(events)
        }
    }

    /// The counts after a series of updates, each with what was shown and the worker's steps since the previous update.
    fn counts(progress: &mut TokenCount, looks: &[(Shown, f64)]) -> Vec<u32> {
        let look = |&(shown, steps): &(Shown, f64)| {
            let tokens = progress.count(shown, progress.tokens + steps, true);
            progress.shown = shown;
            tokens as u32
        };
        looks.iter().map(look).collect()
    }

    #[test]
    fn lower_estimate_counts_and_never_less_than_the_events() {
        let counted = Shown {
            tokens: Some(90),
            ..text(30, 4_000)
        };
        for (name, shown, steps, expected) in [
            ("single tokens", text(100, 450), 300.0, 100),
            ("a model that is too slow", text(100, 400), 20.0, 100),
            ("joined", text(5, 400), 109.0, 110),
            ("joined, with a model that is too fast", text(5, 400), 300.0, 119),
            ("counted, with a model that is too slow", counted, 20.0, 90),
            ("counted, with a model that is too fast", counted, 300.0, 92),
        ] {
            let progress = &mut progress(1, 0);
            assert_eq!(counts(progress, &[(shown, steps)]), [expected], "{name}");
        }
    }

    #[test]
    fn silent_stream_gains_tokens_until_its_text_says_otherwise() {
        let before = text(21, 84);
        let call = text(22, 244);
        let preempted = text(22, 88);
        for (after, expected) in [(call, 61), (preempted, 22)] {
            let looks = [(before, 20.0), (before, 20.0), (after, 20.0)];
            assert_eq!(counts(&mut progress(1, 0), &looks), [21, 41, expected]);
        }
        let mut paused = progress(1, 0);
        counts(&mut paused, &[(before, 20.0)]);
        assert_eq!(paused.count(before, 41.0, false), 21.0);
    }

    #[test]
    fn hidden_reasoning_stays_counted() {
        let mut held = progress(1, 0);
        held.on_held();
        let looks = [(text(0, 0), 99.0), (text(10, 40), 20.0), (text(30, 120), 20.0)];
        assert_eq!(counts(&mut held, &looks), [100, 120, 140]);
        assert_eq!(held.length(text(40, 160), None).longest, 150);
    }

    #[test]
    fn longest_choice_is_found_from_the_sum() {
        let of = |events, text_bytes, all_text_bytes| Shown {
            all_text_bytes,
            ..text(events, text_bytes)
        };
        for (name, shown, limit, usage, expected) in [
            ("nothing shown", Shown::default(), 0, Some(400), (100, 400)),
            ("single tokens", of(250, 1_100, 1_600), 0, Some(400), (250, 400)),
            ("joined", of(9, 1_000, 1_600), 0, Some(400), (250, 400)),
            ("no stream", of(0, 1_000, 1_600), 200, Some(400), (200, 400)),
            ("mostly hidden", of(20, 40, 80), 0, Some(400), (110, 400)),
            ("no usage", of(9, 1_000, 1_600), 0, None, (250, 400)),
        ] {
            let Length { longest, total } = progress(4, limit).length(shown, usage);
            assert_eq!((longest, total), expected, "{name}");
        }
        assert!(progress(4, 100).knows_longest(400) && !progress(4, 101).knows_longest(400));
    }
}
