//! Learns from all uses how likely a key is used again, by the turns of the conversation and the time since the last
//! use.
//!
//! The forecast is an actuarial life table: reuses, divided by the time that keys of the same class and age waited.
//! Time is counted in uses of all keys, so that nothing ages while there is no traffic.

/// Classes of keys: conversations with one turn, two, and so on. The last class has all longer conversations.
pub(super) const CLASSES: usize = 5;
/// Ranges of ages: two for each doubling, up to 2^28 uses.
const AGES: usize = 56;
/// Weight of the assumption before there are observations, in uses.
const ASSUMED_USES: f64 = 5.0;
/// Assumed probability that a key is used before its age has doubled. Only the order of magnitude matters.
const ASSUMED_RATE: f64 = 0.3;
/// An older group of keys is merged with the next if both began within 1/`MERGED_PART` of their age.
const MERGED_PART: u64 = 8;

/// Keys of one age that wait for the next use, by class.
#[derive(Debug)]
struct Group {
    began: u64,
    waiting: [u32; CLASSES],
}

type Table = [[f64; AGES]; CLASSES];

#[derive(Debug)]
pub(super) struct Forecast {
    groups: Vec<Group>,
    /// Reuses, by class and age.
    used: Table,
    /// Time that keys waited, by class and age.
    waited: Table,
    /// Expected hits per time of keeping a value, by class and age.
    worth: Table,
    counted_until: u64,
    ranked_at: u64,
    halved_at: u64,
}

impl Default for Forecast {
    fn default() -> Self {
        let mut forecast = Self {
            groups: vec![Group {
                began: 0,
                waiting: [0; CLASSES],
            }],
            used: [[0.0; AGES]; CLASSES],
            waited: [[0.0; AGES]; CLASSES],
            worth: [[0.0; AGES]; CLASSES],
            counted_until: 0,
            ranked_at: 0,
            halved_at: 0,
        };
        forecast.rank();
        forecast
    }
}

impl Forecast {
    /// A key begins to wait for the next use.
    pub fn begin(&mut self, class: usize, at: u64) {
        self.group(at).waiting[class] += 1;
    }

    /// A key that has waited since `began` no longer does.
    pub fn end(&mut self, class: usize, began: u64) {
        self.group(began).waiting[class] -= 1;
    }

    /// A key was used again.
    pub fn used_again(&mut self, class: usize, age: u64) {
        self.used[class][range(age)] += 1.0;
    }

    fn group(&mut self, at: u64) -> &mut Group {
        let after = self.groups.partition_point(|group| group.began <= at);
        // The first group began at 0.
        &mut self.groups[after.max(1) - 1]
    }

    /// Expected hits per time of keeping a value, at best: keys with low chances soon, but good chances later, rank by
    /// the latter.
    pub fn worth(&self, class: usize, age: u64) -> f64 {
        let (here, age_here) = (range(age), age as f64 + 0.5);
        let other = if age_here < middle(here) {
            here.saturating_sub(1)
        } else {
            (here + 1).min(AGES - 1)
        };
        let worth = &self.worth[class];
        if other == here {
            return worth[here];
        }
        let part = (age_here - middle(here)) / (middle(other) - middle(here));
        worth[here] + (worth[other] - worth[here]) * part.clamp(0.0, 1.0)
    }

    /// Counts the time until `now`. A store of `kept` values calls this method after each use; most calls do nothing.
    pub fn advance(&mut self, now: u64, kept: u64) {
        let step = (kept / 128).max(64);
        if now < self.counted_until + step {
            return;
        }
        let ends = self.ends(now);
        for (group, end) in self.groups.iter().zip(ends) {
            // On average, the keys of a group began to wait in the middle of the group's interval.
            let began = u64::midpoint(group.began, end);
            let (youngest, oldest) = (self.counted_until.saturating_sub(began), now.saturating_sub(began));
            for at in range(youngest)..=range(oldest) {
                let passed = (oldest as f64).min(start(at + 1)) - (youngest as f64).max(start(at));
                for (waited, waiting) in self.waited.iter_mut().zip(&group.waiting) {
                    waited[at] += f64::from(*waiting) * passed.max(0.0);
                }
            }
        }
        self.counted_until = now;
        // Keys that began to wait at `now` are in the group before.
        self.groups.push(Group {
            began: now + 1,
            waiting: [0; CLASSES],
        });
        self.merge_groups(now);
        if now >= self.halved_at + (kept * 64).max(1 << 18) {
            self.halved_at = now;
            for count in self.used.iter_mut().chain(&mut self.waited).flatten() {
                *count /= 2.0;
            }
        }
        if now >= self.ranked_at + 8 * step {
            self.ranked_at = now;
            self.rank();
        }
    }

