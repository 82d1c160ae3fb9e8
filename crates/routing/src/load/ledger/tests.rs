use proptest::prelude::*;

use super::*;
use crate::PromptTokens;
use crate::ids::RouterName;
use crate::units::Sequences;

const A: Slot = Slot(0);
const B: Slot = Slot(1);

fn ms(ms: u64) -> Micros {
    Micros::from_ms(ms)
}

fn demand(tokens: u32) -> RequestLoad {
    RequestLoad {
        new_tokens: tokens,
        new_work: Work(tokens.into()),
        memory_tokens: tokens + 10,
        ..RequestLoad::default()
    }
}

fn frame(name: &str, boot: u64, n: u64, loads: &[(u32, u32, u64)]) -> RouterFrame {
    let workers = loads
        .iter()
        .map(|&(worker, requests, prefill_tokens)| RemoteReservation {
            requests,
            prefill_work: Work(prefill_tokens),
            decode_tokens: 7 * u64::from(requests),
            worker: WorkerId(worker),
            waiting: u32::from(prefill_tokens > 0),
            extra_sequences: 0,
            prefill_tokens: PromptTokens(prefill_tokens),
            done_tokens: PromptTokens(0),
            sent_work: Work(0),
            context_tokens: 7 * u64::from(requests),
            coming_tokens: 0,
            slack: Vec::new(),
        });
    RouterFrame {
        queues: Vec::new(),
        hand_overs: Vec::new(),
        classes: Vec::new(),
        turns: Vec::new(),
        deaths: Vec::new(),
        media_sizes: Vec::new(),
        router: RouterName(name.to_owned()),
        boot,
        n,
        workers: workers.collect(),
        prefixes: Vec::new(),
    }
}

fn slot_of(worker: WorkerId) -> Option<Slot> {
    (worker.0 < 8).then_some(Slot(worker.0))
}

#[test]
fn request_counts_as_prefill_then_as_context_until_release() {
    let mut ledger = Ledger::default();
    let id = ledger.reserve(ms(0), A, demand(100)).unwrap();
    let own = ledger.load(ms(1), A).own;
    assert_eq!(
        (own.requests, own.waiting, own.prefill_tokens.0, own.decode_tokens),
        (1, 1, 100, 0)
    );
    let seen = ledger.first_token(ms(50), id).unwrap();
    assert_eq!(
        (seen.span.took, seen.span.prefill_tokens, seen.has_open_ends),
        (ms(50), 100.0, false)
    );
    let own = ledger.load(ms(51), A).own;
    assert_eq!(
        (own.requests, own.waiting, own.prefill_tokens.0, own.decode_tokens),
        (1, 0, 0, 110)
    );
    let span = ledger.progressed(ms(80), id).unwrap().span;
    assert_eq!((span.took, span.sequences, span.prefill_tokens), (ms(30), 1.0, 0.0));
    assert!(ledger.release(ms(80), id));
    assert_eq!(ledger.load(ms(81), A).own, Reserved::default());
}

#[test]
fn second_release_is_only_counted() {
    let mut ledger = Ledger::default();
    let id = ledger.reserve(ms(0), A, demand(100)).unwrap();
    assert!(ledger.release(ms(1), id));
    let other = ledger.reserve(ms(2), A, demand(30)).unwrap();
    assert!(!ledger.release(ms(3), id));
    assert!(ledger.first_token(ms(3), id).is_none());
    assert_eq!(ledger.released_twice, 1);
    assert_eq!(ledger.load(ms(4), A).own.prefill_tokens.0, 30);
    assert!(ledger.release(ms(5), other));
    assert_eq!(ledger.live(), 0);
}

#[test]
fn prefills_that_overlap_are_measured_together() {
    let mut ledger = Ledger::default();
    let first = ledger.reserve(ms(0), A, demand(1_000)).unwrap();
    let second = ledger.reserve(ms(10), A, demand(500)).unwrap();
    assert_eq!(ledger.first_token(ms(100), first), None);
    let seen = ledger.first_token(ms(220), second).unwrap();
    assert_eq!(
        (seen.span.took, seen.span.prefill_tokens, seen.prompts),
        (ms(220), 1_500.0, 2)
    );
}

