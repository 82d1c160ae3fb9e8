//! The other router's observed duties in addition to routing. Findings say what a switch would change for clients.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// A sighting is kept for a day, so that nightly jobs count.
const KEPT_FOR: Duration = Duration::from_secs(24 * 3_600);
/// Clients choose the examples, so the number per duty and the length are limited.
const EXAMPLES_MAX: usize = 32;
const EXAMPLE_CHARS_MAX: usize = 96;

/// A kind of observed duty.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Duty {
    /// The other router served a request with a key, and may have checked that key.
    TakesKeys,
    /// The other router rejected a caller. Examples are statuses.
    DeniesCallers,
    /// The other router limited a caller's rate, or announced a limit.
    LimitsRates,
    /// The other router rejected a request that Cairn would have routed. Examples are statuses.
    RejectsRequests,
    /// The other router served a request that lacked the engines' key.
    AddsEngineKey,
    /// A response had a header that engines don't send. Examples are names.
    AddsHeader,
    /// The other router served a model that no engine has. Examples are names.
    ServesModel,
    /// The other router served a path that Cairn doesn't have. Examples are first segments.
    ServesPath,
    /// A client requested a path that Cairn neither has nor passes through. Examples are first segments.
    MayServePath,
    /// A web page outside of `cors_origins` sent a request. Examples are origins.
    MayAllowOrigin,
}

/// The latest sighting of each example, by duty.
#[derive(Default)]
pub(crate) struct Duties(Mutex<BTreeMap<Duty, BTreeMap<String, Instant>>>);

impl Duties {
    /// An `example` that isn't a plain name may be a prompt, and is left out.
    pub(crate) fn note(&self, duty: Duty, example: &str, now: Instant) {
        let is_plain = |c: char| c.is_alphanumeric() || "-_./:@+".contains(c);
        let is_name = example.len() <= EXAMPLE_CHARS_MAX && example.chars().all(is_plain);
        let mut all = self.0.lock();
        let examples = all.entry(duty).or_default();
        examples.insert(if is_name { example } else { "(other)" }.to_owned(), now);
        if examples.len() > EXAMPLES_MAX {
            let oldest = examples.iter().min_by_key(|(_, at)| **at).map(|(name, _)| name.clone());
            examples.remove(&oldest.unwrap_or_default());
        }
    }

    /// Empty if the duty wasn't seen.
    pub(crate) fn examples(&self, duty: Duty, now: Instant) -> Vec<String> {
        let all = self.0.lock();
        let recent = all
            .get(&duty)
            .into_iter()
            .flatten()
            .filter(|(_, at)| now < **at + KEPT_FOR);
        recent.map(|(example, _)| example.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn examples_are_few_plain_and_recent() {
        let (duties, now) = (Duties::default(), Instant::now());
        (0..100).for_each(|number| duties.note(Duty::ServesModel, &number.to_string(), now));
        assert_eq!(duties.examples(Duty::ServesModel, now).len(), EXAMPLES_MAX);
        for example in ["org/model:v1", "my secret prompt", "<b>", &"x".repeat(200)] {
            duties.note(Duty::ServesModel, example, now + KEPT_FOR);
        }
        assert_eq!(
            duties.examples(Duty::ServesModel, now + KEPT_FOR),
            ["(other)", "org/model:v1"]
        );
    }
}
