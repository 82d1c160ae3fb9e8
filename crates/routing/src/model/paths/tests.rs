//! Tests of learning slow and failing paths from transfers.

use super::*;

const TOKENS: u32 = 10_000;
const QUICK_MS: u64 = 70;

#[derive(Default)]
struct Learner {
    paths: Paths,
    now: Micros,
    /// The time of the decode workers' steps.
    step_ms: u64,
}

fn pair(prefill: u32, decode: u32) -> Pair {
    (WorkerId(prefill), WorkerId(1_000 + decode))
}

impl Learner {
    fn pass(&mut self, ms: u64) {
        self.now = self.now.plus(Micros::from_ms(ms));
        self.paths.update(self.now);
    }

    fn observe(&mut self, pair: Pair, tokens: u32, took_ms: u64, waited_ms: u64) {
        self.pass(took_ms);
        let transfer = Transfer {
            tokens,
            took_us: took_ms * 1_000,
            waited_us: waited_ms * 1_000,
            step_us: self.step_ms * 1_000,
            prefill_us: Some(200 * u64::from(tokens)),
        };
        self.paths.on_transfer(self.now, pair, transfer);
        self.pass(10);
    }

    fn transfer(&mut self, pair: Pair, ms: u64) {
        self.observe(pair, TOKENS, ms, 0);
    }

    fn fail(&mut self, pair: Pair) {
        self.paths.on_failure(self.now, pair, TOKENS, 2_000_000);
        self.pass(10);
    }

    fn extra_ms(&self, pair: Pair) -> Option<u64> {
        self.paths.extra_us(pair, TOKENS).map(|us| us / 1_000)
    }

    /// All paths of four prefill and four decode workers have worked.
    fn warm() -> Self {
        let mut learner = Self::default();
        (0..16).for_each(|n| learner.transfer(pair(n / 4, n % 4), QUICK_MS));
        learner
    }
}

#[test]
fn silent_failure_outlasts_first_tokens() {
    let path = pair(0, 0);
    for shows_usage in [true, false] {
        let mut learner = Learner::warm();
        let before = learner.now;
        for _ in 0..2 {
            // The decode worker recomputes much faster than expected, so the time alone only shows a slow path.
            learner.transfer(path, 500);
            learner.fail(path);
            learner.paths.on_usage(learner.now, path, true);
        }
        learner.transfer(path, 500);
        learner.paths.on_usage(before, path, false);
        learner.paths.on_success(learner.now, path, 0);
        assert_eq!(learner.extra_ms(path), None);
        if shows_usage {
            learner.paths.on_usage(learner.now, path, false);
            assert_eq!(learner.extra_ms(path), None, "a cached prefix can hide a failure");
            learner.paths.on_success(learner.now, path, 0);
        } else {
            learner.transfer(path, QUICK_MS);
        }
        assert_eq!(learner.extra_ms(path), Some(0));
    }
}

#[test]
fn handshake_costs_its_path_nothing() {
    let mut learner = Learner::default();
    for decode in 0..4 {
        learner.transfer(pair(0, decode), 900);
        learner.transfer(pair(1, decode), QUICK_MS);
        assert_eq!(learner.extra_ms(pair(0, decode)), Some(0));
    }
}

#[test]
fn second_slow_transfer_raises_the_cost_of_its_path() {
    let mut learner = Learner::warm();
    learner.transfer(pair(0, 0), 700);
    assert_eq!(learner.extra_ms(pair(0, 0)), Some(0));
    learner.transfer(pair(0, 0), 700);
    assert!((600..650).contains(&learner.extra_ms(pair(0, 0)).unwrap()));
    assert_eq!(
        [pair(0, 1), pair(1, 0)].map(|other| learner.extra_ms(other)),
        [Some(0); 2]
    );
    // A short transfer is quick on any path.
    learner.observe(pair(0, 0), 100, 10, 0);
    assert!(learner.extra_ms(pair(0, 0)) > Some(600));
    learner.transfer(pair(0, 0), QUICK_MS);
    assert_eq!(learner.extra_ms(pair(0, 0)), Some(0));
}

#[test]
fn wait_for_the_decode_worker_is_no_fault_of_the_path() {
    let mut learner = Learner::warm();
    (0..5).for_each(|_| learner.observe(pair(0, 0), TOKENS, 2_000, 1_950));
    assert_eq!(learner.extra_ms(pair(0, 0)), Some(0));
    assert!(learner.paths.usual.time_us(TOKENS) < 80_000);
}

#[test]
fn long_steps_are_no_fault_but_hide_no_slow_path() {
    for (took_ms, is_named) in [(450, false), (1_500, true)] {
        let mut learner = Learner::warm();
        learner.step_ms = 150;
        for _ in 0..4 {
            learner.observe(pair(0, 0), 1_000, took_ms, 0);
            learner.pass(2_000);
        }
        assert_eq!(!learner.paths.bad_paths(learner.now).is_empty(), is_named);
        assert_eq!(learner.extra_ms(pair(0, 0)) != Some(0), is_named);
    }
}

