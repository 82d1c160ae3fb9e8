//! A trainer aborts requests on its engines, and the router sees only the aborted responses.

use std::collections::{BTreeMap, VecDeque};

use cairn_index::WorkerId;
use cairn_routing::{
    Action, AttemptResult, Claim, Micros, QueueId, RequestEvent, RequestFacts, ResponseEvent, Reuse, Routing, Setting,
    Task, Ticket, WorkerEvent, WorkerFacts,
};

use crate::fixtures::{Drive, core, request, served, whole};

const NONE: fn(WorkerId) -> Reuse = |_| Reuse::default();
/// Workers 0 and 1 are in the first pool, 2 and 3 in the second.
const POOLS: [&str; 2] = ["a", "b"];

/// A trainer's router. Rollouts run until the test ends them.
struct Job {
    routing: Routing,
    now: Micros,
    slots: usize,
    /// The rollouts of each engine, the oldest first.
    running: [VecDeque<Ticket>; 4],
    waiting: BTreeMap<QueueId, &'static str>,
    /// The pools of the requests that the router has ended as aborted.
    ended: Vec<&'static str>,
}

impl Job {
    /// Each pool has full engines, and `waiting` further rollouts.
    fn new(slots: u32, waiting: u32) -> Self {
        let facts = |id: u32| WorkerFacts {
            max_num_seqs: slots,
            ..WorkerFacts::new(WorkerId(id), POOLS[id as usize / 2])
        };
        let mut routing = core(1, &[0, 1, 2, 3].map(facts));
        routing.configure(Setting::Training(true)).unwrap();
        let mut job = Self {
            routing,
            now: Micros(1),
            slots: slots as usize,
            running: Default::default(),
            waiting: BTreeMap::new(),
            ended: Vec::new(),
        };
        for pool in POOLS.repeat((2 * slots + waiting) as usize) {
            job.decide(pool, RequestEvent::Arrived(Claim::default()));
        }
        job.pass(2_000);
        assert!(job.waits(0) > 0 && job.running.iter().all(|own| own.len() >= slots as usize));
        job
    }

    fn decide(&mut self, pool: &'static str, event: RequestEvent<'_>) {
        let facts = RequestFacts { pool, ..request(16) };
        match self.routing.handle_request(self.now, &facts, &NONE, event) {
            Action::Send(sent) => {
                let engine = whole(&sent.decision).0 as usize;
                self.running[engine].push_back(sent.ticket);
                self.fill_slots(engine);
            }
            Action::Wait(id, _) => assert_eq!(self.waiting.insert(id, pool), None),
            other => panic!("{other:?}"),
        }
    }

    /// The rollouts that have a slot are past their prefill.
    fn fill_slots(&mut self, engine: usize) {
        for ticket in self.running[engine].iter_mut().take(self.slots) {
            self.routing
                .handle_response(self.now, ticket, ResponseEvent::FirstTokenDue);
        }
    }

    /// Does the router's tasks for `ms` milliseconds, each at its time. All engines make progress.
    fn pass(&mut self, ms: u64) {
        let end = self.now.plus(Micros::from_ms(ms));
        while self.routing.poll_timeout() <= end {
            self.now = self.now.max(self.routing.poll_timeout());
            for worker in (0..4).map(WorkerId) {
                self.routing.handle_worker(self.now, worker, WorkerEvent::Progress);
            }
            match self.routing.poll(self.now) {
                Some(Task::Turn(turn)) => {
                    let pool = self.waiting.remove(&turn.id).unwrap();
                    self.decide(pool, RequestEvent::Turn(&turn));
                }
                Some(Task::Abort { queued, .. }) => {
                    self.ended
                        .extend(queued.iter().map(|id| self.waiting.remove(id).unwrap()));
                }
                Some(Task::Inquire(_) | Task::Examine(_)) => {}
                None => assert!(self.routing.poll_timeout() > self.now),
            }
        }
        self.now = end;
        assert_eq!(self.routing.status(end).waiting(), self.waiting.len());
    }

    /// An engine aborts the rollout at a position.
    fn abort(&mut self, engine: usize, at: usize) {
        let mut ticket = self.running[engine].remove(at).unwrap();
        // A router may see one abort twice.
        for _ in 0..2 {
            self.routing
                .handle_response(self.now, &mut ticket, ResponseEvent::Aborted);
        }
        self.routing.end(self.now, ticket, AttemptResult::Interrupted);
        self.fill_slots(engine);
    }

