//! Checks whether a stream has ended as its API demands, apart from the faults that its events name.

use super::Stage;
use crate::api::StreamFormat;
use crate::output::event::{Event, FIRST_TYPES, LAST_TYPES};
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
    /// Number of choices without a finish reason, if the stream is whole without `[DONE]` once there are none.
    pub open_choices: Option<u32>,
    /// Whether a stream without a token counts as an abort, if its API has no finish reasons.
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

    /// Call for every event but announcements. `stage` includes the event.
    pub(super) fn note_event(&mut self, format: StreamFormat, event: &Event<'_>, stage: Stage) {
        if let Some(open) = &mut self.open_choices {
            *open = open.saturating_sub(u32::try_from(event.finish_reasons()).unwrap_or(u32::MAX));
        }
        if !format.has_named_events() {
            return;
        }

        self.has_stop_reason = self.has_stop_reason.max(event.has_stop_reason());
        self.may_lack_token |= stage < Stage::Output && event.explains_no_output();
        self.lacks_last_type &= !event.has_type(&LAST_TYPES);
    }

    /// Whether the last event, which was just read, has come before the response was complete.
    pub(super) fn is_early(&self, format: StreamFormat, stage: Stage, usage: Option<Usage>) -> bool {
        if !format.has_named_events() {
            return false;
        }

        // After an abort, vLLM has no stop reason. Even a model that stops at once generates a token.
        let tokens = usage.and_then(|usage| usage.completion_tokens);
        let lacks_token = self.needs_token && !self.may_lack_token && stage < Stage::Output && tokens == Some(0);
        self.has_stop_reason == Some(false) || lacks_token || self.lacks_last_type
    }

    /// The body has ended properly. Some streams are whole without a last event.
    pub(super) fn note_end_of_body(&mut self, format: StreamFormat, stage: Stage) {
        self.has_last_event |= match format {
            StreamFormat::Chunks => self.open_choices == Some(0),
            StreamFormat::Responses | StreamFormat::Messages => !self.lacks_last_type && stage == Stage::Output,
            StreamFormat::Unknown => true,
        };
    }
}
