//! Splits in pools with several revisions or transfer domains of engines.

use std::num::NonZeroU32;

use cairn_index::{Role, WorkerId};
use cairn_routing::{Micros, Plan, RequestFacts, Reuse, WorkerFacts};

use crate::fixtures::{Drive, core, keep, request, workers};

const NONE: fn(WorkerId) -> Reuse = |_| Reuse::default();

/// Random fleets. Revision 0 and domain 0 are unknown. Unequal block sizes make pairs a last resort.
#[test]
fn request_is_split_within_a_revision_or_served_whole_or_refused() {
    let (mut random, mut outcomes) = (1u64, [0; 3]);
    let mut next = |below: u32| {
        random ^= random << 13;
        random ^= random >> 7;
        random ^= random << 17;
        u32::try_from(random % u64::from(below)).unwrap()
    };
    for seed in 0..300 {
        let (prefills, serves_whole, sizes_differ) = (1 + next(14), next(3) == 0, next(2) == 0);
        let mut fleet = workers(prefills + 1 + next(3));
        let (revision_count, domain_count) = [(12, 1), (1, 12), (4, 4)][seed as usize % 3];
        let scope = |_| (next(revision_count), next(domain_count));
        let revisions: Vec<(u32, u32)> = fleet.iter().map(scope).collect();
        for (facts, (revision, domain)) in fleet.iter_mut().zip(&revisions) {
            let is_prefill = facts.worker.0 < prefills;
            facts.role = if is_prefill { Role::Prefill } else { Role::Decode };
            facts.decode_serves_whole = serves_whole;
            facts.engine_block_tokens = if is_prefill && sizes_differ { 32 } else { 16 };
            facts.variant = WorkerFacts::variant_of(u64::MAX, NonZeroU32::new(*revision));
            facts.transfer_domain = *domain;
        }
        let equal = |one: u32, other: u32| one == other || one == 0 || other == 0;
        let fits = |one: (u32, u32), other: (u32, u32)| equal(one.0, other.0) && equal(one.1, other.1);
        let (prefilling, decoding) = revisions.split_at(prefills as usize);
        let has_pair = prefilling.iter().any(|p| decoding.iter().any(|d| fits(*p, *d)));
        let mut routing = core(seed, &fleet);
        let facts = RequestFacts {
            may_split: true,
            ..request(16_000)
        };
        for _ in 0..4 {
            let decision = match routing.choose(Micros(0), &facts, &NONE) {
                Ok(decision) => decision,
                Err(error) => {
                    assert!(!has_pair && !serves_whole, "seed {seed}: {error}");
                    assert!(error.to_string().contains("of one revision"), "{error}");
                    outcomes[0] += 1;
                    continue;
                }
            };
            match decision.plan {
                Plan::Whole { .. } => outcomes[1] += 1,
                Plan::Split { prefill, decode } => {
                    let of = |worker: WorkerId| revisions[worker.0 as usize];
                    assert!(fits(of(prefill), of(decode)), "seed {seed}");
                    outcomes[2] += 1;
                }
            }
            assert_eq!(routing.status(Micros(0)).record(&decision, &facts).verify(), Ok(()));
            keep(routing.send(Micros(0), &facts, &NONE).1);
        }
    }
    assert!(outcomes.iter().all(|count| *count > 50), "{outcomes:?}");
}
