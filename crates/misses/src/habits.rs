//! Remembers which change the conversations of an application keep making.
//!
//! A router has no earlier request of a conversation that other routers have served so far. If that conversation loses
//! tokens, the application's habit is the likely cause.

use crate::Cause;

/// Number of applications, of which each has up to two slots.
const SLOTS: usize = 4_096;
/// What a proven change adds to the score of a habit. Each turn without a loss takes 1 off.
const CHANGE_POINTS: u8 = 4;
/// What a loss with another cause takes off.
const OTHER_LOSS_POINTS: u8 = 8;
/// Two proven changes make a habit.
const SCORE_MIN: u8 = 2 * CHANGE_POINTS;
/// A habit ends within 25 turns after the client is corrected.
const SCORE_MAX: u8 = 32;

#[derive(Clone, Copy)]
struct Habit {
    /// The bits of the application's name that don't select the slot.
    tag: u32,
    cause: Cause,
    score: u8,
}

/// A direct-mapped table of habits, by the names of applications.
pub(crate) struct Habits {
    slots: Vec<Option<Habit>>,
}

impl Default for Habits {
    fn default() -> Self {
        Self {
            slots: vec![None; SLOTS],
        }
    }
}

impl Habits {
    pub(crate) fn get(&self, name: u64) -> Option<Cause> {
        let habit = self.slots[name as usize % SLOTS]?;
        (habit.tag == (name >> 32) as u32 && habit.score >= SCORE_MIN).then_some(habit.cause)
    }

    /// Counts a turn that was compared with its conversation. `loss` is the proven cause of what it lost.
    pub(crate) fn count(&mut self, name: u64, loss: Option<Cause>) {
        let tag = (name >> 32) as u32;
        let slot = &mut self.slots[name as usize % SLOTS];
        let change = loss.filter(|cause| cause.is_change());
        if let Some(habit) = slot {
            habit.score = match (habit.tag == tag, loss) {
                (true, Some(cause)) if cause == habit.cause => (habit.score + CHANGE_POINTS).min(SCORE_MAX),
                (true, Some(_)) => habit.score.saturating_sub(OTHER_LOSS_POINTS),
                (true, None) => habit.score - 1,
                // Another application takes the slot only by repeated changes.
                (false, _) => habit.score - u8::from(change.is_some()),
            };
            if habit.score > 0 {
                return;
            }
        }
        let score = CHANGE_POINTS;
        *slot = change.map(|cause| Habit { tag, cause, score });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn habit_needs_two_changes_and_ends_without_them() {
        let mut habits = Habits::default();
        let mut after = |turns: usize, loss| {
            (0..turns).for_each(|_| habits.count(7, loss));
            habits.get(7)
        };
        assert_eq!(after(1, Some(Cause::Tools)), None);
        assert_eq!(after(99, Some(Cause::Tools)), Some(Cause::Tools));
        assert_eq!(after(25, None), None);
        assert_eq!(after(99, Some(Cause::Tools)), Some(Cause::Tools));
        assert_eq!(after(4, Some(Cause::Evicted)), None);
    }
}
