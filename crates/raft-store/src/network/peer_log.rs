//! What a leader knows about the log of one peer, from the peer's replies.

use openraft::raft::AppendEntriesResponse;

use crate::types::{Entry, LogId};

/// The entries of an append request: those after `prev`, up to `last`. The two are equal for a request without entries.
#[derive(Clone, Copy, Debug)]
pub(super) struct Span {
    pub(super) prev: Option<LogId>,
    pub(super) last: Option<LogId>,
}

/// The known part of a peer's log.
#[derive(Default)]
pub(super) struct PeerLog {
    /// The latest entry that the peer has confirmed.
    has: Option<LogId>,
    /// The earliest entry that the peer has ever lacked. The peer gets all later entries from this leader.
    lacked: Option<LogId>,
}

impl PeerLog {
    /// Learns from the reply to a request, whether or not it came in time.
    pub(super) fn record(&mut self, span: Span, reply: &AppendEntriesResponse<u64>) {
        match reply {
            AppendEntriesResponse::Success => self.has = self.has.max(span.last),
            AppendEntriesResponse::PartialSuccess(last) => self.has = self.has.max(*last),
            AppendEntriesResponse::Conflict => {
                self.lacked = self.lacked.into_iter().chain(span.prev).min();
                if self.has >= span.prev {
                    self.has = None;
                }
            }
            AppendEntriesResponse::HigherVote(_) => {}
        }
    }

    /// The next of a request's entries to ask for, in a binary search for the last one that the peer has. `None` if it lacks all.
    pub(super) fn may_have(&self, entries: &[Entry]) -> Option<LogId> {
        let confirmed = entries.iter().rfind(|entry| Some(entry.log_id) <= self.has);
        let possible = entries.partition_point(|entry| self.lacked.is_none_or(|lacked| entry.log_id < lacked));
        let next = match possible {
            0 => None,
            all if all == entries.len() => entries.last(),
            _ => entries.get(possible / 2),
        };
        confirmed.or(next).map(|entry| entry.log_id)
    }

    /// Whether the peer is known to have the entry before the span.
    pub(super) fn reaches(&self, span: Span) -> bool {
        self.has >= span.prev
    }
}
