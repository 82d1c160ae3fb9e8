//! Compares the JSON form of decision records with a golden file. The numbers in new records may differ.

use std::collections::BTreeSet;
use std::path::Path;

use cairn_index::{DegradedReason, Role, SyncState, WorkerId};
use cairn_routing::{
    Action, AttemptResult, CandidateTerms, Claim, DecisionRecord, Failure, IneligibleReason, KeySource, LoadReport,
    Micros, PolicyConfig, RequestEvent, RequestFacts, ResponseEvent, Reuse, Routing, Setting, WorkerEvent, WorkerFacts,
};
use cairn_testkit::golden;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use crate::fixtures;
use crate::fixtures::{Drive, POOL, core, keys, ms, request, workers};

/// One record and the table of candidates that operators see.
fn entry(routing: &mut Routing, now: Micros, request: &RequestFacts<'_>) -> Value {
    entry_with(routing, now, request, Reuse::default())
}

/// The same if all workers can fetch these `tiers`.
fn entry_with(routing: &mut Routing, now: Micros, request: &RequestFacts<'_>, tiers: Reuse) -> Value {
    let reuse = |worker: WorkerId| Reuse {
        gpu: 112 + 160 * worker.0,
        ..tiers
    };
    let (choice, ticket) = routing.send(now, request, &reuse);
    let record = routing.status(now).record(&choice, request);
    fixtures::keep(ticket);
    entry_of(&record)
}

fn entry_of(record: &DecisionRecord) -> Value {
    let candidates: Vec<CandidateTerms> = record.candidates.iter().map(CandidateTerms::from).collect();
    json!({ "record": record, "candidates": candidates })
}

/// Workers that are ineligible for every reason that can be set up, and one that can serve.
fn ineligible_workers() -> Routing {
    let mut fleet = workers(10);
    fleet[0].healthy = false;
    fleet[1].asleep = true;
    fleet[2].draining = true;
    fleet[3].max_model_len = 100;
    fleet[4].role = Role::Prefill;
    fleet[5].max_in_flight = 1;
    fleet[8].sync_state = SyncState::Degraded(DegradedReason::NoEvents);
    for facts in &mut fleet {
        facts.adapters = vec!["adapter".to_owned()];
    }
    fleet[9].adapters.clear();
    let mut routing = core(7, &fleet);
    let outcomes = [
        (5, None),
        (6, Some(AttemptResult::Failed(Failure::Unreachable))),
        (
            7,
            Some(AttemptResult::Failed(Failure::Overloaded { after: Some(ms(5_000)) })),
        ),
    ];
    for (worker, ending) in outcomes {
        let excluded: Vec<WorkerId> = (0..10).filter(|w| *w != worker).map(WorkerId).collect();
        let only = RequestFacts {
            excluded: &excluded,
            ..request(50)
        };
        for _ in 0..3 {
            let (_, ticket) = routing.send(ms(1), &only, &|_: WorkerId| Reuse::default());
            match ending {
                Some(ending) => routing.end(ms(2), ticket, ending),
                None => fixtures::keep(ticket),
            }
        }
    }
    let report = LoadReport {
        running: 3,
        waiting: 2,
        kv_usage: 0.25,
        age: ms(10),
        generated_tokens: None,
    };
    routing.handle_worker(ms(3), WorkerId(8), WorkerEvent::Load(report));
    routing
}

/// Prefill and decode workers that all stream responses, so that a long prompt is split.
fn prefill_and_decode_workers() -> Routing {
    let mut fleet: Vec<WorkerFacts> = workers(4);
    for facts in &mut fleet {
        facts.role = if facts.worker.0 < 2 {
            Role::Prefill
        } else {
            Role::Decode
        };
    }
    let mut routing = core(3, &fleet);
    for _ in 0..40 {
        let (_, mut ticket) = routing.send(ms(0), &request(200), &|_: WorkerId| Reuse::default());
        routing.handle_response(ms(1), &mut ticket, ResponseEvent::FirstTokenDue);
        fixtures::keep(ticket);
    }
    routing
}

/// Fails two transfers of the pair that the next split would use.
fn fail_transfers(routing: &mut Routing, request: &RequestFacts<'_>) {
    for i in 0..2 {
        let (_, mut ticket) = routing.send(ms(2 + i), request, &|_: WorkerId| Reuse::default());
        routing.handle_response(ms(2 + i), &mut ticket, ResponseEvent::TransferFailed);
        routing.handle_response(ms(2 + i), &mut ticket, ResponseEvent::TransferFailed);
        routing.end(ms(2 + i), ticket, AttemptResult::Cancelled);
    }
}

