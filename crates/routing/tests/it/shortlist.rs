//! A decision in a large pool rates few workers, and still finds the only one that suits the request.

use cairn_index::{Role, WorkerId};
use cairn_routing::{Plan, PolicyConfig, Reason, RequestFacts, Reuse, Routing, Setting, WorkerFacts};

use crate::fixtures::{Drive, POOL, cold, core, keep, keys, ms, request, whole, workers};

const WORKERS: u32 = 500;
const RARE: WorkerId = WorkerId(321);

/// A pool in which [`RARE`] is the busiest worker, so that no screening favours it.
fn pool(change: impl Fn(&mut WorkerFacts)) -> Routing {
    let mut fleet = workers(WORKERS);
    fleet.iter_mut().for_each(change);
    let mut routing = core(1, &fleet);
    let others = Vec::from_iter((0..WORKERS).map(WorkerId).filter(|worker| *worker != RARE));
    let pinned = RequestFacts {
        excluded: &others,
        ..request(2_000)
    };
    let (decision, ticket) = routing.send(ms(0), &pinned, &cold);
    assert_eq!(whole(&decision), RARE);
    keep(ticket);
    routing
}

#[track_caller]
fn assert_finds_rare(routing: &mut Routing, request: &RequestFacts<'_>, reuse: impl Fn(WorkerId) -> Reuse) {
    let decision = routing.send_and_cancel(ms(200), request, &reuse);
    assert_eq!(whole(&decision), RARE);
    assert!(decision.candidates().len() <= 50, "{}", decision.candidates().len());
    assert_eq!(routing.status(ms(200)).record(&decision, request).verify(), Ok(()));
}

#[test]
fn shortlist_has_the_worker_with_the_prompt_the_adapter_or_the_context_length() {
    let reuse = |worker| Reuse {
        gpu: if worker == RARE { 30_000 } else { 2_000 },
        ..Reuse::default()
    };
    assert_finds_rare(&mut pool(|_| {}), &request(31_000), reuse);

    let mut with_adapter = pool(|facts| facts.adapters.extend((facts.worker == RARE).then(|| "own".to_owned())));
    let adapted = RequestFacts {
        adapter: "own",
        ..request(500)
    };
    assert_finds_rare(&mut with_adapter, &adapted, cold);

    let mut with_limits = pool(|facts| facts.max_model_len = if facts.worker == RARE { 65_536 } else { 8_192 });
    assert_finds_rare(&mut with_limits, &request(20_000), cold);
}

#[test]
fn shortlist_has_the_worker_that_is_computing_the_prefix() {
    let mut routing = core(1, &workers(WORKERS));
    let prompt = keys(1, 1_000);
    let facts = |blocks: usize| RequestFacts {
        keys: &prompt[..blocks],
        ..request(16 * blocks as u32 + 1)
    };
    let (first, ticket) = routing.send(ms(0), &facts(1_000), &cold);
    keep(ticket);
    assert_eq!(
        whole(&routing.send_and_cancel(ms(900), &facts(900), &cold)),
        whole(&first)
    );
}

#[test]
fn burst_spreads_over_the_idle_workers() {
    let mut routing = core(1, &workers(WORKERS));
    let sent = Vec::from_iter((0..WORKERS).map(|_| routing.send(ms(0), &request(4_000), &cold)));
    let used = std::collections::BTreeSet::from_iter(sent.iter().map(|(decision, _)| whole(decision)));
    assert_eq!(used.len(), WORKERS as usize);
}

#[test]
fn all_workers_are_rated_if_those_of_the_screening_have_failed() {
    let mut routing = pool(|_| {});
    let _ = routing.send_and_cancel(ms(200), &request(500), &cold);
    for worker in (0..WORKERS).map(WorkerId).filter(|worker| *worker != RARE) {
        routing.change(worker, |facts| facts.fails_checks = true);
    }
    let decision = routing.send_and_cancel(ms(201), &request(500), &cold);
    assert_eq!((whole(&decision), decision.reason), (RARE, Reason::Only));
}

#[test]
fn idle_prefill_workers_without_a_partner_hide_no_pair() {
    let mut fleet = workers(WORKERS);
    for facts in &mut fleet {
        facts.role = if facts.worker.0 < 400 {
            Role::Prefill
        } else {
            Role::Decode
        };
        facts.engine_block_tokens = if facts.role == Role::Decode || facts.worker == RARE {
            16
        } else {
            64
        };
        facts.decode_serves_whole = false;
    }
    let mut routing = core(1, &fleet);
    let facts = RequestFacts {
        may_split: true,
        ..request(4_000)
    };
    let decision = routing.send_and_cancel(ms(0), &facts, &cold);
    assert!(matches!(decision.plan, Plan::Split { .. }));
    assert_eq!(decision.candidates().len(), WORKERS as usize);
}

#[test]
fn small_pools_other_policies_shadows_and_explanations_rate_all_workers() {
    let rated = |routing: &mut Routing| routing.send_and_cancel(ms(0), &request(500), &cold).candidates().len();
    assert_eq!(rated(&mut core(1, &workers(64))), 64);
    let session = Some(PolicyConfig::by_name("session").unwrap());
    for setting in [Setting::RateAll(true), Setting::PoolPolicy(POOL, session)] {
        let mut routing = core(1, &workers(WORKERS));
        routing.configure(setting).unwrap();
        assert_eq!(rated(&mut routing), WORKERS as usize);
    }
    let explained = core(1, &workers(WORKERS)).choose(ms(0), &request(500), &cold).unwrap();
    assert_eq!(explained.candidates().len(), WORKERS as usize);
}
