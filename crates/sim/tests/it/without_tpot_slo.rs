//! A higher class without a TPOT SLO shares an engine's time with the prefills of a job, and neither side stops. Only a job pauses.

use cairn_fleet::engine_model::{ModelConfig, Timing};
use cairn_index::Role;
use cairn_routing::{Claim, Micros};

use crate::scenario::{Arrivals, Client, Engines, Run, Scenario, judge};
use crate::world::{Settings, seconds};

const DURATION_S: u64 = 120;

/// Chat and a job on a fleet. In [`Case::default`], a response takes 4 s alone, and a prompt of the job 0.5 s.
#[derive(Clone)]
struct Case {
    engines: Vec<Engines>,
    routers: usize,
    chat: Client,
    /// Further traffic, which also runs without the job.
    others: Vec<Client>,
    job: Client,
}

fn engines(count: usize, role: Role) -> Engines {
    let model = ModelConfig {
        block_size: 64,
        gpu_blocks: 200_000 / 64,
        max_model_len: 60_000,
        max_num_seqs: 32,
        timing: Timing {
            step_base_s: 0.02,
            prefill_token_s: 2e-4,
            prefill_pair_s: 2e-10,
            decode_sequence_s: 6e-6,
            decode_context_s: 5e-9,
            ..Timing::default()
        },
        ..ModelConfig::default()
    };
    Engines {
        role,
        names_slots: true,
        ..Engines::new(count, model)
    }
}

impl Default for Case {
    fn default() -> Self {
        let chat = Claim {
            ttft_slo: Some(seconds(5)),
            ..Claim::default()
        };
        let job = Claim {
            class: -10,
            ..Claim::default()
        };
        Self {
            engines: vec![engines(1, Role::Both)],
            routers: 1,
            chat: Client::new(chat, Arrivals::Burst(7, seconds(15)), 50, 200),
            others: Vec::new(),
            job: Client::new(job, Arrivals::users(16), 2_400, 16),
        }
    }
}

impl Case {
    fn run(&self, clients: &[Client]) -> Run {
        let scenario = Scenario {
            settings: Settings {
                routers: self.routers,
                ..Settings::default()
            },
            engines: self.engines.clone(),
            ..Scenario::default()
        };
        Run::new(scenario.world(), 0, clients, seconds(DURATION_S))
    }

    /// The chat's median latency and the job's throughput, as multiples of what each gets alone.
    fn ratios(&self) -> [f64; 2] {
        let without_job = self.run(&[&[self.chat], &self.others[..]].concat());
        let only_job = self.run(&[self.job]);
        let both = self.run(&[&[self.chat, self.job], &self.others[..]].concat());
        [
            both.of(0).whole_s(0.5) / without_job.of(0).whole_s(0.5),
            both.of(1).served() as f64 / only_job.of(0).served() as f64,
        ]
    }
}

/// Whether the chat takes at most three times as long as alone, and the job keeps a quarter, after this change of the default case.
fn shares(name: &str, change: impl FnOnce(&mut Case)) -> (bool, String) {
    let mut case = Case::default();
    change(&mut case);
    let [latency, throughput] = case.ratios();
    (
        latency <= 3.0 && throughput >= 0.25,
        format!("{name}: {latency:.2} times the chat's latency, {throughput:.2} of the job's throughput"),
    )
}

#[test]
fn chat_keeps_its_pace_whatever_the_slos_and_classes() {
    judge([
        shares("only a TTFT SLO", |_| {}),
        shares("no SLO", |case| case.chat.claim.ttft_slo = None),
        shares("others of its class have a loose TPOT SLO", |case| {
            let mut other = case.chat.after(seconds(7));
            other.claim.tpot_slo = Some(seconds(1));
            case.others.push(other);
        }),
        shares("chat of a negative class", |case| {
            case.chat.claim.class = -1;
            case.chat.claim.ttft_slo = None;
        }),
    ]);
}