/// A decision after quick transfers from one prefill worker, and slow ones from the other.
fn record_with_slow_pairs() -> Value {
    let mut routing = prefill_and_decode_workers();
    let facts = RequestFacts {
        may_split: true,
        ..request(16_000)
    };
    for round in 0..6 {
        let (at, (unused, transfer_ms)) = (100 + 2_300 * round, if round < 3 { (0, 100) } else { (1, 900) });
        let one_pair = RequestFacts {
            excluded: &[WorkerId(unused), WorkerId(3)],
            ..facts.clone()
        };
        let (_, mut ticket) = routing.send(ms(at), &one_pair, &|_: WorkerId| Reuse::default());
        routing.handle_response(ms(at + 1_300), &mut ticket, ResponseEvent::PrefillDone);
        routing.handle_response(ms(at + 1_300 + transfer_ms), &mut ticket, ResponseEvent::FirstToken);
        routing.end(ms(at + 1_300 + transfer_ms), ticket, AttemptResult::Cancelled);
    }
    entry(&mut routing, ms(13_900), &facts)
}

/// A pair that a policy other than `kv` has chosen.
fn record_with_policy_pair() -> Value {
    let (mut routing, policy) = (prefill_and_decode_workers(), PolicyConfig::by_name("lmetric").unwrap());
    routing.configure(Setting::PoolPolicy(POOL, Some(policy))).unwrap();
    let facts = RequestFacts {
        may_split: true,
        ..request(600)
    };
    entry(&mut routing, ms(10), &facts)
}

/// A turn of `round-robin` that the decision's ordinal wouldn't give.
fn record_with_rotation() -> Value {
    let (mut routing, policy) = (core(5, &workers(2)), PolicyConfig::by_name("round-robin").unwrap());
    routing.configure(Setting::PoolPolicy(POOL, Some(policy))).unwrap();
    let retry = RequestFacts {
        excluded: &[WorkerId(0)],
        ..request(600)
    };
    entry(&mut routing, ms(10), &retry);
    entry(&mut routing, ms(20), &request(600))
}

/// A decision that could split a request, after a few loads from shared storage.
fn record_with_measured_loads() -> Value {
    let mut fleet = workers(2);
    fleet[0].role = Role::Prefill;
    fleet[1].role = Role::Decode;
    let mut routing = core(3, &fleet);
    let stored = |_| Reuse {
        shared: 8_000,
        ..Reuse::default()
    };
    for at in (0..50).map(|round| 1_000 * round) {
        // Loads count once the cost of prefills is known.
        let (_, mut ticket) = match at {
            ..40_000 => routing.send(ms(at), &request(8_100), &fixtures::cold),
            _ => routing.send(ms(at), &request(8_100), &stored),
        };
        routing.handle_response(ms(at + 400), &mut ticket, ResponseEvent::FirstToken);
        routing.end(ms(at + 400), ticket, AttemptResult::Cancelled);
    }
    let facts = RequestFacts {
        may_split: true,
        ..request(8_100)
    };
    entry(&mut routing, ms(51_000), &facts)
}

/// A prompt with a part in each tier.
fn record_with_fetch(workers: &[WorkerFacts]) -> Value {
    let tiers = Reuse {
        gpu: 0,
        cpu: 640,
        peer: 320,
        shared: 160,
    };
    entry_with(&mut core(5, workers), ms(10), &request(2_000), tiers)
}

/// A background request next to a long prompt, whose worker isn't lent.
fn record_with_lent_worker() -> Value {
    let mut routing = core(3, &workers(2));
    let job = Claim {
        class: -1,
        ..Claim::default()
    };
    let records = [(0, Claim::default(), &[WorkerId(1)][..]), (200, job, &[])].map(|(at, claim, excluded)| {
        let facts = RequestFacts {
            excluded,
            ..request(30_000)
        };
        let Action::Send(sent) = routing.handle_request(ms(at), &facts, &fixtures::cold, RequestEvent::Arrived(claim))
        else {
            panic!("a worker is free");
        };
        fixtures::keep(sent.ticket);
        routing.status(ms(at)).record(&sent.decision, &facts)
    });
    entry_of(&records[1])
}