#[test]
fn hidden_request_starts_when_it_is_due_and_has_a_slot() {
    let mut ledger = Ledger::default();
    ledger.set_slots(A, 2);
    let ids = [0, 1, 2].map(|number| {
        let id = ledger.reserve(ms(0), A, demand(100)).unwrap();
        ledger.hide(id, ms(20 + 10 * number), ms(10), None);
        id
    });
    let waiting_at = |ledger: &mut Ledger, at| {
        ledger.advance(ms(at)).for_each(drop);
        ledger.load(ms(at), A).waiting()
    };
    assert_eq!([19, 20, 5_000].map(|at| waiting_at(&mut ledger, at)), [3, 2, 1]);
    assert_eq!(ledger.progressed(ms(5_000), ids[2]), None);
    ledger.release(ms(5_000), ids[0]);
    assert_eq!(waiting_at(&mut ledger, 5_000), 0);
    assert_eq!(ledger.progressed(ms(6_000), ids[2]).unwrap().span.took, ms(1_000));
}

#[test]
fn hidden_request_waits_while_the_engine_says_so() {
    let mut ledger = Ledger::default();
    let running = ledger.reserve(ms(0), A, demand(100)).unwrap();
    ledger.first_token(ms(10), running);
    let id = ledger.reserve(ms(10), A, demand(100)).unwrap();
    ledger.hide(id, ms(100), ms(10), None);
    for (at, running, waiting) in [(50, 1, 1), (2_000, 1, 1), (2_250, 2, 0)] {
        ledger.advance(ms(at)).for_each(drop);
        ledger.on_report(
            ms(at),
            A,
            &LoadReport {
                running,
                waiting,
                ..LoadReport::default()
            },
        );
        assert_eq!(ledger.load(ms(at), A).waiting(), waiting);
    }
}

#[test]
fn waiting_transfer_takes_memory_and_delays_no_prefill() {
    let mut ledger = Ledger::default();
    let transfer = ledger.reserve_transfer(ms(0), A, 500, 500, Sequences::ONE).unwrap();
    let load = ledger.load(ms(1), A);
    let expected = Reserved {
        requests: 1,
        transferring: 1,
        decode_tokens: 500,
        coming_tokens: 500,
        ..Reserved::default()
    };
    assert_eq!((load.own, load.waiting(), load.in_flight()), (expected, 0, 1));
    let prefill = ledger.reserve(ms(10), A, demand(100)).unwrap();
    assert_eq!(
        ledger.load(ms(30), A).head_age,
        ms(20),
        "the prefill is the first in the queue"
    );
    ledger.transfer_done(ms(40), transfer);
    assert!(ledger.first_token(ms(45), transfer).is_none());
    let seen = ledger.first_token(ms(60), prefill).unwrap();
    assert_eq!((seen.span.took, seen.has_open_ends), (ms(50), false));
    let own = ledger.load(ms(61), A).own;
    assert_eq!((own.waiting, own.transferring, own.decode_tokens), (0, 0, 610));
    assert_eq!(ledger.progressed(ms(90), transfer).unwrap().span.took, ms(50));
    ledger.release(ms(90), transfer);
    let cancelled = ledger.reserve_transfer(ms(91), A, 70, 70, Sequences::ONE).unwrap();
    assert_eq!(ledger.progressed(ms(92), cancelled), None);
    ledger.release(ms(92), cancelled);
    ledger.release(ms(93), prefill);
    assert_eq!(ledger.load(ms(94), A).own, Reserved::default());
}

