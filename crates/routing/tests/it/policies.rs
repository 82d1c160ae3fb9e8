//! Tests that every policy must pass, and tests of single policies.
//!
//! INV numbers are invariants of docs/architecture.md.

use crate::fixtures;

use std::collections::BTreeSet;

use crate::fixtures::{Drive, POOL, core, request, whole, workers};
use cairn_index::WorkerId;
use cairn_routing::policy::Prefix;
use cairn_routing::{
    AttemptResult, ChoiceError, Failure, IneligibleReason, Micros, Plan, PolicyConfig, PolicyError, Reason,
    RequestFacts, ResponseEvent, Reuse, Routing, Setting,
};

const NONE: fn(WorkerId) -> Reuse = |_| Reuse::default();

fn each(check: impl Fn(&'static str)) {
    for name in PolicyConfig::NAMES {
        check(name);
    }
}

fn facts<'a>(policy: &'a str, prefix: &'a [u8]) -> RequestFacts<'a> {
    RequestFacts {
        policy: Some(policy),
        prefix,
        ..request(800)
    }
}

#[test]
fn only_eligible_worker_always_gets_the_request() {
    // INV-10
    each(|policy| {
        for alive in 0..4u32 {
            let mut routing = core(1, &workers(4));
            for w in (0..4).filter(|w| *w != alive) {
                match w % 3 {
                    0 => routing.change(WorkerId(w), |f| f.healthy = false),
                    1 => routing.change(WorkerId(w), |f| f.draining = true),
                    _ => routing.change(WorkerId(w), |f| f.asleep = true),
                }
            }
            let choice = routing.choose(Micros(0), &facts(policy, b"some text"), &NONE).unwrap();
            assert_eq!(whole(&choice), WorkerId(alive), "{policy}");
            assert_eq!(choice.reason, Reason::Only, "{policy}");
        }
    });
}

#[test]
fn failing_workers_are_used_as_last_resort() {
    // INV-10
    each(|policy| {
        let mut routing = core(1, &workers(2));
        for _ in 0..40 {
            let request = facts(policy, b"t");
            let (_, ticket) = routing.send(Micros(0), &request, &NONE);
            routing.end(Micros(0), ticket, AttemptResult::Failed(Failure::Unreachable));
        }
        let choice = routing.choose(Micros(1), &facts(policy, b"t"), &NONE).unwrap();
        assert_eq!(choice.reason, Reason::LastResort, "{policy}");
    });
}

#[test]
fn excluded_worker_is_not_chosen() {
    // The worker that the affinity key maps to is dead, and a retry must go to another one.
    each(|policy| {
        let mut routing = core(3, &workers(4));
        for i in 0..50u32 {
            let text = format!("prompt {i}");
            let first = whole(&routing.send_and_cancel(Micros(0), &facts(policy, text.as_bytes()), &NONE));
            let excluded = [first];
            let again = RequestFacts {
                excluded: &excluded,
                ..facts(policy, text.as_bytes())
            };
            assert_ne!(
                whole(&routing.choose(Micros(0), &again, &NONE).unwrap()),
                first,
                "{policy}"
            );
        }
    });
}

#[test]
fn error_names_the_reason_if_no_worker_is_eligible() {
    each(|policy| {
        let mut routing = core(1, &workers(3));
        let wanting = RequestFacts {
            adapter: "absent",
            ..facts(policy, b"")
        };
        let error = routing.choose(Micros(0), &wanting, &NONE).unwrap_err();
        assert_eq!(
            error,
            ChoiceError::NoneEligible {
                workers: 3,
                most: IneligibleReason::AdapterMissing
            },
            "{policy}"
        );
        let other = RequestFacts {
            pool: "nowhere",
            ..facts(policy, b"")
        };
        assert_eq!(
            routing.choose(Micros(0), &other, &NONE).unwrap_err(),
            ChoiceError::EmptyPool
        );
    });
}

#[test]
fn sequential_requests_are_spread_evenly() {
    // Affinity policies send equal prompts to one worker, so each request has a different one.
    each(|policy| {
        let by_hash = matches!(policy, "random" | "session" | "prefix" | "chwbl");
        let n = if by_hash { 1_000u32 } else { 100 };
        for seed in 1..=5 {
            let mut routing = core(seed, &workers(4));
            let mut share = [0u32; 4];
            for i in 0..n {
                let now = Micros::from_ms(u64::from(i) * 2_000);
                let text = format!("prompt {seed} {i}");
                let request = RequestFacts {
                    affinity: text.as_bytes(),
                    ..facts(policy, text.as_bytes())
                };
                let request = if policy == "prefix" {
                    RequestFacts {
                        affinity: b"",
                        ..request
                    }
                } else {
                    request
                };
                let (choice, mut ticket) = routing.send(now, &request, &NONE);
                let at = now.plus(choice.terms.ttft());
                routing.handle_response(at, &mut ticket, ResponseEvent::FirstToken);
                routing.end(at, ticket, AttemptResult::Done { cached_tokens: Some(0) });
                share[whole(&choice).0 as usize] += 1;
            }
            let (low, high) = (n / 4 * 4 / 5, n / 4 * 6 / 5);
            assert!(
                share.iter().all(|s| (low..=high).contains(s)),
                "{policy} seed {seed}: {share:?}"
            );
        }
    });
}

#[test]
fn round_robin_uses_all_workers_of_alternating_pools() {
    let mut fleet = workers(4);
    fleet[2..].iter_mut().for_each(|facts| facts.pool = "other".to_owned());
    let (mut routing, pools) = (core(9, &fleet), [POOL, "other"]);
    for pool in pools {
        let policy = PolicyConfig::by_name("round-robin").ok();
        routing.configure(Setting::PoolPolicy(pool, policy)).unwrap();
    }
    let chosen = pools.repeat(3).into_iter().map(|pool| {
        let request = RequestFacts { pool, ..request(100) };
        whole(&routing.send_and_cancel(Micros(0), &request, &NONE)).0
    });
    assert_eq!(Vec::from_iter(chosen), [0, 2, 1, 3, 0, 2]);
}

#[test]
fn concurrent_requests_are_spread_by_load_aware_policies() {
    each(|policy| {
        if matches!(
            policy,
            "random" | "session" | "prefix" | "max-hit" | "chwbl" | "round-robin"
        ) {
            return;
        }
        let mut routing = core(9, &workers(4));
        let mut tickets = Vec::new();
        let mut share = [0u32; 4];
        for _ in 0..100 {
            let request = facts(policy, b"");
            let (choice, ticket) = routing.send(Micros(0), &request, &NONE);
            tickets.push(ticket);
            share[whole(&choice).0 as usize] += 1;
        }
        assert!(share.iter().all(|s| (20..=30).contains(s)), "{policy}: {share:?}");
        for ticket in tickets {
            routing.end(Micros(1), ticket, AttemptResult::Cancelled);
        }
        assert_eq!(routing.status(Micros(0)).reservations(), 0);
    });
}

#[test]
fn decisions_depend_only_on_the_seed() {
    each(|policy| {
        let run = |seed: u64| {
            let mut routing = core(seed, &workers(6));
            let mut chosen = Vec::new();
            for i in 0..60u32 {
                let text = format!("p{}", i % 7);
                let request = facts(policy, text.as_bytes());
                let choice = routing.send_and_cancel(Micros(u64::from(i)), &request, &NONE);
                chosen.push(whole(&choice).0);
            }
            chosen
        };
        assert_eq!(run(5), run(5), "{policy}");
        let by_rule = matches!(policy, "round-robin" | "prefix" | "chwbl");
        assert!(by_rule || run(5) != run(6), "{policy}");
    });
}

#[test]
fn records_reproduce_every_decision() {
    each(|policy| {
        let mut routing = core(2, &workers(5));
        let keys = fixtures::keys(1, 50);
        for i in 0..40u64 {
            let text = format!("prompt {}", i % 3);
            let request = RequestFacts {
                keys: &keys,
                ..facts(policy, text.as_bytes())
            };
            let reuse = |w: WorkerId| Reuse {
                gpu: 16 * w.0 * (i as u32 % 5),
                cpu: 32,
                ..Reuse::default()
            };
            let (choice, mut ticket) = routing.send(Micros::from_ms(i * 7), &request, &reuse);
            let record = routing.status(Micros::from_ms(i * 7)).record(&choice, &request);
            let text = serde_json::to_string(&record).unwrap();
            let read: cairn_routing::DecisionRecord = serde_json::from_str(&text).unwrap();
            assert_eq!(read, record);
            assert_eq!(read.verify(), Ok(()), "{policy}");
            let mut forged = read.clone();
            forged.chosen = WorkerId(
                forged
                    .candidates
                    .iter()
                    .find(|c| c.worker != record.chosen)
                    .unwrap()
                    .worker
                    .0,
            );
            assert!(forged.verify().is_err(), "{policy}");
            let mut forged = read;
            forged.candidates[0].terms.queue_us += 1;
            assert!(forged.verify().is_err(), "{policy}");
            if i % 2 == 0 {
                routing.handle_response(Micros::from_ms(i * 7 + 5), &mut ticket, ResponseEvent::FirstToken);
                routing.end(
                    Micros::from_ms(i * 7 + 6),
                    ticket,
                    AttemptResult::Done { cached_tokens: Some(8) },
                );
            } else {
                fixtures::keep(ticket);
            }
        }
    });
}

#[test]
fn default_options_are_valid_and_survive_json() {
    each(|policy| {
        let config = PolicyConfig::by_name(policy).unwrap();
        assert_eq!(config.name(), policy);
        assert!(config.build().is_ok(), "{policy}");
        let json = serde_json::to_value(&config).unwrap();
        assert_eq!(json["name"], policy);
        assert_eq!(serde_json::from_value::<PolicyConfig>(json).unwrap(), config);
        let name_only = serde_json::json!({ "name": policy });
        assert_eq!(serde_json::from_value::<PolicyConfig>(name_only).unwrap(), config);
    });
    assert_eq!(PolicyConfig::by_name("").unwrap().name(), "kv");
}

#[test]
fn policy_errors_name_the_invalid_value() {
    let unknown = PolicyConfig::by_name("fastest").unwrap_err();
    assert_eq!(unknown, PolicyError::UnknownName("fastest".to_owned()));
    assert!(unknown.to_string().contains("least-requests"), "{unknown}");
    for (prefix_length, concurrency_threshold, message) in [
        (1_023, 16, "prefix_length = 1023 is out of range; use 1024 to 65536"),
        (65_537, 16, "prefix_length = 65537 is out of range; use 1024 to 65536"),
        (4_096, 0, "concurrency_threshold = 0 is out of range; use 1 to 1024"),
        (
            4_096,
            1_025,
            "concurrency_threshold = 1025 is out of range; use 1 to 1024",
        ),
    ] {
        let config = PolicyConfig::Prefix(Prefix {
            prefix_length,
            concurrency_threshold,
        });
        assert_eq!(
            config.build().unwrap_err().to_string(),
            format!("policy prefix: {message}")
        );
    }
}

#[test]
fn labels_have_options() {
    each(|policy| {
        let config = PolicyConfig::from_label(policy).unwrap();
        assert_eq!(config, PolicyConfig::by_name(policy).unwrap());
        assert!(PolicyConfig::from_label(&format!("{policy}:name=1")).is_err());
    });
    assert_eq!(
        PolicyConfig::from_label("prefix:concurrency_threshold=3:prefix_length=1024").unwrap(),
        PolicyConfig::Prefix(Prefix {
            prefix_length: 1_024,
            concurrency_threshold: 3,
        })
    );
    for (label, message) in [
        ("fastest", "unknown policy"),
        ("prefix:length=1024", "prefix_length=4096"),
        ("prefix:prefix_length", "whole number"),
        ("prefix:prefix_length=-1", "whole number"),
        ("prefix:prefix_length=1", "out of range"),
        ("kv:prefix_length=1024", "it has none"),
    ] {
        let error = PolicyConfig::from_label(label).unwrap_err().to_string();
        assert!(error.contains(message), "{label}: {error}");
    }
}

#[test]
fn unknown_options_are_rejected_by_policies_with_options() {
    each(|policy| {
        let json = serde_json::json!({ "name": policy, "unknown": 1 });
        let has_options = matches!(policy, "prefix" | "chwbl" | "sticky");
        // Options in a pool's configuration must not prevent a change of its policy to one without options.
        assert_eq!(
            serde_json::from_value::<PolicyConfig>(json).is_err(),
            has_options,
            "{policy}"
        );
    });
}

#[test]
fn policies_read_exactly_the_text_that_they_declare() {
    each(|policy| {
        let config = PolicyConfig::by_name(policy).unwrap();
        let identity = |text: &str| config.build().unwrap().identity(&facts(policy, text.as_bytes()), 7);
        assert_eq!(
            identity("one text") != identity("another text"),
            config.reads_text(),
            "{policy}"
        );
        let declared = "x".repeat(config.text_bytes() as usize);
        assert_eq!(
            identity(&format!("{declared}1")),
            identity(&format!("{declared}2")),
            "{policy}"
        );
    });
    assert!(PolicyConfig::by_name("prefix").unwrap().reads_text());
    assert!(!PolicyConfig::by_name("session").unwrap().reads_text());
}

#[test]
fn prefix_maps_prompts_by_prefix_and_overflows_at_its_threshold() {
    let config = PolicyConfig::Prefix(Prefix {
        prefix_length: 1_024,
        concurrency_threshold: 3,
    });
    let place = |n: u32, text: &str| {
        let mut routing = core(1, &workers(n));
        routing
            .configure(Setting::PoolPolicy(POOL, Some(config.clone())))
            .unwrap();
        let request = RequestFacts {
            prefix: text.as_bytes(),
            ..request(800)
        };
        whole(&routing.choose(Micros(0), &request, &NONE).unwrap())
    };
    let start = "s".repeat(1_024);
    assert_eq!(place(8, &format!("{start} one")), place(8, &format!("{start} another")));
    let moved = (0..1_000)
        .filter(|i| place(8, &format!("prompt {i}")) != place(7, &format!("prompt {i}")))
        .count();
    assert!(
        (85..=165).contains(&moved),
        "removing one of eight workers remaps an eighth of the prompts: {moved}"
    );

    let mut routing = core(1, &workers(4));
    routing
        .configure(Setting::PoolPolicy(POOL, Some(config.clone())))
        .unwrap();
    let request = RequestFacts {
        prefix: start.as_bytes(),
        ..request(800)
    };
    let mut chosen = Vec::new();
    let mut held = Vec::new();
    for _ in 0..12 {
        let (choice, ticket) = routing.send(Micros(0), &request, &NONE);
        held.push(ticket);
        chosen.push((whole(&choice), choice.reason));
    }
    let affine = chosen[0].0;
    assert!(chosen[..3].iter().all(|c| *c == (affine, Reason::Affinity)));
    assert!(chosen[3..].iter().all(|c| c.1 == Reason::Overflow));
    let others = chosen[3..].iter().filter(|c| c.0 != affine).count();
    assert_eq!(others, 9, "the others are less loaded until all have three requests");
}

#[test]
fn affinity_id_takes_precedence_over_text() {
    let mut routing = core(1, &workers(8));
    let at = |routing: &mut cairn_routing::Routing, id: &str, text: &str| {
        let request = RequestFacts {
            affinity: id.as_bytes(),
            ..facts("prefix", text.as_bytes())
        };
        whole(&routing.send_and_cancel(Micros(0), &request, &NONE))
    };
    let home = at(&mut routing, "tenant-7", "a");
    for i in 0..20 {
        assert_eq!(at(&mut routing, "tenant-7", &format!("text {i}")), home);
    }
}

#[test]
fn chwbl_keeps_every_worker_within_its_load_limit() {
    let mut routing = core(1, &workers(5));
    let mut load = [0u32; 5];
    for i in 0..200u32 {
        let request = facts("chwbl", b"always the same prompt");
        let (choice, ticket) = routing.send(Micros(0), &request, &NONE);
        fixtures::keep(ticket);
        load[whole(&choice).0 as usize] += 1;
        let bound = (f64::from(i + 1) * 1.25 / 5.0).ceil() as u32;
        assert!(load.iter().all(|l| *l <= bound), "{load:?} exceeds {bound}");
    }
}

/// A router whose pool has `policy`, after `requests` requests. Every policy gets the same requests: some are still in
/// flight, and each worker has cached other prefixes.
fn with_history(policy: PolicyConfig, requests: u32) -> Routing {
    let mut routing = core(9, &workers(4));
    routing.configure(Setting::PoolPolicy(POOL, Some(policy))).unwrap();
    for n in 0..requests {
        let now = Micros::from_ms(u64::from(n) * 40);
        let text = format!("earlier prompt {n}");
        let request = facts("prefix", text.as_bytes());
        let (_, ticket) = routing.send(now, &request, &cached(n));
        if n % 3 == 0 {
            fixtures::keep(ticket);
        } else {
            let ending = AttemptResult::Done { cached_tokens: None };
            routing.end(now.plus(Micros(9_000)), ticket, ending);
        }
    }
    routing
}

fn cached(request: u32) -> impl Fn(WorkerId) -> Reuse {
    move |worker| Reuse {
        gpu: (request * 7 + worker.0 * 5) % 4 * 160,
        ..Reuse::default()
    }
}

#[test]
fn shadow_and_explained_policy_choose_like_the_live_one() {
    each(|policy| {
        let config = PolicyConfig::by_name(policy).unwrap();
        let mut chosen = BTreeSet::new();
        for n in 0..24 {
            let text = format!("prompt {n}");
            let request = RequestFacts {
                affinity: if n % 2 == 0 { text.as_bytes() } else { b"" },
                prefix: text.as_bytes(),
                ..request(800)
            };
            let now = Micros::from_ms(2_000);
            let mut live = with_history(config.clone(), n);
            let live = live.send_and_cancel(now, &request, &cached(n)).plan;
            let mut other = with_history(PolicyConfig::default(), n);
            let named = RequestFacts {
                policy: Some(policy),
                ..request.clone()
            };
            let (explained, _) = other.explain(now, &named, &cached(n), Default::default()).unwrap();
            let choice = other.send_and_cancel(now, &request, &cached(n));
            let shadow = other.status(now).shadow(&choice, &request, &config);
            // A shadow's rotation doesn't follow the choices of the live policy.
            let in_turn = Plan::Whole {
                worker: WorkerId(n % 4),
            };
            let expected = if policy == "round-robin" { in_turn } else { live };
            assert_eq!(
                (explained.plan, shadow),
                (live, Some(expected)),
                "{policy}, request {n}"
            );
            chosen.insert(format!("{live:?}"));
        }
        assert!(chosen.len() > 1, "{policy} always chose {chosen:?}");
    });
}

#[test]
fn named_policy_has_the_options_of_its_pool() {
    let own = PolicyConfig::Prefix(Prefix {
        prefix_length: 1_024,
        concurrency_threshold: 3,
    });
    let mut routing = core(1, &workers(4));
    routing.configure(Setting::PoolPolicy(POOL, Some(own.clone()))).unwrap();
    let mut policy_of = |name| {
        let decision = routing.choose(Micros(0), &facts(name, b"t"), &NONE).unwrap();
        routing.status(Micros(0)).record(&decision, &facts(name, b"t")).policy
    };
    assert_eq!(policy_of("prefix"), own);
    assert_eq!(policy_of("chwbl"), PolicyConfig::by_name("chwbl").unwrap());
}

#[test]
fn shadow_policy_has_its_own_options() {
    let prefix = |prefix_length| {
        PolicyConfig::Prefix(Prefix {
            prefix_length,
            ..Prefix::default()
        })
    };
    let mut routing = core(1, &workers(4));
    routing
        .configure(Setting::PoolPolicy(POOL, Some(prefix(1_024))))
        .unwrap();
    let (mut live, mut shadow) = (BTreeSet::new(), BTreeSet::new());
    for n in 0..16 {
        let text = format!("{}{n}", "a".repeat(2_000));
        let request = facts("prefix", text.as_bytes());
        let choice = routing.send_and_cancel(Micros(0), &request, &NONE);
        live.insert(whole(&choice));
        let plan = routing.status(Micros(0)).shadow(&choice, &request, &prefix(8_192));
        shadow.insert(format!("{plan:?}"));
    }
    assert_eq!((live.len(), shadow.len() > 1), (1, true), "{shadow:?}");
}

#[test]
fn shadow_policy_changes_nothing() {
    let mut routing = core(1, &workers(4));
    let request = facts("kv", b"text");
    let reuse = |w: WorkerId| Reuse {
        gpu: if w.0 == 2 { 512 } else { 0 },
        ..Reuse::default()
    };
    let choice = routing.choose(Micros(0), &request, &reuse).unwrap();
    assert_eq!(whole(&choice), WorkerId(2));
    let record = routing.status(Micros(0)).record(&choice, &request);
    let round_robin = PolicyConfig::by_name("round-robin").unwrap();
    let shadow = routing
        .status(Micros(0))
        .shadow(&choice, &request, &round_robin)
        .unwrap();
    assert_eq!(shadow, Plan::Whole { worker: WorkerId(0) });
    assert_eq!(routing.status(Micros(0)).record(&choice, &request), record);
}