fn records() -> Vec<Value> {
    let mut all = Vec::new();
    let prompt = keys(1, 120);
    for policy in PolicyConfig::NAMES {
        let mut routing = core(5, &workers(3));
        routing
            .configure(Setting::PoolPolicy(POOL, Some(PolicyConfig::by_name(policy).unwrap())))
            .unwrap();
        let facts = RequestFacts {
            keys: &prompt,
            affinity: b"session-1",
            prefix: b"You are a helpful assistant.",
            ..request(2_000)
        };
        all.push(entry(&mut routing, ms(10), &facts));
        all.push(entry(&mut routing, ms(20), &facts));
    }
    let mut routing = ineligible_workers();
    let facts = RequestFacts {
        adapter: "adapter",
        key_source: KeySource::PartialTokens,
        priority: -2,
        ..request(500)
    };
    all.push(entry(&mut routing, ms(5), &facts));
    let facts = RequestFacts {
        key_source: KeySource::Text,
        excluded: &[WorkerId(8)],
        ..facts
    };
    all.push(entry(&mut routing, ms(6), &facts));
    let mut routing = prefill_and_decode_workers();
    let facts = RequestFacts {
        may_split: true,
        ..request(16_000)
    };
    fail_transfers(&mut routing, &facts);
    all.push(entry(&mut routing, ms(10), &facts));
    let mut routing = core(9, &workers(2));
    crate::slack::start(&mut routing, 0, 0, true)
        .into_iter()
        .for_each(fixtures::keep);
    all.push(entry(&mut routing, ms(100), &request(30_000)));
    assert!(all.last().unwrap()["candidates"][0]["others_at_risk"].as_f64() > Some(0.1));
    let mut routing = core(9, &crate::groups::engines(2, true));
    fixtures::keep(crate::groups::respond(&mut routing, 0, 0));
    all.extend([100, 200].map(|at| entry(&mut routing, ms(at), &request(30_000))));
    all.extend([
        record_with_slow_pairs(),
        record_with_policy_pair(),
        record_with_rotation(),
        record_with_measured_loads(),
        record_with_lent_worker(),
        record_with_fetch(&workers(2)),
        record_with_fetch(&crate::groups::engines(1, true)),
    ]);
    all
}

/// The paths of all fields in these JSON lines, each with the type of its value. Strings and the version count with their values.
fn form(lines: &str) -> BTreeSet<String> {
    fn fields(path: &str, value: &Value) -> Vec<String> {
        match value {
            Value::Object(members) => members
                .iter()
                .flat_map(|(name, member)| fields(&format!("{path}.{name}"), member))
                .collect(),
            Value::Array(items) => items
                .iter()
                .flat_map(|item| fields(&format!("{path}[]"), item))
                .collect(),
            Value::Number(_) if path != ".record.version" => vec![format!("{path}: number")],
            Value::Bool(_) => vec![format!("{path}: bool")],
            Value::Number(_) | Value::Null | Value::String(_) => vec![format!("{path}: {value}")],
        }
    }
    lines
        .lines()
        .flat_map(|line| fields("", &serde_json::from_str(line).unwrap()))
        .collect()
}

/// Checks that the golden file has the form of the `written` records, and that its own records are written back unchanged.
fn assert_same_form(path: &Path, written: &str) {
    let read = || std::fs::read_to_string(path).unwrap_or_default();
    if form(&read()) != form(written) {
        golden(path, written);
    }
    for line in read().lines() {
        let entry: Value = serde_json::from_str(line).unwrap();
        let record: DecisionRecord = serde_json::from_value(entry["record"].clone()).unwrap();
        assert_eq!(entry_of(&record).to_string(), line);
    }
}

#[test]
fn records_keep_their_json_form() {
    let written: String = records().iter().map(|record| format!("{record}\n")).collect();
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/decision_records.jsonl");
    assert_same_form(&golden, &written);

    for line in written.lines() {
        let entry: Value = serde_json::from_str(line).unwrap();
        let record: DecisionRecord = serde_json::from_value(entry["record"].clone()).unwrap();
        assert_eq!(record.verify(), Ok(()), "{line}");
        // Labels in logs and metrics are the JSON names.
        assert_eq!(entry["record"]["reason"], record.reason.as_str());
        for (json, candidate) in entry["candidates"].as_array().unwrap().iter().zip(&record.candidates) {
            assert_eq!(
                json["why_not"].as_str(),
                candidate.ineligible_reason.map(IneligibleReason::as_str)
            );
        }
    }
}

/// Replaces a random value by another one of the same type.
fn change(value: &mut Value, random: &mut SmallRng) {
    let children: Vec<&mut Value> = match value {
        Value::Array(items) => items.iter_mut().collect(),
        Value::Object(members) => members.values_mut().collect(),
        Value::Number(number) => {
            let values = [0, 1, u64::from(u32::MAX), u64::MAX, number.as_u64().unwrap_or(0) / 2];
            *value = json!(values[random.random_range(0..values.len())]);
            return;
        }
        Value::Bool(flag) => {
            *flag = !*flag;
            return;
        }
        Value::Null | Value::String(_) => return,
    };
    let count = children.len();
    if count > 0 {
        change(children.into_iter().nth(random.random_range(0..count)).unwrap(), random);
    }
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn changed_records_are_verified_without_a_panic() {
    let (mut read, mut differ) = (0, 0);
    for (number, entry) in records().into_iter().enumerate() {
        for seed in 0..500 {
            let mut random = SmallRng::seed_from_u64(seed << 8 | number as u64);
            let mut record = entry["record"].clone();
            (0..random.random_range(1..5)).for_each(|_| change(&mut record, &mut random));
            if let Ok(record) = serde_json::from_value::<DecisionRecord>(record) {
                read += 1;
                differ += u32::from(record.verify().is_err());
            }
        }
    }
    assert!(read > 1_000 && differ > 500, "{read} read, {differ} differ");
}
