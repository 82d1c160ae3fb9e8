//! The workers that all recent requests of a pool exclude, such as the spare engines of a trial.
//!
//! They are idle, but no capacity. If they counted, the pool would seem less busy than it is, and routing would differ from that of a
//! fleet without them.

use crate::ids::Slot;

/// The number of decisions in a row that must exclude a worker before it counts as unused. Retries exclude a worker for far fewer.
const DECISIONS: u32 = 32;

/// The workers that the latest decision has excluded, each with the number of decisions in a row that have.
#[derive(Debug, Default)]
pub(super) struct Unused(Vec<(Slot, u32)>);

impl Unused {
    /// Each slot occurs once in `excluded`.
    pub(super) fn on_decision(&mut self, excluded: impl Iterator<Item = Slot>) {
        self.0 = excluded
            .map(|slot| (slot, DECISIONS.min(self.streak(slot) + 1)))
            .collect();
        self.0.sort_unstable_by_key(|(slot, _)| slot.at());
    }

    pub(super) fn contains(&self, slot: Slot) -> bool {
        self.streak(slot) == DECISIONS
    }

    pub(super) fn count(&self) -> usize {
        self.0.iter().filter(|(_, streak)| *streak == DECISIONS).count()
    }

    fn streak(&self, slot: Slot) -> u32 {
        let found = self.0.binary_search_by_key(&slot.at(), |(slot, _)| slot.at());
        found.map_or(0, |at| self.0[at].1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn worker_is_unused_until_one_request_may_use_it() {
        let mut unused = Unused::default();
        for decision in 0..DECISIONS {
            assert_eq!(unused.count(), 0);
            unused.on_decision([Slot(7), Slot(decision % 2), Slot(3)].into_iter());
        }
        assert!(unused.count() == 2 && unused.contains(Slot(3)) && unused.contains(Slot(7)));
        unused.on_decision([Slot(3)].into_iter());
        assert!(unused.count() == 1 && !unused.contains(Slot(7)));
    }
}
