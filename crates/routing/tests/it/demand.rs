//! The number of workers that a pool needs, by role and for latency targets.

use cairn_index::{Role, WorkerId, WorkerOverlap};
use cairn_routing::{
    Action, Claim, Micros, QueueLimits, RequestEvent, RequestFacts, ResponseEvent, Routing, Sent, Setting, Targets,
};

use crate::fixtures::{Drive, POOL, core, keep, keys, named, request, served, workers};

const NOTHING_CACHED: &[WorkerOverlap] = &[];

fn with_targets(name: &str) -> Routing {
    aiming(named(name, 1, &workers(4)))
}

fn aiming(mut routing: Routing) -> Routing {
    routing
        .configure(Setting::Queue(Some(QueueLimits {
            targets: Targets {
                first_token: Some(Micros::from_ms(5_000)),
                output_token: None,
                ..Targets::default()
            },
            ..QueueLimits::default()
        })))
        .unwrap();
    routing
}

/// Offers a request that is answered as fast as a router expects at first. Returns whether it was sent.
fn serve(routing: &mut Routing, now: Micros, claim: Claim) -> bool {
    let prompt = keys(now.0, 125);
    let facts = RequestFacts {
        keys: &prompt,
        ..request(2_000)
    };
    let Action::Send(Sent { mut ticket, .. }) =
        routing.handle_request(now, &facts, NOTHING_CACHED, RequestEvent::Arrived(claim))
    else {
        return false;
    };
    let end = now.plus(Micros::from_ms(160));
    routing.handle_response(end, &mut ticket, ResponseEvent::FirstToken);
    routing.handle_end(end, ticket, served(1));
    true
}

/// Five requests a second, for a minute.
fn times() -> impl Iterator<Item = (u64, Micros)> {
    (0..300).map(|number| (number, Micros::from_ms(200 * number + 1)))
}

/// Each request takes 140 ms, and workers should be 85 % busy.
#[track_caller]
fn assert_needs_all_requests(routing: &mut Routing) {
    let workers = routing
        .demand(Micros::from_ms(60_000), POOL)
        .for_targets
        .unwrap()
        .workers;
    assert!((workers / (5.0 * 0.14 / 0.85) - 1.0).abs() < 0.1, "{workers}");
}

#[test]
fn each_router_counts_the_requests_of_all_once() {
    let mut routers = ["busy", "quiet"].map(with_targets);
    for (number, now) in times() {
        let own = usize::from(number % 10 == 0);
        assert!(serve(&mut routers[own], now, Claim::default()));
        let frame = routers[own].frame(now.plus(Micros::from_ms(160)));
        for _ in 0..2 {
            routers[1 - own].handle_frame(now.plus(Micros::from_ms(160)), &frame);
        }
    }
    routers.iter_mut().for_each(assert_needs_all_requests);
}

#[test]
fn refused_requests_count_and_an_idle_pool_needs_nothing() {
    let mut routing = with_targets("router");
    for (number, now) in times() {
        let deadline = (number % 2 == 0).then_some(Micros(1));
        let claim = Claim {
            deadline,
            ..Claim::default()
        };
        assert_eq!(serve(&mut routing, now, claim), deadline.is_none());
    }
    assert_needs_all_requests(&mut routing);
    assert!(routing.demand(Micros::from_ms(121_000), POOL).for_targets.is_none());
}

#[test]
fn requests_that_wait_for_slots_need_decode_workers_also_without_a_prefill_worker() {
    let mut facts = workers(1);
    (facts[0].role, facts[0].max_num_seqs, facts[0].decode_serves_whole) = (Role::Decode, 4, true);
    let (mut routing, now) = (core(1, &facts), Micros(1));
    for _ in 0..40 {
        if let Action::Send(sent) = routing.handle_request(
            now,
            &request(16),
            NOTHING_CACHED,
            RequestEvent::Arrived(Claim::default()),
        ) {
            keep(sent.ticket);
        }
    }
    assert!(routing.status(Micros(0)).waiting() > 30);
    let [prefill, decode] = routing.demand(now, POOL).workers_by_role.unwrap();
    assert!(
        prefill < 1.0 && (decode - 40.0 / 4.0 / 0.8).abs() < 0.01,
        "{prefill} {decode}"
    );
}

#[test]
fn full_engines_with_a_queue_need_more_although_earlier_answers_were_short() {
    let mut facts = workers(2);
    facts.iter_mut().for_each(|worker| worker.max_num_seqs = 16);
    let mut routing = aiming(core(1, &facts));
    for (_, now) in times() {
        assert!(serve(&mut routing, now, Claim::default()));
    }
    for number in 0..90 {
        let now = Micros::from_ms(61_000 + 500 * number);
        let arrived = RequestEvent::Arrived(Claim::default());
        if let Action::Send(Sent { mut ticket, .. }) =
            routing.handle_request(now, &request(200), NOTHING_CACHED, arrived)
        {
            if number < 32 {
                routing.handle_response(now.plus(Micros::from_ms(40)), &mut ticket, ResponseEvent::FirstToken);
            }
            keep(ticket);
        }
    }
    let demand = routing.demand(Micros::from_ms(106_000), POOL);
    assert!(
        demand.waiting_for_engines > 50 && demand.for_targets.unwrap().workers < 1.0,
        "{demand:?}"
    );
    assert!((2.2..4.0).contains(&demand.workers_for_compute), "{demand:?}");
}

#[test]
fn pool_with_few_requests_in_time_is_not_told_to_shrink() {
    let needed = |waited_ms| {
        let mut routing = with_targets("router");
        let claim = Claim {
            waited: Micros::from_ms(waited_ms),
            ..Claim::default()
        };
        times().for_each(|(_, now)| assert!(serve(&mut routing, now.plus(claim.waited), claim)));
        routing
            .demand(Micros::from_ms(60_000 + waited_ms), POOL)
            .workers_for_compute
    };
    let [in_time, late] = [0, 6_000].map(needed);
    assert!(in_time < 1.0 && late > 4.0, "{in_time} {late}");
}

#[test]
fn group_with_several_api_servers_is_one_engine() {
    // Two groups of eight ranks, and the first two ranks of a third one.
    let mut facts = workers(18);
    for worker in &mut facts {
        (worker.engine, worker.lockstep) = (u64::from(worker.worker.0 / 8), true);
    }
    let mut routing = core(1, &facts);
    (16..18).for_each(|id| routing.change(WorkerId(id), |worker| worker.healthy = false));
    times().for_each(|(_, now)| assert!(serve(&mut routing, now, Claim::default())));
    let demand = routing.demand(Micros::from_ms(60_000), POOL);
    assert_eq!((demand.engines, demand.ranks_by_role), (2, [0, 8]));
    assert!(demand.workers_for_compute > 0.5 && demand.engines_needed()[0] == demand.workers_for_compute / 8.0);
}