#[test]
fn one_failure_in_ten_avoids_a_path_and_one_in_twenty_does_not() {
    for (one_in, expected) in [(10, None), (20, Some(0))] {
        let mut learner = Learner::warm();
        learner.fail(pair(0, 0));
        (1..one_in).for_each(|_| learner.transfer(pair(0, 0), QUICK_MS));
        learner.fail(pair(0, 0));
        assert_eq!(learner.extra_ms(pair(0, 0)), expected);
    }
}

#[test]
fn bad_card_is_blamed_for_paths_that_were_not_tried() {
    let mut learner = Learner::warm();
    for decode in 0..3 {
        (0..3).for_each(|prefill| learner.fail(pair(prefill, decode)));
        learner.transfer(pair(3, decode), QUICK_MS);
    }
    let extras = [pair(0, 3), pair(0, 99), pair(3, 0), pair(3, 99)].map(|pair| learner.extra_ms(pair));
    assert_eq!(extras, [None, None, Some(0), Some(0)]);
    assert!(
        learner.paths.bad_paths(learner.now).is_empty(),
        "the faults are too young"
    );
    learner.pass(5_000);
    let of_prefill = |prefill| BadPath {
        prefill: Some(WorkerId(prefill)),
        decode: None,
        fault: PathFault::Fails,
    };
    assert_eq!(learner.paths.bad_paths(learner.now), [0, 1, 2].map(of_prefill));
}

#[test]
fn transfer_to_a_busy_worker_acquits_no_bad_card() {
    let mut learner = Learner::warm();
    (0..3).for_each(|decode| learner.transfer(pair(0, decode), 2_100));
    (0..3).for_each(|decode| learner.transfer(pair(1, decode), QUICK_MS));
    learner.observe(pair(0, 3), TOKENS, 2_100, 2_000);
    assert_eq!(learner.extra_ms(pair(0, 3)), None);
}

#[test]
fn path_as_slow_as_a_prefill_is_avoided_if_another_is_sound() {
    for (mut learner, is_avoided) in [(Learner::warm(), true), (Learner::default(), false)] {
        (0..3).for_each(|_| learner.transfer(pair(0, 0), 2_100));
        assert_eq!(learner.extra_ms(pair(0, 0)).is_none(), is_avoided);
        learner.pass(5_000);
        assert_eq!(
            learner.paths.bad_paths(learner.now)[0].fault,
            PathFault::AsSlowAsPrefill
        );
    }
}

#[test]
fn slow_path_among_noisy_ones_is_named_after_more_transfers() {
    let mut learner = Learner::warm();
    for n in 0..32 {
        for ms in [QUICK_MS, QUICK_MS, QUICK_MS, 700, QUICK_MS] {
            learner.transfer(pair(n / 4 % 4, n % 4), ms);
        }
    }
    let mut is_named_after = |transfers| {
        for _ in 0..transfers {
            learner.transfer(pair(0, 0), 700);
            learner.pass(5_000);
        }
        assert!(
            learner.extra_ms(pair(0, 0)) > Some(500),
            "routing doesn't wait for the finding"
        );
        !learner.paths.bad_paths(learner.now).is_empty()
    };
    assert_eq!([is_named_after(3), is_named_after(4)], [false, true]);
}

#[test]
fn equally_slow_paths_become_the_usual_ones() {
    let mut learner = Learner::default();
    (0..100).for_each(|n| learner.transfer(pair(n % 4, n / 4 % 4), 700));
    assert!((0..16).all(|n| learner.extra_ms(pair(n / 4, n % 4)) == Some(0)));
    assert!(learner.paths.usual.time_us(TOKENS) > 600_000 && learner.paths.bad_paths(learner.now).is_empty());
}

#[test]
fn number_of_paths_is_limited() {
    let mut paths = Paths::default();
    for n in 0..100_000 {
        paths.on_success(Micros(n.into()), pair(n % 300, n / 300), TOKENS);
        assert!(paths.known.len() <= MAX_PATHS);
    }
    assert!(paths.known.contains_key(&pair(99_999 % 300, 99_999 / 300)));
    assert!(size_of::<(Pair, Path)>() <= 64);
    paths.update(Micros(100_000).plus(MEMORY));
    assert!(paths.known.is_empty());
}

#[test]
fn response_that_began_before_a_failure_acquits_no_path() {
    let mut learner = Learner::default();
    learner.transfer(pair(0, 0), QUICK_MS);
    let began = learner.now;
    learner.pass(1_000);
    (0..2).for_each(|_| learner.fail(pair(0, 0)));
    learner.paths.on_success(began, pair(0, 0), 0);
    learner.pass(1_000);
    assert_eq!(learner.extra_ms(pair(0, 0)), None);
    learner.paths.on_success(learner.now, pair(0, 0), 0);
    learner.pass(1_000);
    assert_eq!(learner.extra_ms(pair(0, 0)), Some(0));
}