#[test]
fn report_adds_only_requests_without_reservation() {
    let mut ledger = Ledger::default();
    let ids: Vec<_> = (0..5)
        .map(|_| ledger.reserve(ms(1_000), A, demand(10)).unwrap())
        .collect();
    ledger.on_frame(ms(1_000), &frame("other", 1, 1, &[(0, 2, 50)]), slot_of);
    let report = LoadReport {
        running: 8,
        waiting: 3,
        kv_usage: 0.5,
        age: ms(20),
        generated_tokens: None,
    };
    ledger.on_report(ms(1_200), A, &report);
    let load = ledger.load(ms(1_200), A);
    assert_eq!((load.own.requests, load.others.requests), (5, 2));
    assert_eq!((load.unexplained_running, load.unexplained_waiting), (1, 3));
    assert_eq!(load.in_flight(), 11);
    assert_eq!(load.kv_usage, 512);
    // After their release, a report from before still doesn't count them.
    for id in ids {
        ledger.release(ms(1_300), id);
    }
    ledger.on_report(
        ms(1_350),
        A,
        &LoadReport {
            running: 7,
            waiting: 0,
            kv_usage: 0.5,
            age: ms(100),
            generated_tokens: None,
        },
    );
    assert_eq!(ledger.load(ms(1_350), A).in_flight(), 2);
}

#[test]
fn stale_report_is_ignored_but_reservations_count() {
    let mut ledger = Ledger::default();
    ledger.reserve(ms(0), A, demand(10)).unwrap();
    ledger.on_report(
        ms(10),
        A,
        &LoadReport {
            running: 9,
            waiting: 9,
            kv_usage: 0.9,
            age: ms(0),
            generated_tokens: None,
        },
    );
    assert_eq!(ledger.load(ms(11), A).in_flight(), 18);
    let later = ledger.load(ms(3_011), A);
    assert_eq!((later.in_flight(), later.report_age, later.kv_usage), (1, None, 0));
}

#[test]
fn invalid_kv_usage_is_clamped() {
    let mut ledger = Ledger::default();
    for usage in [f32::NAN, f32::INFINITY, -3.0, 1e30] {
        ledger.on_report(
            ms(10),
            A,
            &LoadReport {
                running: 0,
                waiting: 0,
                kv_usage: usage,
                age: ms(0),
                generated_tokens: None,
            },
        );
        assert!(ledger.load(ms(10), A).kv_usage <= 1024);
    }
}

/// The frame of a router that has `left` work on the first worker, and has just sent `sent_work` of it.
fn prefills(name: &str, n: u64, left: u64, sent_work: u64) -> RouterFrame {
    let mut frame = frame(name, 1, n, &[(0, 1, left)]);
    frame.workers[0].sent_work = Work(sent_work);
    frame
}

#[test]
fn prefill_begins_after_the_earlier_ones_of_other_routers() {
    let mut ledger = Ledger::default();
    ledger.on_frame(ms(0), &prefills("r", 1, 4_000, 4_000), slot_of);
    ledger.reserve(ms(10), A, demand(8_000)).unwrap();
    ledger.on_frame(ms(500), &prefills("r", 2, 2_000 + 9_000, 9_000), slot_of);
    assert_eq!(ledger.load(ms(900), A).head_age, ms(0));
    // Only the later prefill is left.
    ledger.on_frame(ms(1_000), &prefills("r", 3, 9_000, 0), slot_of);
    assert_eq!(ledger.load(ms(1_300), A).head_age, ms(300));
}

#[test]
fn frame_replaces_the_last_and_expires_after_a_second() {
    let mut ledger = Ledger::default();
    assert_eq!(
        ledger.on_frame(ms(0), &frame("r", 1, 1, &[(0, 3, 300), (1, 1, 10)]), slot_of),
        FrameOutcome::Applied
    );
    assert_eq!(
        ledger.on_frame(ms(50), &frame("r", 1, 2, &[(0, 1, 20)]), slot_of),
        FrameOutcome::Applied
    );
    assert_eq!(ledger.load(ms(50), A).others.requests, 1);
    assert_eq!(ledger.load(ms(50), B).others, Reserved::default());
    // Older and repeated frames are ignored, and so are frames of an earlier process.
    assert_eq!(
        ledger.on_frame(ms(60), &frame("r", 1, 1, &[(0, 9, 9)]), slot_of),
        FrameOutcome::Ignored
    );
    assert_eq!(
        ledger.on_frame(ms(60), &frame("r", 1, 2, &[(0, 9, 9)]), slot_of),
        FrameOutcome::Ignored
    );
    assert_eq!(
        ledger.on_frame(ms(60), &frame("r", 0, 99, &[(0, 9, 9)]), slot_of),
        FrameOutcome::Ignored
    );
    // The first frame of a new process replaces the former process's frames.
    assert_eq!(
        ledger.on_frame(ms(70), &frame("r", 2, 1, &[]), slot_of),
        FrameOutcome::Applied
    );
    assert_eq!(ledger.load(ms(70), A).others, Reserved::default());
    ledger.on_frame(ms(80), &frame("r", 2, 2, &[(0, 4, 40)]), slot_of);
    ledger.expire(ms(1_080));
    assert_eq!(ledger.load(ms(1_080), A).others.requests, 4);
    ledger.expire(ms(1_081));
    assert_eq!(ledger.load(ms(1_081), A).others, Reserved::default());
}

