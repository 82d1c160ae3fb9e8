//! Continues a stream on another engine if the first engine fails (ADR 20).
//!
//! | module | duty |
//! |---|---|
//! | [`options`] | which requests can be continued |
//! | [`standby`] | keeps the request, and makes the attempts |
//! | [`cut`] | where the next engine begins |
//! | [`joiner`], [`seam`] | the rest of the client's stream, and stop strings across the cut |
//! | [`transcript`] | compares an engine's text with its ids |

pub(crate) mod cut;
pub(crate) mod joiner;
pub(crate) mod options;
mod seam;
pub(crate) mod standby;
#[cfg(test)]
mod tests;
mod transcript;

use std::task::{Context, Poll, ready};

use bytes::Bytes;
use cairn_routing::ExchangeEnd;
use futures::future::BoxFuture;

use crate::api::StreamFormat;
use crate::metrics::interruption::Interruption;
use crate::output::reader::cut_event;
use crate::pipeline::track::response::TrackedResponse;
use crate::upstream::EngineBody;
use joiner::{DONE_EVENT, Flow, Joiner, write_end};
use standby::{Moved, Standby};

/// How far a stream that can be continued has come.
pub(crate) enum Continuation {
    /// The first engine sends the stream.
    Recorded(Box<Standby>),
    /// The first engine has failed. The client gets the bytes if no other engine takes over.
    Moving(BoxFuture<'static, Result<Moved, Interruption>>, Bytes),
    /// The next engine sends the stream.
    Joined(Box<Joiner>),
}

/// The parts of a relay that change with the engine.
pub(crate) struct Stream<'a> {
    /// `None` while no engine sends.
    pub upstream: &'a mut Option<EngineBody>,
    pub tracked: &'a mut TrackedResponse,
    /// `None` once nothing is left to do.
    pub continuation: &'a mut Option<Continuation>,
}

impl Stream<'_> {
    /// The client's bytes for the engine's bytes that `tracked` has read.
    pub(crate) fn pass(&mut self, data: Bytes) -> Bytes {
        match self.continuation {
            Some(Continuation::Recorded(standby)) => {
                if let Some(recorder) = self.tracked.recorder()
                    && !standby.has_room_for(recorder.byte_len())
                {
                    drop(recorder.take(Interruption::Memory));
                    self.tracked.set_interruption(Interruption::Memory);
                    *self.continuation = None;
                }
                data
            }
            Some(Continuation::Joined(joiner)) => {
                let mut out = Vec::new();
                match joiner.push(data, &mut out) {
                    Ok(Flow::Open) => return out.into(),
                    Ok(Flow::Stopped) => self.tracked.end_early(DONE_EVENT),
                    Err(interruption) => {
                        out.extend_from_slice(&cut_event(StreamFormat::Chunks, 0));
                        self.tracked.give_up(interruption);
                    }
                }
                (*self.upstream, *self.continuation) = (None, None);
                out.into()
            }
            Some(Continuation::Moving(..)) | None => data,
        }
    }

    /// The engine's body has ended. Returns the client's next bytes.
    pub(crate) fn end(&mut self, end: ExchangeEnd) -> Bytes {
        *self.upstream = None;
        let mut last = self.tracked.close(end);
        match self.continuation.take() {
            Some(Continuation::Recorded(standby)) => match self.interrupt(standby, &last) {
                Some(instead) if self.continuation.is_some() => return instead,
                Some(instead) => last = instead,
                None => {}
            },
            joined => {
                *self.continuation = joined;
                // The last event may lack the closing blank line.
                last = self.pass(
                    [&last[..], &b"\n\n"[..2 * usize::from(!last.is_empty())]]
                        .concat()
                        .into(),
                );
                *self.continuation = None;
            }
        }
        self.tracked.end(end);
        last
    }

    /// Takes over if the first engine has failed. Returns the bytes that the client gets instead of `last`.
    fn interrupt(&mut self, standby: Box<Standby>, last: &Bytes) -> Option<Bytes> {
        let failure = self.tracked.failure();
        if failure.is_none() && !self.tracked.note_abort() {
            return None;
        }
        let recording = self.tracked.recorder()?.take(Interruption::Attempts);
        let recording = recording
            .inspect_err(|reason| self.tracked.set_interruption(*reason))
            .ok()?;
        let mut out = Vec::new();
        if recording.is_finished {
            let tokens = (recording.prompt.len(), recording.output.len());
            let lacks_usage = standby.options.wants_usage && !recording.has_usage;
            write_end(&mut out, &recording.envelope, lacks_usage.then_some(tokens));
            self.tracked.set_interruption(Interruption::Continued);
        } else {
            self.tracked.release(failure);
            let moving = Box::pin(standby.resume(recording, failure));
            *self.continuation = Some(Continuation::Moving(moving, last.clone()));
        }
        Some(out.into())
    }

    /// The first bytes after a failure; `None` unless the stream is moving.
    pub(crate) fn poll_moved(&mut self, cx: &mut Context<'_>) -> Poll<Option<Bytes>> {
        let Some(Continuation::Moving(moving, last)) = self.continuation else {
            return Poll::Ready(None);
        };
        Poll::Ready(Some(match ready!(moving.as_mut().poll(cx)) {
            Ok(moved) => self.join(moved),
            Err(interruption) => {
                let last = std::mem::take(last);
                *self.continuation = None;
                self.tracked.set_interruption(interruption);
                self.tracked.end(ExchangeEnd::Cut);
                last
            }
        }))
    }

    fn join(&mut self, moved: Moved) -> Bytes {
        let response = moved.response;
        self.tracked
            .move_to(moved.chosen, response.reader, moved.watch, moved.carried);
        (*self.upstream, *self.continuation) = (response.rest, Some(Continuation::Joined(Box::new(moved.joiner))));
        let first = self.pass(response.first);
        match self.upstream {
            Some(_) => first,
            None => [first, self.end(ExchangeEnd::Complete)].concat().into(),
        }
    }
}
