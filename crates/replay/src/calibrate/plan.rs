//! The order of a calibration's measurements: from short to long prompts, as far as the time allows.

/// Prompts are halved down to this length in tokens.
const SHORTEST_TOKENS: u32 = 100;
/// Batches that separate the cost of a sequence from that of a step: concurrent requests, and prompt tokens of each.
const BATCHES: [(u32, u32); 3] = [(4, 64), (8, 64), (8, 1_024)];
/// The largest factor by which the time grows when the prompt length doubles, since attention is quadratic.
const GROWTH_MAX: f64 = 4.0;

/// Requests that are sent at the same time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Probe {
    /// Number of requests.
    pub sequences: u32,
    /// Prompt tokens of each.
    pub tokens: u32,
}

/// The measurements that are still to be made.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The probes in order of work, each with the last duration in seconds.
    probes: Vec<(Probe, Option<f64>)>,
    rounds: usize,
    /// Probes that were handed out or passed over, in all rounds.
    turns: usize,
    /// Length from which the engine rejects prompts.
    rejected_tokens: u32,
    is_out_of_time: bool,
}

impl Plan {
    /// Plans `rounds` measurements of each batch, and of prompts of `longest` tokens, half of that, and so on.
    #[must_use]
    pub fn new(longest: u32, rounds: u32) -> Self {
        let lengths = std::iter::successors(Some(longest), |tokens| Some(tokens / 2));
        let single = lengths
            .take_while(|tokens| *tokens >= SHORTEST_TOKENS)
            .map(|tokens| (1, tokens));
        let all = single.chain(BATCHES).filter(|(_, tokens)| *tokens <= longest);
        let mut probes: Vec<_> = all
            .map(|(sequences, tokens)| (Probe { sequences, tokens }, None))
            .collect();
        probes.sort_by_key(|(probe, _)| probe.sequences * probe.tokens);
        Self {
            probes,
            rounds: rounds as usize,
            turns: 0,
            rejected_tokens: u32::MAX,
            is_out_of_time: false,
        }
    }

    /// Number of measurements if the time is enough for all.
    #[must_use]
    pub fn total(&self) -> usize {
        self.probes.len() * self.rounds
    }

    /// The next probe that can be expected to end within `left_s` seconds.
    pub fn next_within(&mut self, left_s: f64) -> Option<Probe> {
        while self.turns < self.total() {
            let at = self.turns % self.probes.len();
            self.turns += 1;
            let (probe, took_s) = self.probes[at];
            if probe.tokens >= self.rejected_tokens {
                continue;
            }
            let mut earlier = self.probes[..at].iter().rev();
            let from_shorter = match earlier.find(|(other, _)| other.sequences == 1) {
                Some((_, shorter_s)) => shorter_s.map(|seconds| seconds * GROWTH_MAX),
                None => Some(0.0),
            };
            if took_s.or(from_shorter).is_some_and(|seconds| seconds < left_s) {
                return Some(probe);
            }
            self.is_out_of_time = true;
        }
        None
    }

    /// Whether a probe was left out for lack of time.
    #[must_use]
    pub fn is_out_of_time(&self) -> bool {
        self.is_out_of_time
    }

    /// Records how long a probe took.
    pub fn took(&mut self, probe: Probe, seconds: f64) {
        for (_, took_s) in self.probes.iter_mut().filter(|(other, _)| *other == probe) {
            *took_s = Some(seconds);
        }
    }

    /// Leaves out prompts of this length or more, because the engine rejected such a prompt.
    pub fn rejected(&mut self, tokens: u32) {
        self.rejected_tokens = self.rejected_tokens.min(tokens);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Follows a plan on an engine that needs a minute for 100,000 tokens. Returns the prompt lengths and the time.
    fn follow(mut plan: Plan, limit_s: f64) -> (Vec<u32>, f64) {
        let (mut lengths, mut time_s) = (Vec::new(), 0.0);
        while let Some(probe) = plan.next_within(limit_s - time_s) {
            let seconds = 0.5 + 60.0 * (f64::from(probe.tokens) / 1e5).powi(2);
            plan.took(probe, seconds);
            time_s += seconds;
            lengths.extend((probe.sequences == 1).then_some(probe.tokens));
        }
        (lengths, time_s)
    }

    #[test]
    fn each_round_doubles_prompts_up_to_the_longest() {
        let round = [125, 250, 500, 1_000, 2_000, 4_000, 8_000];
        assert_eq!(follow(Plan::new(8_000, 2), 1e3).0, round.repeat(2));
    }

    #[test]
    fn prompts_that_would_exceed_the_time_are_left_out() {
        for (limit_s, longest) in [(20.0, 32_000), (100.0, 64_000), (300.0, 128_000)] {
            let (lengths, time_s) = follow(Plan::new(1_024_000, 5), limit_s);
            assert_eq!(lengths.iter().max(), Some(&longest));
            assert!(time_s <= limit_s, "{time_s} of {limit_s}");
        }
    }

    #[test]
    fn rejected_length_ends_each_round() {
        let mut plan = Plan::new(8_000, 2);
        plan.rejected(2_000);
        assert_eq!(follow(plan, 1e3).0, [125, 250, 500, 1_000].repeat(2));
    }
}