#[test]
fn too_many_routers_or_workers_are_counted() {
    let mut ledger = Ledger::default();
    for i in 0..MAX_REMOTE_ROUTERS {
        assert_eq!(
            ledger.on_frame(ms(0), &frame(&format!("r{i}"), 1, 1, &[]), slot_of),
            FrameOutcome::Applied
        );
    }
    assert_eq!(
        ledger.on_frame(ms(0), &frame("one more", 1, 1, &[]), slot_of),
        FrameOutcome::TooManyRouters
    );
    let huge: Vec<_> = (0..MAX_WORKERS_PER_FRAME + 1)
        .map(|_| (0, u32::MAX, u64::MAX))
        .collect();
    ledger.on_frame(ms(1), &frame("r0", 1, 2, &huge[..100]), slot_of);
    ledger.on_frame(ms(2), &frame("r0", 1, 3, &[]), slot_of);
    assert_eq!(ledger.load(ms(2), A).others, Reserved::default());
}

/// An operation on the ledger.
#[derive(Clone, Debug)]
enum Step {
    Reserve {
        worker: u32,
        tokens: u32,
    },
    FirstToken {
        nth: usize,
    },
    Release {
        nth: usize,
    },
    ReleaseAgain {
        nth: usize,
    },
    Report {
        worker: u32,
        running: u32,
        waiting: u32,
        age_ms: u64,
    },
    Frame {
        router: u8,
        boot: u64,
        n: u64,
        loads: Vec<(u32, u32, u64)>,
    },
    Wait {
        ms: u64,
    },
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => (0..4u32, 0..5_000u32).prop_map(|(worker, tokens)| Step::Reserve { worker, tokens }),
        3 => any::<usize>().prop_map(|nth| Step::FirstToken { nth }),
        3 => any::<usize>().prop_map(|nth| Step::Release { nth }),
        1 => any::<usize>().prop_map(|nth| Step::ReleaseAgain { nth }),
        2 => (0..4u32, 0..20u32, 0..20u32, 0..500u64)
            .prop_map(|(worker, running, waiting, age_ms)| Step::Report { worker, running, waiting, age_ms }),
        2 => (0..3u8, 0..3u64, 0..20u64, prop::collection::vec((0..6u32, 0..9u32, 0..999u64), 0..5))
            .prop_map(|(router, boot, n, loads)| Step::Frame { router, boot, n, loads }),
        1 => (1..1_500u64).prop_map(|ms| Step::Wait { ms }),
    ]
}

/// Boot, sequence number, time of arrival, loads.
type ModelFrame = (u64, u64, u64, Vec<(u32, u32, u64)>);

/// A naive model of the ledger: a list of requests, and the last applied frame of each router.
#[derive(Default)]
struct Model {
    live: Vec<(ReservationId, u32, u32, bool)>,
    released: Vec<ReservationId>,
    frames: std::collections::BTreeMap<u8, ModelFrame>,
}

impl Model {
    fn own(&self, worker: u32) -> Reserved {
        let mut sum = Reserved::default();
        for &(_, _, tokens, first) in self.live.iter().filter(|r| r.1 == worker) {
            sum.requests += 1;
            if first {
                sum.decode_tokens += u64::from(tokens) + 10;
            } else {
                sum.waiting += 1;
                sum.prefill_tokens += tokens.into();
                sum.prefill_work += Work(tokens.into());
            }
        }
        sum
    }

