//! Users who wait for each response before the next turn, and begin the trace's next conversation when a conversation
//! ends.

use crate::trace::{Row, Trace};
use cairn_fleet::engine_model::Micros;

/// Longest pause between two turns. Recorded sessions pause for hours.
const PAUSE_MAX: Micros = Micros(60_000_000);
/// The time between two recorded turns contains the first answer, at about this time for each token.
const RECORDED_TOKEN_US: u64 = 20_000;

/// The conversations of a trace.
#[derive(Clone)]
pub struct Conversations {
    /// First turns that no user has begun, in reverse order.
    unused: Vec<usize>,
    /// For each row the next turn of the same conversation.
    next: Vec<Option<usize>>,
}

impl Conversations {
    /// A turn follows the previous turn of the same session. Without a session, a turn follows the earlier request
    /// whose prompt is nearly all repeated.
    #[must_use]
    pub fn of(trace: &Trace) -> Self {
        let (mut unused, mut next) = (Vec::new(), vec![None; trace.rows.len()]);
        let mut by_session = vec![None; trace.sessions.len() + 1];
        let (mut by_block, mut path) = (vec![None; trace.chains.len() + 1], Vec::new());
        for (index, row) in trace.rows.iter().enumerate() {
            let previous: Option<usize> = if row.session > 0 {
                by_session[row.session as usize].replace(index)
            } else {
                trace.chains.path(row.last, &mut path);
                let found = path.iter().rev().find_map(|block| by_block[*block as usize].take());
                // The last block may be incomplete, and the first block is common to many.
                if let [_, .., block, _] = path[..] {
                    by_block[block as usize] = Some(index);
                }
                found
            };
            match previous {
                Some(previous) => next[previous] = Some(index),
                None => unused.push(index),
            }
        }
        unused.reverse();
        Self { unused, next }
    }

    /// The median time from one turn to the next; `None` if no conversation has two.
    pub(super) fn median_gap(&self, trace: &Trace) -> Option<Micros> {
        let gap = |(row, next): (&Row, &Option<usize>)| Some(trace.rows[(*next)?].at.since(row.at));
        let mut gaps: Vec<Micros> = trace.rows.iter().zip(&self.next).filter_map(gap).collect();
        gaps.sort_unstable();
        gaps.get(gaps.len() / 2).copied()
    }

    /// The first turn of another conversation.
    pub fn begin(&mut self) -> Option<usize> {
        self.unused.pop()
    }

    /// The row that a user sends after the response to a request, and the pause in between.
    pub(super) fn after(&mut self, trace: &Trace, index: usize) -> Option<(usize, Micros)> {
        self.next_turn(trace, index)
            .or_else(|| self.begin().map(|first| (first, Micros(0))))
    }

    /// The turn that follows a request in the conversation, and the pause in between.
    #[must_use]
    pub fn next_turn(&self, trace: &Trace, index: usize) -> Option<(usize, Micros)> {
        let next = self.next[index]?;
        let row = &trace.rows[index];
        let answered = row.at.plus(Micros(u64::from(row.output) * RECORDED_TOKEN_US));
        Some((next, trace.rows[next].at.since(answered).min(PAUSE_MAX)))
    }
}
