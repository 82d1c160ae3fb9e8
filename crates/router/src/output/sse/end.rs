//! Checks whether a stream has ended as its API demands, apart from the faults that its events name.

use super::choice_ends::ChoiceEnds;
use super::stage::Stage;
use crate::api::StreamFormat;
use crate::output::event::{Event, FIRST_TYPES, Kind, LAST_TYPES};
use crate::output::usage::Usage;

/// What the events of one stream have shown of its end.
#[derive(Debug, Default)]
pub(in crate::output) struct StreamEnd {
    /// Whether an event had a name. Such streams have a last event.
    pub has_names: bool,
    pub has_last_event: bool,
    /// Whether a `message_delta` had a stop reason; `None` before the first.
    has_stop_reason: Option<bool>,
    /// Whether the stream has its API's events, but not yet the one that ends a response.
    lacks_last_type: bool,
    /// Whether the stream has named a reason to have no output.
    may_lack_token: bool,
    choice_ends: ChoiceEnds,
    /// The number of choices that the server must send, and that the request asks for.
    pub choices_min: u32,
    pub choices: u32,
    /// Whether a stream of chunks is whole without `[DONE]`, once each choice has its finish reason.
    pub may_lack_done: bool,
    /// Whether a response or a choice counts as aborted if it has no token and names no reason for that.
    pub needs_token: bool,
}

impl StreamEnd {
    /// Call for every event. `is_first`: no event has opened the output before.
    pub(super) fn note_name(&mut self, format: StreamFormat, event: &Event<'_>, is_first: bool) {
        if !self.has_names && format.has_named_events() {
            self.lacks_last_type |= event.name.is_some() || (is_first && event.has_type(&FIRST_TYPES));
        }
        self.has_names |= event.name.is_some();
    }

    /// Call for the events of `/v1/responses` and `/v1/messages`, except for announcements. `stage` includes the event.
    pub(super) fn note_named_event(&mut self, event: &Event<'_>, stage: Stage) {
        self.has_stop_reason = self.has_stop_reason.max(event.has_stop_reason());
        self.may_lack_token |= stage < Stage::Output && event.explains_no_output();
        self.lacks_last_type &= !event.has_type(&LAST_TYPES);
    }

    /// Call for the events of chats and completions, except for the usage event.
    pub(super) fn note_chunk(&mut self, event: &Event<'_>, kind: Kind) {
        if self.choices > 1 || self.may_lack_done || !self.choice_ends.has_begun() {
            self.choice_ends.note(event, kind);
        }
    }

    /// Whether an event so far may have named why the response or one of its choices ends.
    pub(in crate::output) fn may_have_reason(&self, format: StreamFormat) -> bool {
        !format.has_named_events() || self.has_last_event || self.has_stop_reason.is_some()
    }

    /// Whether the last event, which was just read, has come before the response was complete.
    pub(super) fn is_early(&self, format: StreamFormat, stage: Stage, usage: Option<Usage>) -> bool {
        let tokens = usage.and_then(|usage| usage.completion_tokens);
        match format {
            // vLLM sends nothing for a choice that it aborts before the first token.
            StreamFormat::Chunks => {
                let has_only_hidden_tokens = stage < Stage::Output && tokens > Some(0);
                self.needs_token && !has_only_hidden_tokens && self.choice_ends.lack_one(self.choices_min)
            }
            // After an abort, vLLM has no stop reason. Even a model that stops at once generates a token.
            StreamFormat::Responses | StreamFormat::Messages => {
                let lacks_token =
                    self.needs_token && !self.may_lack_token && stage < Stage::Output && tokens == Some(0);
                self.has_stop_reason == Some(false) || lacks_token || self.lacks_last_type
            }
            StreamFormat::Unknown => false,
        }
    }

    /// The body has ended properly. Some streams are whole without a last event.
    pub(super) fn note_end_of_body(&mut self, format: StreamFormat, stage: Stage) {
        self.has_last_event |= match format {
            StreamFormat::Chunks => self.may_lack_done && self.choice_ends.are_finished(self.choices),
            StreamFormat::Responses | StreamFormat::Messages => !self.lacks_last_type && stage == Stage::Output,
            StreamFormat::Unknown => true,
        };
    }
}
