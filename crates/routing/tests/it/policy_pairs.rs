//! In a P/D pool, each policy other than `kv` chooses both workers by its own rule.

use std::collections::BTreeSet;

use cairn_index::{Role, WorkerId};
use cairn_routing::{PolicyConfig, RequestFacts, ResponseEvent, Reuse, Routing, Setting};

use crate::fixtures::{Drive, POOL, cold, core, keep, ms, request, workers};

/// Three prefill workers, three decode workers, and some `aggregated` workers, in that order.
fn pool(policy: &str, aggregated: u32) -> Routing {
    let mut fleet = workers(6 + aggregated);
    for (at, facts) in fleet.iter_mut().enumerate().take(6) {
        facts.role = if at < 3 { Role::Prefill } else { Role::Decode };
    }
    let (mut routing, policy) = (core(1, &fleet), PolicyConfig::by_name(policy).unwrap());
    routing.configure(Setting::PoolPolicy(POOL, Some(policy))).unwrap();
    routing
}

fn splittable<'a>() -> RequestFacts<'a> {
    RequestFacts {
        may_split: true,
        ..request(8_000)
    }
}

/// The first worker of each role has nearly the whole prompt, and so costs least by far.
fn warm(worker: WorkerId) -> Reuse {
    Reuse {
        gpu: if matches!(worker.0, 0 | 3) { 7_984 } else { 0 },
        ..Reuse::default()
    }
}

/// The requests that each worker gets of 12. No response ends. Every decision's record must be verifiable.
fn counts(
    routing: &mut Routing,
    request: &RequestFacts<'_>,
    reuse: fn(WorkerId) -> Reuse,
    ends_prefills: bool,
) -> Vec<u32> {
    let mut counts = vec![0; routing.status(ms(0)).workers().count()];
    for _ in 0..12 {
        let (decision, mut ticket) = routing.send(ms(0), request, &reuse);
        assert_eq!(routing.status(ms(0)).record(&decision, request).verify(), Ok(()));
        for worker in BTreeSet::from([decision.prefill_worker(), decision.answering_worker()]) {
            counts[worker.0 as usize] += 1;
        }
        if ends_prefills {
            routing.handle_response(ms(0), &mut ticket, ResponseEvent::PrefillDone);
        }
        keep(ticket);
    }
    counts
}

#[test]
fn each_policy_chooses_both_workers_by_its_own_rule() {
    let counts_of = |policy| counts(&mut pool(policy, 0), &splittable(), warm, false);
    for policy in ["round-robin", "least-requests", "session", "prefix"] {
        assert_eq!(counts_of(policy), [4; 6], "{policy}");
    }
    assert_eq!(counts_of("max-hit"), [12, 0, 0, 12, 0, 0]);
    assert_eq!(counts_of("lmetric"), [12, 0, 0, 4, 4, 4]);
    assert_eq!(counts_of("sticky"), [12, 0, 0, 6, 3, 3]);
    assert_eq!(counts_of("least-tokens"), [10, 1, 1, 4, 4, 4]);
}

#[test]
fn hashing_policies_ignore_caches() {
    let request = RequestFacts {
        affinity: b"session",
        ..splittable()
    };
    for (policy, keeps_one_pair) in [("session", true), ("prefix", true), ("chwbl", false), ("random", false)] {
        let counts_with = |reuse| counts(&mut pool(policy, 0), &request, reuse, false);
        let found = counts_with(warm);
        assert_eq!(found, counts_with(cold), "{policy}");
        let with_all = found.iter().filter(|count| **count == 12).count();
        assert_eq!(with_all, 2 * usize::from(keeps_one_pair), "{policy}: {found:?}");
    }
}

#[test]
fn aggregated_workers_get_their_share_of_responses() {
    for policy in ["round-robin", "least-requests", "lmetric", "sticky"] {
        let found = counts(&mut pool(policy, 3), &splittable(), cold, true);
        assert_eq!(found[3..], [2; 6], "{policy}");
    }
}

#[test]
fn policy_passes_over_workers_without_a_partner() {
    let mut routing = pool("round-robin", 0);
    for (worker, tokens) in (0..).zip([32, 16, 16, 64, 16, 16]) {
        routing.change(WorkerId(worker), |facts| facts.engine_block_tokens = tokens);
    }
    assert_eq!(counts(&mut routing, &splittable(), warm, false), [0, 6, 6, 0, 6, 6]);
}

/// The product of tokens and requests would leave the cache from the fourth request on.
#[test]
fn lmetric_counts_the_queue_of_a_prefill_worker_once() {
    let mostly_cached = |worker: WorkerId| Reuse {
        gpu: if worker.0 == 0 { 7_488 } else { 0 },
        ..Reuse::default()
    };
    let found = counts(&mut pool("lmetric", 0), &splittable(), mostly_cached, false);
    assert_eq!(found[..3], [12, 0, 0]);
}

#[test]
fn rival_of_a_trial_chooses_by_its_own_rule() {
    let rival = RequestFacts {
        policy: Some("round-robin"),
        is_rival: true,
        ..splittable()
    };
    assert_eq!(counts(&mut pool("kv", 0), &rival, warm, true), [4; 6]);
}
