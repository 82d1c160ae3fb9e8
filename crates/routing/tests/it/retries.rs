//! The events of a request whose attempt has failed.

use cairn_index::WorkerId;
use cairn_routing::{
    Action, AttemptResult, Attempts, Claim, Examination, Failure, Liveness, Micros, RETRY_FLOOR, RequestEvent,
    RequestFacts, Retry, Reuse, Routing, Task, WorkerEvent,
};

use crate::fixtures::{Drive, core, request, whole, workers};

const NONE: fn(WorkerId) -> Reuse = |_| Reuse::default();
const NOW: Micros = Micros(1);

fn after(failure: Failure) -> Attempts {
    let mut attempts = Attempts::default();
    attempts.record(WorkerId(0), failure);
    attempts
}

fn retry(routing: &mut Routing, now: Micros, request: &RequestFacts<'_>, attempts: &mut Attempts) -> Action {
    let claim = Claim::default();
    routing.handle_request(now, request, &NONE, RequestEvent::Retry { claim, attempts })
}

#[test]
fn retries_share_a_budget_that_requests_fill_and_streams_ignore() {
    let mut routing = core(1, &workers(3));
    let facts = RequestFacts {
        excluded: &[WorkerId(1)],
        ..request(10)
    };
    let granted = |routing: &mut Routing| {
        let is_sent = |_: &u32| match retry(routing, NOW, &facts, &mut after(Failure::Broken)) {
            Action::Send(sent) if whole(&sent.decision) == WorkerId(2) => true,
            Action::GiveUp(Retry::NoBudget) => false,
            other => panic!("{other:?}"),
        };
        (0..100).take_while(is_sent).count() as u64
    };
    assert_eq!(granted(&mut routing), RETRY_FLOOR);
    let (claim, attempts) = (Claim::default(), &mut after(Failure::Broken));
    let continued = routing.handle_request(NOW, &facts, &NONE, RequestEvent::Continue { claim, attempts });
    assert!(matches!(continued, Action::Send(_)));
    for _ in 0..150 {
        let _ = routing.handle_request(NOW, &facts, &NONE, RequestEvent::Arrived(claim));
    }
    assert_eq!(granted(&mut routing), 15 - RETRY_FLOOR);
}

#[test]
fn retry_after_an_error_waits_for_the_check_that_poll_asks_for() {
    let mut routing = core(1, &workers(2));
    let first = RequestFacts {
        excluded: &[WorkerId(1)],
        ..request(10)
    };
    let (_, ticket) = routing.send(NOW, &first, &NONE);
    assert!(routing.poll_timeout() > NOW);
    routing.end(NOW, ticket, AttemptResult::Failed(Failure::Errored));
    let attempts = &mut after(Failure::Errored);
    let Action::Later(later) = retry(&mut routing, NOW, &request(10), attempts) else {
        panic!("the retry didn't wait")
    };
    assert!(routing.poll_timeout() <= NOW);
    let check = (WorkerId(0), Examination::Check);
    assert!(matches!(routing.poll(NOW), Some(Task::Examine(due)) if due.contains(&check)));
    routing.handle_worker(NOW, WorkerId(0), WorkerEvent::Checked(Liveness::Alive));
    let action = retry(&mut routing, later, &request(10), attempts);
    assert!(matches!(action, Action::Send(sent) if sent.retry == Some(Retry::FromBudget)));
}