    /// Where each group ends: where the next group begins.
    fn ends(&self, now: u64) -> Vec<u64> {
        let later = self.groups.iter().skip(1).map(|group| group.began);
        later.chain([now + 1]).collect()
    }

    /// Merges neighbours of nearly the same age, so that the number of groups grows with the logarithm of the time.
    fn merge_groups(&mut self, now: u64) {
        let mut merged: Vec<Group> = Vec::with_capacity(self.groups.len());
        let ends = self.ends(now);
        for (group, end) in self.groups.drain(..).zip(ends) {
            match merged.last_mut() {
                Some(last) if end - last.began <= now.saturating_sub(end) / MERGED_PART => {
                    for (sum, waiting) in last.waiting.iter_mut().zip(group.waiting) {
                        *sum += waiting;
                    }
                }
                _ => merged.push(group),
            }
        }
        self.groups = merged;
    }

    fn rank(&mut self) {
        // Where a class has few observations, the class with one turn less stands in. The first class starts with a
        // probability that falls with age, which evicts the least recently used values.
        let mut rates: [f64; AGES] = std::array::from_fn(|age| ASSUMED_RATE / middle(age));
        for class in 0..CLASSES {
            let mut reused = [0.0; AGES];
            for age in 0..AGES {
                let assumed_wait = ASSUMED_USES / rates[age];
                rates[age] = (self.used[class][age] + ASSUMED_USES) / (self.waited[class][age] + assumed_wait);
                reused[age] = 1.0 - (-rates[age] * (start(age + 1) - start(age))).exp();
            }
            for (from, worth) in self.worth[class].iter_mut().enumerate() {
                // Keep the value until some age: expected hits and time, and the best ratio of the two.
                let (mut left, mut hits, mut time, mut best) = (1.0, 0.0, 0.0, 0.0_f64);
                for age in from..AGES {
                    hits += left * reused[age];
                    time += left * reused[age] / rates[age];
                    left *= 1.0 - reused[age];
                    best = best.max(hits / time);
                    if left < 1e-3 {
                        break;
                    }
                }
                *worth = best;
            }
        }
    }
}

/// The range that an age is in.
fn range(age: u64) -> usize {
    if age < 4 {
        return age as usize;
    }
    let doublings = age.ilog2() as usize;
    let upper_half = (age >> (doublings - 1)) & 1;
    (doublings * 2 + upper_half as usize).min(AGES - 1)
}

/// The first age of a range.
fn start(range: usize) -> f64 {
    if range < 4 {
        return range as f64;
    }
    (1_u64 << (range / 2)) as f64 * if range.is_multiple_of(2) { 1.0 } else { 1.5 }
}

fn middle(range: usize) -> f64 {
    f64::midpoint(start(range), start(range + 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_cover_all_ages_in_order() {
        for age in (0..5_000).chain([1 << 20, (1 << 27) + 5]) {
            let at = range(age);
            assert!(start(at) <= age as f64 && (age as f64) < start(at + 1), "{age}");
        }
        assert_eq!(range(u64::MAX), AGES - 1);
    }

    #[test]
    fn without_observations_older_keys_are_worth_less() {
        let forecast = Forecast::default();
        for class in 0..CLASSES {
            let worth: Vec<f64> = (0..100_000).step_by(97).map(|age| forecast.worth(class, age)).collect();
            assert!(worth.windows(2).all(|pair| pair[0] >= pair[1]));
        }
    }

    #[test]
    fn keys_of_a_class_that_is_never_used_again_lose_their_worth() {
        let mut forecast = Forecast::default();
        for now in 1..=200_000 {
            let class = (now % 2) as usize;
            forecast.begin(class, now);
            if now > 1_000 {
                forecast.end(class, now - 1_000);
                if class == 1 {
                    forecast.used_again(1, 1_000);
                }
            }
            forecast.advance(now, 1_000);
        }
        for age in [0, 10, 100, 500] {
            assert!(forecast.worth(1, age) > 4.0 * forecast.worth(0, age), "{age}");
        }
        assert!(forecast.groups.len() < 200, "{} groups", forecast.groups.len());
    }
}