#[test]
fn chat_keeps_its_pace_whatever_the_load() {
    judge([
        shares("chat without streams", |case| case.chat.streamed = false),
        shares("no streams", |case| {
            case.chat.streamed = false;
            case.job.streamed = false;
        }),
        shares("long prompts", |case| case.job.prompt = [10_000; 2]),
        shares("short prompts", |case| {
            case.job.prompt = [300; 2];
            case.job.output = [2; 2];
        }),
        shares("chat without pauses", |case| case.chat.arrivals = Arrivals::Random(2.0)),
        shares("chat whose prompts take a third of the time", |case| {
            case.chat.arrivals = Arrivals::Random(1.0);
            case.chat.prompt = [1_600; 2];
            case.chat.claim.ttft_slo = None;
        }),
        shares("job that fills the slots", |case| {
            case.chat.claim.ttft_slo = None;
            case.job.arrivals = Arrivals::users(64);
            case.job.output = [500, 1_500];
        }),
        shares("job that begins during a response", |case| {
            case.chat.arrivals = Arrivals::ONCE;
            case.chat.output = [1_500; 2];
            case.job.start = Micros::from_ms(500);
        }),
    ]);
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn chat_keeps_its_pace_whatever_the_fleet() {
    judge([
        shares("job in another router", |case| {
            case.routers = 2;
            case.chat.router = Some(0);
            case.job.router = Some(1);
        }),
        shares("four routers", |case| case.routers = 4),
        shares("three routers without streams", |case| {
            case.routers = 3;
            case.chat.streamed = false;
            case.job.streamed = false;
        }),
        shares("three engines without SLOs", |case| {
            case.engines[0].count = 3;
            case.chat.claim.ttft_slo = None;
        }),
        shares("P/D", |case| {
            case.engines = vec![engines(1, Role::Prefill), engines(1, Role::Decode)]
        }),
        shares("DP group", |case| case.engines[0].model.timing.ranks = 4),
        shares("DP group and two routers", |case| {
            case.engines[0].model.timing.ranks = 4;
            case.routers = 2;
        }),
        shares("pipeline", |case| case.engines[0].model.timing.stages = 4),
    ]);
}

/// The chat runs on one of four engines at a time.
#[test]
fn job_pauses_only_where_the_chat_runs() {
    let mut case = Case::default();
    case.engines[0].count = 4;
    case.chat.claim.ttft_slo = None;
    let [_, throughput] = case.ratios();
    assert!(throughput >= 0.85, "{throughput}");
}

/// The lower class needs over half of the engine's time, and the higher one always has a response there.
#[test]
fn class_that_is_no_job_never_pauses() {
    let slos = [(None, None), (Some(seconds(5)), None), (None, Some(seconds(2)))];
    let variants = [(0, slos[0]), (0, slos[1]), (-10, slos[1]), (-10, slos[2])];
    judge(variants.map(|(class, (ttft_slo, tpot_slo))| {
        let mut case = steady(1, 1.4);
        case.chat.claim.class = 10;
        case.job.claim = Claim {
            class,
            ttft_slo,
            tpot_slo,
            ..Claim::default()
        };
        let ttft_s = case.run(&[case.chat, case.job]).of(1).first_token_s(0.9);
        let figures = format!("class {class}, {ttft_slo:?}, {tpot_slo:?}: a TTFT p90 of {ttft_s:.1} s");
        (ttft_s <= 5.0, figures)
    }));
}

/// A job whose prompts arrive at this rate, next to a chat that always has responses. Without an SLO, the chat keeps no engine.
fn steady(ranks: u32, per_s: f64) -> Case {
    let mut case = Case::default();
    case.engines[0].model.timing.ranks = ranks;
    case.chat.arrivals = Arrivals::Random(1.0);
    case.chat.claim.ttft_slo = None;
    case.job.arrivals = Arrivals::Random(per_s);
    case
}

#[test]
fn several_jobs_share_one_half() {
    let case = steady(1, 0.7);
    let jobs = [-1, -2, -3].map(|class| Client {
        claim: Claim {
            class,
            ..Claim::default()
        },
        ..case.job
    });
    let alone_s = case.run(&[case.chat]).of(0).token_s(0.5);
    let shared_s = case.run(&[&[case.chat], &jobs[..]].concat()).of(0).token_s(0.5);
    assert!(shared_s <= 2.5 * alone_s, "{shared_s} {alone_s}");
}

/// After 30 s, the job has overdue requests. One after another, they would stall the whole group and use only one rank.
#[test]
fn overdue_requests_leave_their_job_all_ranks() {
    judge([(1, 20.0), (1, 40.0), (3, 40.0)].map(|(routers, per_s)| {
        let case = Case {
            routers,
            ..steady(8, per_s)
        };
        let [_, throughput] = case.ratios();
        (
            throughput >= 0.4,
            format!("{per_s} requests a second through {routers} routers: {throughput:.2} of their throughput"),
        )
    }));
}

/// During the peak, the job's short prompts run next to the long ones, and no time is free to pay a debt.
#[test]
fn peak_of_a_higher_class_leaves_no_long_pause() {
    let case = steady(8, 0.0);
    let job = Client::new(case.job.claim, Arrivals::Waves(12.0, seconds(90)), 1_000, 2);
    let peak = Client::new(case.chat.claim, Arrivals::Waves(0.6, seconds(90)), 20_000, 2);
    let later = Client::new(case.job.claim, Arrivals::Random(1.0), 200, 2).after(seconds(105));
    let ttft_s = case.run(&[case.chat, peak, job, later]).of(3).first_token_s(0.9);
    assert!(ttft_s <= 1.0, "{ttft_s}");
}

/// A pause makes a lent group seem idle. Chats that went there would keep the job paused, and wait for its long steps.
#[test]
fn chat_stays_off_lent_groups() {
    let mut case = Case::default();
    case.engines[0].count = 3;
    case.engines[0].model.gpu_blocks = 700_000 / 64;
    case.engines[0].model.timing = Timing {
        step_base_s: 0.03,
        prefill_token_s: 7.5e-5,
        prefill_pair_s: 5.6e-9,
        expert_token_s: 1.25e-5,
        ranks: 8,
        ..case.engines[0].model.timing
    };
    case.routers = 2;
    case.chat.claim.ttft_slo = Some(seconds(2));
    case.chat.arrivals = Arrivals::Random(4.0);
    case.chat.prompt = [200, 1_800];
    case.job.arrivals = Arrivals::users(64);
    case.job.prompt = [20_000, 50_000];
    case.job.output = [200; 2];
    case.job.start = seconds(10);
    let [_, throughput] = case.ratios();
    assert!(throughput >= 0.72, "{throughput}");
}
