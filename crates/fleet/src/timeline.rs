//! The event queue of every simulation.

use std::cmp::Ordering;
use std::collections::BinaryHeap;

use cairn_routing::Micros;

/// Events in virtual time. Simultaneous events come in insertion order, so equal calls give equal runs.
pub struct Timeline<E> {
    heap: BinaryHeap<Scheduled<E>>,
    added: u64,
}

struct Scheduled<E> {
    at: Micros,
    number: u64,
    event: E,
}

impl<E> Default for Timeline<E> {
    fn default() -> Self {
        Self {
            heap: BinaryHeap::new(),
            added: 0,
        }
    }
}

impl<E> Timeline<E> {
    /// Adds an event.
    pub fn add(&mut self, at: Micros, event: E) {
        self.added += 1;
        self.heap.push(Scheduled {
            at,
            number: self.added,
            event,
        });
    }

    /// The time of the next event.
    #[must_use]
    pub fn next_time(&self) -> Option<Micros> {
        self.heap.peek().map(|next| next.at)
    }

    /// Takes the next event with its time, if it is due by `end`.
    pub fn take_due(&mut self, end: Micros) -> Option<(Micros, E)> {
        self.next_time().filter(|at| *at <= end)?;
        self.heap.pop().map(|next| (next.at, next.event))
    }
}

/// The earliest event is the greatest, because the heap returns that first.
impl<E> Ord for Scheduled<E> {
    fn cmp(&self, other: &Self) -> Ordering {
        (other.at, other.number).cmp(&(self.at, self.number))
    }
}

impl<E> PartialOrd for Scheduled<E> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<E> PartialEq for Scheduled<E> {
    fn eq(&self, other: &Self) -> bool {
        self.number == other.number
    }
}

impl<E> Eq for Scheduled<E> {}