    /// An engine aborts its oldest rollouts, and their responses come `gap_ms` apart.
    fn abort_all_but(&mut self, engine: usize, kept: usize, gap_ms: u64) {
        for _ in kept..self.running[engine].len() {
            self.abort(engine, 0);
            self.pass(gap_ms);
        }
    }

    fn complete(&mut self, engine: usize) {
        let ticket = self.running[engine].pop_front().unwrap();
        self.routing.handle_end(self.now, ticket, served(100));
        self.fill_slots(engine);
    }

    fn waits(&self, pool: usize) -> usize {
        self.waiting.values().filter(|name| **name == POOLS[pool]).count()
    }
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn single_aborts_at_any_pace_end_no_waiting_request() {
    let paces = [1, 10, 30, 60, 100, 200, 300, 450, 700, 1_100, 2_500];
    for (slots, pace_ms) in [2, 4, 16].into_iter().flat_map(|slots| paces.map(|pace| (slots, pace))) {
        for takes_oldest in [true, false] {
            let (mut job, mut aborted) = (Job::new(slots, 100), 0);
            for turn in 0..40_000 {
                // Each engine keeps a rollout.
                if let count @ 2.. = job.running[turn % 2].len() {
                    job.abort(turn % 2, if takes_oldest { 0 } else { count - 1 });
                    aborted += 1;
                }
                job.pass(pace_ms);
                if aborted == 80 {
                    break;
                }
            }
            assert_eq!((aborted, job.ended.len()), (80, 0), "{slots} slots, {pace_ms} ms");
        }
    }
}

#[test]
fn steady_single_aborts_leave_the_engines_full() {
    let mut job = Job::new(4, 100);
    for turn in 0..40 {
        job.abort(turn % 2, 0);
        job.pass(150);
        assert!(turn < 4 || job.running[turn % 2].len() >= 4, "abort {turn}");
    }
}

#[test]
fn abort_on_all_engines_ends_the_waiting_requests() {
    // The last case takes longer than the queue waits after a single abort.
    for (slots, gap_ms, between_ms) in [(1, 0, 0), (4, 1, 0), (4, 100, 0), (4, 1, 1_800), (64, 20, 0)] {
        for singles in [0, 5] {
            let mut job = Job::new(slots, 30);
            for turn in 0..if slots > 1 && gap_ms < 100 { singles } else { 0 } {
                job.abort(turn % 2, 0);
                job.pass(700);
            }
            let waiting = job.waits(0);
            job.abort_all_but(0, 0, gap_ms);
            job.pass(between_ms);
            job.abort_all_but(1, 0, gap_ms);
            assert_eq!(
                job.ended,
                vec!["a"; waiting],
                "{slots} slots, {gap_ms} ms, {singles} singles"
            );
            // The next step begins at once.
            job.pass(1);
            job.decide("a", RequestEvent::Arrived(Claim::default()));
            assert_eq!(job.running[0].len() + job.running[1].len(), 1);
        }
    }
}

#[test]
fn abort_may_miss_only_a_request_that_is_on_its_way() {
    for (sent_before_ms, is_on_its_way) in [(30, true), (1_000, false)] {
        let mut job = Job::new(8, 30);
        job.complete(0);
        job.pass(sent_before_ms);
        job.abort_all_but(0, 1, 1);
        job.abort_all_but(1, 0, 1);
        job.pass(3_000);
        assert_eq!(!job.ended.is_empty(), is_on_its_way);
    }
}

#[test]
fn abort_of_one_engine_spares_the_queue_also_if_the_other_runs_empty() {
    let mut job = Job::new(4, 30);
    job.abort_all_but(0, 0, 1);
    (0..job.running[1].len()).for_each(|_| job.complete(1));
    job.pass(3_100);
    assert!(job.ended.is_empty() && job.running.iter().all(|own| own.len() >= 4));
}

#[test]
fn aborts_in_one_pool_change_nothing_in_another() {
    let mut job = Job::new(4, 30);
    let (before, waiting) = (job.now, [0, 1].map(|pool| job.waits(pool)));
    job.abort_all_but(0, 0, 1);
    job.complete(2);
    job.pass(40);
    assert_eq!([job.waits(0), job.waits(1)], [waiting[0], waiting[1] - 1]);
    let may_abort = POOLS.map(|pool| job.routing.status(job.now).may_abort(pool, before));
    assert_eq!(may_abort, [true, false]);
    job.abort_all_but(1, 0, 1);
    assert_eq!([job.waits(0), job.waits(1)], [0, waiting[1] - 1]);
}
