//! The credit for a store that reports nothing.

use cairn_blocks::BlockKey;
use cairn_index::WorkerId;
use cairn_routing::{Action, AttemptResult, Claim, Micros, Refusal, RequestEvent, RequestFacts, Routing};

use crate::fixtures::{Drive, cold, keys, ms, named, request, workers};

/// The blocks of a conversation's first turn, and of its second.
const FIRST: u64 = 1_024;
const SECOND: u64 = 1_040;
const FIRST_TOKENS: u32 = FIRST as u32 * 16;
const OTHER_REVISION: u32 = 2;
const OTHER_STORE: u32 = 3;
const WITHOUT_STORE: u32 = 4;

/// A router whose index lists no block. Workers 0 and 1 share a store.
struct Site {
    routing: Routing,
    now: Micros,
    conversations: u64,
}

fn turn<'a>(keys: &'a [BlockKey], excluded: &'a [WorkerId]) -> RequestFacts<'a> {
    RequestFacts {
        keys,
        excluded,
        ..request(keys.len() as u32 * 16)
    }
}

fn all_but(worker: u32) -> Vec<WorkerId> {
    (0..5).filter(|other| *other != worker).map(WorkerId).collect()
}

impl Site {
    fn new(name: &str) -> Self {
        let mut fleet = workers(5);
        for (facts, store) in fleet.iter_mut().zip([1, 1, 1, 2]) {
            facts.unindexed_store = Some(store);
        }
        fleet[OTHER_REVISION as usize].variant = 9;
        Self {
            routing: named(name, 1, &fleet),
            now: ms(1_000),
            conversations: 0,
        }
    }

    fn serve(&mut self, keys: &[BlockKey], worker: u32, ending: AttemptResult) {
        let (_, ticket) = self.routing.send(self.now, &turn(keys, &all_but(worker)), &cold);
        self.now = self.now.plus(ms(200));
        self.routing.end(self.now, ticket, ending);
    }

    /// Serves a first turn on worker 0. Returns the keys of the second.
    fn begin(&mut self) -> Vec<BlockKey> {
        self.conversations += 1;
        self.serve(&keys(self.conversations, FIRST), 0, hit(0));
        keys(self.conversations, SECOND)
    }

    /// A new conversation moves to worker 1, which reports this hit.
    fn move_one(&mut self, cached_tokens: u32) {
        let second = self.begin();
        self.serve(&second, 1, hit(cached_tokens));
    }

    fn credit(&mut self, keys: &[BlockKey], worker: u32) -> u32 {
        let decision = self.routing.choose(self.now, &turn(keys, &all_but(worker)), &cold);
        let decision = decision.unwrap();
        assert_eq!(decision.predicted.shared, decision.inferred_tokens);
        decision.inferred_tokens
    }

    fn has_credit(&mut self) -> bool {
        let second = self.begin();
        self.credit(&second, 1) > 0
    }
}

fn hit(tokens: u32) -> AttemptResult {
    AttemptResult::Done {
        cached_tokens: Some(tokens),
    }
}

fn confirmed(name: &str) -> Site {
    let mut site = Site::new(name);
    site.move_one(FIRST_TOKENS);
    site
}

#[test]
fn credit_begins_with_a_hit_on_another_worker() {
    let mut site = Site::new("a");
    let second = site.begin();
    site.serve(&second, 0, hit(FIRST_TOKENS));
    assert!(!site.has_credit(), "each engine may have a store of its own");
    let second = site.begin();
    site.serve(&second, 1, hit(0));
    site.serve(&keys(site.conversations, SECOND + 16), 0, hit(FIRST_TOKENS));
    assert!(!site.has_credit(), "the first worker has hit its own copy");
    site.move_one(FIRST_TOKENS);
    assert!(site.has_credit());
}

#[test]
fn credit_is_for_one_conversation_store_and_revision() {
    let mut site = confirmed("a");
    let second = site.begin();
    assert!((FIRST_TOKENS * 19 / 20..=FIRST_TOKENS).contains(&site.credit(&second, 1)));
    for worker in [OTHER_REVISION, OTHER_STORE, WITHOUT_STORE] {
        assert_eq!(site.credit(&second, worker), 0, "{worker}");
    }
    // A tenant's salt changes all keys.
    assert_eq!(site.credit(&keys(1_000, SECOND), 1), 0);
}

#[test]
fn credit_ends_while_the_store_is_down_and_returns() {
    let mut site = confirmed("a");
    (0..4).for_each(|_| site.move_one(0));
    assert!(!site.has_credit());
    // More conversations run at once than during the outage.
    for _ in 0..10 {
        let seconds = [(); 4].map(|()| site.begin());
        for second in seconds {
            site.serve(&second, 1, hit(FIRST_TOKENS));
        }
    }
    assert!(site.has_credit());
}

#[test]
fn store_has_more_conversations_than_a_worker() {
    let mut site = confirmed("a");
    let second = site.begin();
    for other in 0..5_000 {
        site.serve(&keys(1_000 + other, 40), 0, hit(0));
    }
    assert!(site.credit(&second, 1) > 0);
}

#[test]
fn turns_of_other_routers_count_as_written() {
    let (mut first, mut other) = (Site::new("a"), confirmed("b"));
    (first.conversations, first.now) = (100, other.now);
    let second = first.begin();
    other.now = first.now;
    assert_eq!(other.credit(&second, 1), 0);
    other.routing.handle_frame(first.now, &first.routing.frame(first.now));
    assert!(other.credit(&second, 1) > 0);
}

#[test]
fn credit_admits_no_request() {
    let mut site = confirmed("a");
    let (second, others) = (site.begin(), all_but(1));
    let second = turn(&second, &others);
    let credited = site.routing.choose(site.now, &second, &cold).unwrap().terms.ttft();
    let unknown = keys(1_000, SECOND);
    let computed = site.routing.choose(site.now, &turn(&unknown, &others), &cold);
    let computed = computed.unwrap().terms.ttft();
    assert!(credited < computed, "{credited:?} {computed:?}");

    let claim = Claim {
        deadline: Some(Micros(credited.0.midpoint(computed.0))),
        ..Claim::default()
    };
    let action = (site.routing).handle_request(site.now, &second, &cold, RequestEvent::Arrived(claim));
    assert!(matches!(action, Action::Refuse(Refusal::Deadline(_))), "{action:?}");
}