    fn others(&self, worker: u32) -> u32 {
        let loads = self.frames.values().flat_map(|f| f.3.iter());
        loads.filter(|l| l.0 == worker).map(|l| l.1).sum()
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, failure_persistence: None, ..ProptestConfig::default() })]

    /// INV-13: after any operations, load equals the sum of live
    /// reservations.
    #[test]
    fn load_equals_the_sum_of_live_reservations(steps in prop::collection::vec(step(), 1..120)) {
        let mut ledger = Ledger::default();
        let mut model = Model::default();
        let mut now = 1_000u64;
        for step in steps {
            match step {
                Step::Reserve { worker, tokens } => {
                    let id = ledger.reserve(ms(now), Slot(worker), demand(tokens)).unwrap();
                    model.live.push((id, worker, tokens, false));
                }
                Step::FirstToken { nth } if !model.live.is_empty() => {
                    let at = nth % model.live.len();
                    prop_assert_eq!(ledger.is_waiting(model.live[at].0), !model.live[at].3);
                    ledger.first_token(ms(now), model.live[at].0);
                    model.live[at].3 = true;
                }
                Step::Release { nth } if !model.live.is_empty() => {
                    let at = nth % model.live.len();
                    let ended = model.live.swap_remove(at);
                    prop_assert!(ledger.release(ms(now), ended.0));
                    model.released.push(ended.0);
                }
                Step::ReleaseAgain { nth } if !model.released.is_empty() => {
                    prop_assert!(!ledger.release(ms(now), model.released[nth % model.released.len()]));
                }
                Step::Report { worker, running, waiting, age_ms } => {
                    let report = LoadReport { running, waiting, kv_usage: 0.1, age: ms(age_ms), generated_tokens: None };
                    ledger.on_report(ms(now), Slot(worker), &report);
                }
                Step::Frame { router, boot, n, mut loads } => {
                    let outcome = ledger.on_frame(ms(now), &frame(&router.to_string(), boot, n, &loads), slot_of);
                    let newer = model.frames.get(&router).is_none_or(|f| (boot, n) > (f.0, f.1));
                    prop_assert_eq!(outcome == FrameOutcome::Applied, newer);
                    if newer {
                        // Only a worker's first entry counts.
                        loads.sort_by_key(|load| load.0);
                        loads.dedup_by_key(|load| load.0);
                        model.frames.insert(router, (boot, n, now, loads));
                    }
                }
                Step::Wait { ms: span } => {
                    now += span;
                    ledger.expire(ms(now));
                    model.frames.retain(|_, f| now - f.2 <= 1_000);
                }
                Step::FirstToken { .. } | Step::Release { .. } | Step::ReleaseAgain { .. } => {}
            }
            prop_assert_eq!(ledger.live(), model.live.len());
            for worker in 0..4 {
                let load = ledger.load(ms(now), Slot(worker));
                prop_assert_eq!(load.own, model.own(worker));
                prop_assert_eq!(load.others.requests, model.others(worker));
                prop_assert!(load.in_flight() >= load.own.requests + load.others.requests);
            }
        }
        for (id, ..) in model.live.drain(..) {
            ledger.release(ms(now), id);
        }
        ledger.expire(ms(now + 10_000));
        for worker in 0..4 {
            let load = ledger.load(ms(now + 10_000), Slot(worker));
            prop_assert_eq!(load, Load { own_idle: load.own_idle, ..Load::default() });
        }
    }
}

#[test]
fn speeds_are_measured_again_after_the_last_report_has_expired() {
    let mut ledger = Ledger::default();
    let report = LoadReport {
        waiting: 3,
        ..LoadReport::default()
    };
    ledger.on_report(ms(0), A, &report);
    let alone_at = |ledger: &mut Ledger, at: Micros| {
        let id = ledger.reserve(at, A, demand(100)).unwrap();
        let seen = ledger.first_token(at.plus(ms(50)), id).unwrap();
        ledger.release(at.plus(ms(60)), id);
        !seen.has_open_ends
    };
    assert!(!alone_at(&mut ledger, ms(100)), "other clients' requests are waiting");
    assert!(
        alone_at(&mut ledger, ms(100).plus(REPORT_TTL)),
        "the agent has stopped reporting"
    );
}
