//! The tokens of a pool's conversations that have a running or waiting turn, or whose last turn ended within a given pause.
//!
//! The term is Denning's (1968). An LRU cache keeps the working set if and only if the set fits.

use std::collections::BTreeMap;

use cairn_index::WorkerId;

use super::pauses::{PAUSE_MAX, bucket};
use crate::Micros;
use crate::cache::conversations::Prompt;

#[derive(Debug, Default)]
pub(crate) struct WorkingSet {
    /// Unshared tokens of running turns by start bucket, and of finished turns by end bucket.
    running: BTreeMap<(u64, WorkerId), u64>,
    paused: BTreeMap<(u64, WorkerId), u64>,
    running_tokens: u64,
    /// Paused conversations are part of the set from this bucket on.
    first_bucket: u64,
    by_worker: BTreeMap<WorkerId, u64>,
}

/// `None` while a turn of the conversation runs or waits.
fn paused_in(prompt: &Prompt) -> Option<u64> {
    if prompt.returned.is_some() {
        return None;
    }
    prompt.ended.map(bucket)
}

fn running_in(prompt: &Prompt) -> u64 {
    bucket(prompt.returned.unwrap_or(prompt.started))
}

/// Takes at most `tokens` from an entry. Returns the number taken.
fn take<K: Ord>(sums: &mut BTreeMap<K, u64>, key: K, tokens: u64) -> u64 {
    let std::collections::btree_map::Entry::Occupied(mut sum) = sums.entry(key) else {
        return 0;
    };
    if *sum.get() <= tokens {
        return sum.remove();
    }
    *sum.get_mut() -= tokens;
    tokens
}

impl WorkingSet {
    pub(crate) fn add(&mut self, prompt: &Prompt) {
        let tokens = u64::from(prompt.own_tokens);
        match paused_in(prompt) {
            None => {
                *self.running.entry((running_in(prompt), prompt.worker)).or_default() += tokens;
                self.running_tokens += tokens;
            }
            Some(ended) => *self.paused.entry((ended, prompt.worker)).or_default() += tokens,
        }
        if self.contains(prompt) {
            *self.by_worker.entry(prompt.worker).or_default() += tokens;
        }
    }

    pub(crate) fn remove(&mut self, prompt: &Prompt) {
        let worker = prompt.worker;
        let tokens = u64::from(prompt.own_tokens);
        let taken = match paused_in(prompt) {
            None => {
                let taken = take(&mut self.running, (running_in(prompt), worker), tokens);
                self.running_tokens -= taken;
                taken
            }
            Some(ended) => take(&mut self.paused, (ended, worker), tokens),
        };
        if self.contains(prompt) {
            take(&mut self.by_worker, worker, taken);
        }
    }

    fn contains(&self, prompt: &Prompt) -> bool {
        paused_in(prompt).is_none_or(|ended| ended >= self.first_bucket)
    }

    /// Sets how long a conversation may have paused to be a part of the set.
    pub(crate) fn set_pause(&mut self, now: Micros, pause: Micros) {
        let old = self.first_bucket;
        let new = bucket(now.since(pause.min(PAUSE_MAX)));
        for (&(_, worker), &tokens) in self
            .paused
            .range((old.min(new), WorkerId(0))..(old.max(new), WorkerId(0)))
        {
            if new < old {
                *self.by_worker.entry(worker).or_default() += tokens;
            } else {
                take(&mut self.by_worker, worker, tokens);
            }
        }
        self.first_bucket = new;
        let oldest = bucket(now.since(PAUSE_MAX));
        while let Some(entry) = self.paused.first_entry().filter(|entry| entry.key().0 < oldest) {
            entry.remove();
        }
        while let Some(entry) = self.running.first_entry().filter(|entry| entry.key().0 < oldest) {
            let ((_, worker), tokens) = entry.remove_entry();
            self.running_tokens -= take(&mut self.by_worker, worker, tokens);
        }
    }

    /// The part of the set that is on one worker.
    pub(crate) fn on(&self, worker: WorkerId) -> u64 {
        self.by_worker.get(&worker).copied().unwrap_or(0)
    }

    pub(crate) fn tokens(&self) -> u64 {
        self.by_worker.values().sum()
    }

    pub(crate) fn running_tokens(&self) -> u64 {
        self.running_tokens
    }
}

#[cfg(test)]
mod tests {
    use cairn_blocks::BlockKey;
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    #[test]
    #[ignore = "slow; `cargo xtask verify` runs it"]
    fn sums_equal_those_of_a_plain_list() {
        for seed in 0..20 {
            let mut random = SmallRng::seed_from_u64(seed);
            let mut set = WorkingSet::default();
            let mut prompts = Vec::<Prompt>::new();
            let mut now = Micros(0);
            for _ in 0..2_000 {
                now = now.plus(Micros::from_ms(random.random_range(0..1_500)));
                let at = random.random_range(0..=prompts.len());
                if at < prompts.len() && random.random_bool(0.6) {
                    let prompt = prompts.swap_remove(at);
                    set.remove(&prompt);
                    prompts.extend(prompt.ended.is_none().then_some(Prompt {
                        ended: Some(now),
                        ..prompt
                    }));
                    if let Some(ended) = prompts.last()
                        && prompt.ended.is_none()
                    {
                        set.add(ended);
                    }
                } else {
                    let worker = WorkerId(random.random_range(0..3));
                    prompts.push(Prompt::first(BlockKey(0), worker, random.random_range(0..9_000), now));
                    set.add(&prompts[prompts.len() - 1]);
                }
                let pause = Micros::from_ms(random.random_range(0..600_000));
                set.set_pause(now, pause);
                let counts = |prompt: &&Prompt| match prompt.ended {
                    None => bucket(prompt.started) >= bucket(now.since(PAUSE_MAX)),
                    Some(ended) => bucket(ended) >= bucket(now.since(pause.min(PAUSE_MAX))),
                };
                let sum = |worker: Option<WorkerId>| {
                    let there = prompts
                        .iter()
                        .filter(|prompt| worker.is_none_or(|id| id == prompt.worker));
                    there
                        .filter(counts)
                        .map(|prompt| u64::from(prompt.own_tokens))
                        .sum::<u64>()
                };
                assert_eq!((set.tokens(), set.on(WorkerId(1))), (sum(None), sum(Some(WorkerId(1)))));
            }
        }
    }
}
