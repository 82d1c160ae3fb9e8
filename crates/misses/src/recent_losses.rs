//! Decides whether the changes of one tenant's prompts have lately lost enough tokens for a finding.

use std::time::Duration;

use crate::{Cause, Causes};

/// The current period and the one before count, so a finding ends at most ten minutes after its cause.
pub const PERIOD: Duration = Duration::from_secs(300);
/// Least share of the prompt tokens. Evictions make a sound client seem to lose up to 1 %.
pub const SHARE_MIN: f64 = 0.05;
/// Least number of requests with a loss. Single edits and the release of a new prompt stay below it.
pub const REQUESTS_MIN: u64 = 8;
/// Least number of lost tokens.
pub const TOKENS_MIN: u64 = 4_096;

/// A large loss by one kind of change.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Loss {
    /// The change.
    pub cause: Cause,
    /// The lost share of all prompt tokens, from 0 to 1.
    pub share: f64,
}

/// The recent prompt tokens of one tenant and pool, and those that changes lost.
#[derive(Clone, Debug, Default)]
pub struct RecentLosses {
    /// Each period has the place of its number's last bit.
    periods: [Period; 2],
}

#[derive(Clone, Debug, Default)]
struct Period {
    number: u64,
    prompt_tokens: u64,
    /// Requests and tokens, by cause.
    lost: [(u64, u64); Cause::COUNT],
}

impl RecentLosses {
    /// Counts a served request. `now` is the time since any fixed start.
    pub fn add(&mut self, now: Duration, prompt_tokens: u32, causes: &Causes) {
        let number = now.as_secs() / PERIOD.as_secs();
        let period = &mut self.periods[(number % 2) as usize];
        if period.number != number {
            *period = Period {
                number,
                ..Period::default()
            };
        }
        period.prompt_tokens += u64::from(prompt_tokens);
        if let Some((cause, lost)) = causes.change() {
            let (requests, tokens) = &mut period.lost[cause as usize];
            *requests += 1;
            *tokens += u64::from(lost);
        }
    }

    /// The losses that deserve a finding.
    #[must_use]
    pub fn large(&self, now: Duration) -> Vec<Loss> {
        let number = now.as_secs() / PERIOD.as_secs();
        let recent = || self.periods.iter().filter(|period| period.number + 1 >= number);
        let prompt_tokens: u64 = recent().map(|period| period.prompt_tokens).sum();
        let if_large = |cause: Cause| {
            let requests: u64 = recent().map(|period| period.lost[cause as usize].0).sum();
            let tokens: u64 = recent().map(|period| period.lost[cause as usize].1).sum();
            let share = tokens as f64 / prompt_tokens.max(1) as f64;
            (requests >= REQUESTS_MIN && tokens >= TOKENS_MIN && share >= SHARE_MIN).then_some(Loss { cause, share })
        };
        Cause::ALL.into_iter().filter_map(if_large).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(requests: u32, cause: Cause, lost: u32) -> RecentLosses {
        let mut losses = RecentLosses::default();
        for _ in 0..requests {
            losses.add(PERIOD / 2, 10_000, &Causes::only(cause, lost));
        }
        losses
    }

    #[test]
    fn only_repeated_large_changes_are_a_finding() {
        let found = |requests, cause, lost| after(requests, cause, lost).large(PERIOD).len();
        assert_eq!(found(20, Cause::History, 500), 1);
        assert_eq!(found(20, Cause::History, 499), 0);
        assert_eq!(found(7, Cause::History, 9_000), 0);
        assert_eq!(found(20, Cause::Evicted, 9_000), 0);
    }

    #[test]
    fn finding_ends_without_further_requests() {
        let losses = after(20, Cause::Tools, 9_000);
        assert_eq!(losses.large(PERIOD * 2 - Duration::from_secs(1)).len(), 1);
        assert_eq!(losses.large(PERIOD * 2), []);
    }
}
