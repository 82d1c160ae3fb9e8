//! Binary format of the events.

use std::io::{self, Read, Write};

use super::wire::{DecodeError, Decoder, Encoder};
use crate::{CHANGE_TEXT_BYTES_MAX, EVENTS_MAX, Event, EventKind, Events};

/// Unless `is_whole`, only the last event is written, because a digest is computed after each change of the registry.
pub(super) fn put_events<W: Write>(out: &mut Encoder<'_, W>, events: &Events, is_whole: bool) -> io::Result<()> {
    let count = events.iter().len();
    out.varint(count as u64)?;
    let skipped = if is_whole { 0 } else { count.saturating_sub(1) };
    events.iter().skip(skipped).try_for_each(|event| put_event(out, event))
}

/// Reads the whole of what [`put_events`] writes.
pub(super) fn events<R: Read>(input: &mut Decoder<R>) -> Result<Events, DecodeError> {
    let mut events = Events::default();
    for _ in 0..input.count("the number of events", EVENTS_MAX)? {
        events.push(event(input)?);
    }
    Ok(events)
}

pub(super) fn put_event<W: Write>(out: &mut Encoder<'_, W>, event: &Event) -> io::Result<()> {
    out.varint(event.at_ms)?;
    out.byte(event.kind as u8)?;
    out.text(&event.pool)?;
    out.text(&event.check)?;
    out.varint(event.count)?;
    out.varint(event.engines)?;
    out.text(&event.detail)
}

pub(super) fn event<R: Read>(input: &mut Decoder<R>) -> Result<Event, DecodeError> {
    const KIND: &str = "an event's kind";
    let at_ms = input.varint("an event's time")?;
    let tag = input.byte(KIND)?;
    Ok(Event {
        at_ms,
        kind: *EventKind::ALL.get(usize::from(tag)).ok_or(DecodeError::Tag {
            what: KIND,
            tag: tag.into(),
        })?,
        pool: input.text("a pool's name", CHANGE_TEXT_BYTES_MAX)?,
        check: input.text("a check's name", CHANGE_TEXT_BYTES_MAX)?,
        count: input.varint_u32("an event's count")?,
        engines: input.varint_u32("the number of engines")?,
        detail: input.text("an event's description", CHANGE_TEXT_BYTES_MAX)?,
    })
}
