//! Engines, agents and other routers may report any number. Decisions must still be made.

use crate::fixtures::{Drive, POOL, core, keys, request, workers};
use cairn_blocks::BlockKey;
use cairn_index::WorkerId;
use cairn_routing::{
    Claim, FrameOutcome, LoadReport, Micros, Phase, PolicyConfig, PoolQueue, PromptTokens, RemoteReservation,
    RequestEvent, RequestFacts, Reuse, RouterFrame, RouterName, Setting, Turn, Work, WorkerEvent,
};

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn largest_numbers_of_all_reports_allow_decisions() {
    for (policy, lockstep) in PolicyConfig::NAMES
        .into_iter()
        .flat_map(|policy| [(policy, false), (policy, true)])
    {
        let mut fleet = workers(3);
        for facts in &mut fleet {
            (facts.capacity_tokens, facts.max_num_seqs) = (u64::MAX, 1);
            (facts.engine, facts.lockstep) = (0, lockstep);
        }
        let mut routing = core(1, &fleet);
        let policy_config = PolicyConfig::by_name(policy).unwrap();
        routing
            .configure(Setting::PoolPolicy(POOL, Some(policy_config)))
            .unwrap();
        let report = LoadReport {
            running: u32::MAX,
            waiting: u32::MAX,
            kv_usage: 1.0,
            age: Micros(0),
            generated_tokens: Some(u64::MAX),
        };
        let reservation = |worker: u32| RemoteReservation {
            worker: WorkerId(worker % 3),
            requests: u32::MAX,
            prefill_tokens: PromptTokens(u64::MAX),
            done_tokens: PromptTokens(u64::MAX),
            decode_tokens: u64::MAX,
            prefill_work: Work(u64::MAX),
            waiting: u32::MAX / (1 + worker),
            extra_sequences: u32::MAX,
            sent_work: Work(u64::MAX),
            context_tokens: u64::MAX,
            coming_tokens: u64::MAX,
            slack: Vec::from_iter((-20..20).map(|class| cairn_routing::Slack {
                class: class / 2,
                harm: cairn_routing::Harm(std::array::from_fn(|at| u32::MAX >> (at % 2 * 20))),
                late: u32::MAX,
                is_borrowed: class % 3 == 0,
                token: Some(Micros(u64::MAX >> (worker % 2 * 63))),
            })),
        };
        let turn = |number: u64, phase| Turn {
            mark: BlockKey(number),
            previous: number.checked_sub(1).map(BlockKey),
            worker: WorkerId(0),
            copied_to: Some(WorkerId(number as u32)),
            tokens: u32::MAX,
            own_tokens: u32::MAX / (number as u32 + 1),
            prefill_us: u64::MAX,
            lost_us: u64::MAX,
            lost_tokens: Some(u32::MAX),
            waited: Micros(u64::MAX),
            is_admitted: false,
            is_background: false,
            is_uncomputed: number == 2,
            phase,
        };
        for router in 0..5 {
            let frame = RouterFrame {
                hand_overs: vec![cairn_routing::HandOver {
                    worker: cairn_index::WorkerId(1),
                    time_left: Micros(u64::MAX),
                }],
                queues: vec![PoolQueue {
                    pool: POOL.to_owned(),
                    beginning: u32::MAX,
                    continuing: u32::MAX,
                    longest_wait: Micros(u64::MAX),
                    awaited: [(cairn_index::WorkerId(1), (i32::MAX, Micros(u64::MAX)))].into(),
                }],
                turns: [Phase::Started, Phase::Ended, Phase::Returned]
                    .map(|phase| turn(router, phase))
                    .into(),
                classes: Vec::from_iter((-40..40).map(|class| cairn_routing::ClassLoad {
                    pool: POOL.to_owned(),
                    class: class / 2,
                    has_slo: class % 2 == 0,
                    ttft_slo: Some(Micros(u64::MAX * (router % 2))),
                    waiting: u32::MAX,
                    running: u32::MAX,
                    tokens: u64::MAX,
                    ended_per_hour: u64::MAX,
                    freed_tokens_per_s: u64::MAX,
                    work_per_s: u64::MAX,
                    peaks: Vec::from_iter((0..64).map(|bits| (WorkerId(bits % 3), u64::MAX >> bits))),
                    prompt_tokens: u32::MAX,
                    need: Some(cairn_routing::Need {
                        workers: [u32::MAX; 2],
                        shared_prompt_tokens: u32::MAX,
                    }),
                })),
                deaths: Vec::new(),
                media_sizes: Vec::new(),
                router: RouterName(format!("router-{router}")),
                boot: 1,
                n: 1,
                workers: (0..8_000).map(reservation).collect(),
                prefixes: Vec::new(),
            };
            assert_eq!(routing.handle_frame(Micros(1), &frame), FrameOutcome::Applied);
        }
        (0..3).for_each(|worker| routing.handle_worker(Micros(2), WorkerId(worker), WorkerEvent::Load(report)));
        let prompt = keys(1, 120);
        let facts = RequestFacts {
            keys: &prompt,
            affinity: b"session-1",
            ..request(u32::MAX)
        };
        let reuse = |_: WorkerId| Reuse {
            gpu: u32::MAX,
            cpu: u32::MAX,
            peer: u32::MAX,
            shared: u32::MAX,
        };
        let choice = routing.choose(Micros(3), &facts, &reuse).unwrap();
        assert_eq!(
            routing.status(Micros(3)).record(&choice, &facts).verify(),
            Ok(()),
            "{policy}"
        );
        let _ = routing.handle_request(Micros(300_000), &facts, &reuse, RequestEvent::Arrived(Claim::default()));
        assert!(routing.demand(Micros(300_000), POOL).saturation().is_finite());
    }
}
