//! Follows each choice of a stream of chunks up to its finish reason.
//!
//! A count of finish reasons isn't enough. TensorRT-LLM repeats that of a choice while others go on, and some healthy servers send none.

use serde::Deserialize;

use crate::output::choices::index_in;
use crate::output::event::{Event, Kind};

/// Choices from this number on count as one, so that an index can't take much memory.
const CHOICES_MAX: usize = 1 << 16;

/// How far a choice has come.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Progress {
    Unseen,
    /// There was only an event without content, such as the one with a chat's role.
    Opened,
    Begun,
    Finished,
}

/// The choices of one stream.
#[derive(Debug, Default)]
pub(super) struct ChoiceEnds {
    each: Vec<Progress>,
    /// The number of finish reasons, with repetitions.
    reasons: usize,
}

#[derive(Deserialize)]
struct Chunk {
    choices: Vec<Choice>,
}

#[derive(Deserialize)]
struct Choice {
    index: Option<usize>,
    finish_reason: Option<String>,
}

impl ChoiceEnds {
    /// Call for the events that have choices.
    pub(super) fn note(&mut self, event: &Event<'_>, kind: Kind) {
        let reasons = event.finish_reasons();
        self.reasons = self.reasons.saturating_add(reasons);
        let unfinished = match kind {
            Kind::Opening => Progress::Opened,
            Kind::Output => Progress::Begun,
            Kind::Announcement | Kind::Closing | Kind::Last => Progress::Unseen,
        };

        // Most events only continue a choice, and aren't parsed. A new index may also be that of a tool call.
        let first = index_in(event.data).min(CHOICES_MAX - 1);
        if reasons == 0 && (first == 0 || self.each.get(first) >= Some(&unfinished)) {
            return self.raise(first, unfinished);
        }
        let Ok(Chunk { choices }) = serde_json::from_slice(event.data) else {
            // Only the start of a long event is read.
            return self.raise(first, if reasons > 0 { Progress::Finished } else { unfinished });
        };
        for (position, choice) in choices.into_iter().enumerate() {
            let is_finished = choice.finish_reason.is_some_and(|reason| !reason.is_empty());
            let progress = if is_finished { Progress::Finished } else { unfinished };
            self.raise(choice.index.unwrap_or(position), progress);
        }
    }

    /// Whether the first choice has output or a finish reason.
    pub(super) fn has_begun(&self) -> bool {
        self.each.first() >= Some(&Progress::Begun)
    }

    /// Whether this many choices have a finish reason, and no other one has appeared without one.
    pub(super) fn are_finished(&self, expected: u32) -> bool {
        self.count(Progress::Finished) >= self.owed(expected)
    }

    /// Whether one of this many choices, or another one that has appeared, has neither output nor a finish reason.
    pub(super) fn lack_one(&self, expected: u32) -> bool {
        self.count(Progress::Begun).max(self.reasons) < self.owed(expected)
    }

    fn owed(&self, expected: u32) -> usize {
        (expected as usize)
            .clamp(1, CHOICES_MAX)
            .max(self.count(Progress::Opened))
    }

    fn count(&self, least: Progress) -> usize {
        self.each.iter().filter(|progress| **progress >= least).count()
    }

    fn raise(&mut self, index: usize, progress: Progress) {
        let index = index.min(CHOICES_MAX - 1);
        if self.each.len() <= index {
            self.each.resize(index + 1, Progress::Unseen);
        }
        self.each[index] = self.each[index].max(progress);
    }
}
