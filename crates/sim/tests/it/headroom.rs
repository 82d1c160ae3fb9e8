//! A batch job fills the spare capacity, and chat of a higher class still meets its TTFT SLO.
//!
//! Variables select the [seeds](crate::scenario::seeds).

pub mod load;

use cairn_routing::{Claim, Micros, QueueLimits, Targets};

use crate::scenario::{Arrivals, Client, Gate, Holds, Limit, Tally, judge, seeds};
use crate::world::{policy, seconds};
use load::{Figures, JOB, Layout, Load};

const STEADY: Arrivals = Arrivals::Random(4.0);
const BURSTS: Arrivals = Arrivals::Waves(4.0, seconds(10));

/// Whether 90 % of the chat is in time, at 97 % of the tokens of a job that limits itself.
fn meets_target(name: &str, load: &Load) -> (bool, String) {
    let figures = load.run();
    let share = figures.tokens_per_s / load.control().tokens_per_s;
    let text = format!(
        "{name}: {:.3} in time, {share:.3} of the control's tokens",
        figures.in_time
    );
    (figures.in_time >= 0.9 && share >= 0.97, text)
}

#[expect(clippy::print_stdout, reason = "the figures are for whoever repeats a seed")]
fn four_loads(change: impl Fn(Load) -> Load) {
    let loads = [
        ("short responses", Load::new(256, STEADY)),
        ("long responses", Load::new(2_000, STEADY)),
        ("bursts", Load::new(2_000, BURSTS)),
        ("memory", Load::new(2_000, BURSTS).short_of_memory()),
    ];
    let mut gate = Gate::of_search("HEADROOM");
    for seed in seeds("HEADROOM", 0..1) {
        for (name, load) in loads {
            let (is_met, figures) = meets_target(name, &change(Load { seed, ..load }));
            println!("seed {seed}, {figures}");
            // The headroom has a margin of two standard deviations, so some bursts exceed it: in 13 of 400 runs of a DP group.
            let holds = if name == "bursts" {
                Holds::Usually
            } else {
                Holds::ExceptForOutliers
            };
            gate.record(seed, name, holds, is_met);
        }
    }
    gate.assert_passes();
}

#[test]
fn job_leaves_chat_its_slots_and_memory() {
    four_loads(|load| load);
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn job_through_another_router_leaves_headroom() {
    four_loads(|load| Load { routers: 2, ..load });
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn decode_engines_keep_headroom() {
    let layout = Layout::Disaggregated;
    four_loads(|load| Load { layout, ..load });
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn ranks_of_a_dp_group_keep_headroom() {
    let layout = Layout::Group;
    four_loads(|load| Load { layout, ..load });
}

/// In these seeds, an early burst exceeds the headroom, and the job then shares the group no more.
/// That can last for over 15 minutes. The job may lose half of its tokens, and its waves may make 5 % of the chat late.
#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn late_burst_in_a_dp_group_costs_a_job_half_of_its_tokens() {
    judge([335_775, 335_792].map(|seed| {
        let load = Load {
            seed,
            layout: Layout::Group,
            duration: seconds(900),
            ..Load::new(2_000, BURSTS)
        };
        let figures = load.run();
        let share = figures.tokens_per_s / load.control().tokens_per_s;
        (
            figures.in_time >= 0.95 && share >= 0.5,
            format!("{figures:?}, {share:.3}"),
        )
    }));
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn learned_slots_keep_headroom() {
    four_loads(|load| Load {
        names_slots: false,
        ..load
    });
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn random_jobs_leave_headroom() {
    let mut gate = Gate::of_search("HEADROOM");
    for seed in seeds("HEADROOM", 0..4) {
        let load = Load::draw(seed);
        let (is_met, figures) = meets_target(&format!("seed {seed}"), &load);
        println!("{figures}");
        if !is_met {
            println!("{load:?}");
        }
        // Only most loads meet it: 20 of 200 didn't. The worst had 70 % of the chat in time, or 30 % of the tokens.
        gate.record(seed, "the target is met", Holds::Mostly, is_met);
    }
    gate.assert_passes();
}

/// Each burst needs a third of the slots, or of the memory: far more than the floor.
/// So 85 % of the chat in time is enough, instead of 90 %.
#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn headroom_grows_to_the_bursts_of_another_router() {
    let large = Load {
        routers: 2,
        duration: seconds(200),
        ..Load::new(2_000, Arrivals::Waves(12.0, seconds(10)))
    };
    let mut long_prompts = large.short_of_memory();
    long_prompts.chat.arrivals = Arrivals::Waves(4.0, seconds(10));
    long_prompts.chat.prompt = [3_000; 2];
    long_prompts.chat.claim.ttft_slo = Some(seconds(2));
    long_prompts.chat.claim.tpot_slo = None;
    judge([large, long_prompts].map(|load| {
        let figures = load.run();
        (figures.in_time >= 0.85, format!("{figures:?}"))
    }));
}

/// A twelfth of each worker's slots would be rounded to none. With four slots, 80 % of the chat in time is enough, instead of 90 %.
#[test]
fn small_workers_keep_their_share_of_a_slot() {
    let load = Load {
        workers: 12,
        slots: 4,
        open: 96,
        self_limit: 36,
        ..Load::new(2_000, Arrivals::Random(0.96))
    };
    let runs = [0, 1].map(|seed| Load { seed, ..load }.run().in_time);
    judge([(runs[0] + runs[1] >= 2.0 * 0.8, format!("{runs:?}"))]);
}

/// The job frees slots faster than the bursts take them.
#[test]
fn quick_turnover_needs_little_headroom() {
    let mut load = Load::new(128, Arrivals::Waves(10.0, seconds(10)));
    load.job.prompt = [100; 2];
    let mut without_slo = load;
    without_slo.chat.claim.ttft_slo = None;
    let figures = load.run();
    let share = figures.tokens_per_s / without_slo.run().tokens_per_s;
    judge([(
        figures.in_time >= 0.9 && share >= 0.94,
        format!("{figures:?}, {share:.3}"),
    )]);
}

/// All responses of the job end within a second, and then none for half a minute.
#[test]
fn job_in_waves_leaves_headroom_for_a_loose_slo() {
    let mut load = Load::new(0, STEADY);
    load.job.output = [1_200; 2];
    load.is_spread = false;
    load.duration = seconds(150);
    load.chat.claim.ttft_slo = Some(seconds(8));
    let figures = load.run();
    judge([(figures.in_time >= 0.98, format!("{figures:?}"))]);
}

/// The first responses to end are far shorter than the usual one, and `max_tokens` says little.
#[test]
fn early_short_responses_do_not_overfill_the_memory() {
    let mut load = Load::new(2_000, STEADY).short_of_memory();
    load.workers = 4;
    load.self_limit = 128;
    load.open = 400;
    load.job.prompt = [200; 2];
    load.job.limit = Limit::Most;
    judge([meets_target("a loose limit", &load)]);
}

/// The chat needs about as many slots as the floor, and its peaks differ by chance.
#[test]
fn headroom_has_a_margin_for_random_arrivals() {
    let mut load = Load::new(0, Arrivals::Random(1.64));
    load.layout = Layout::Disaggregated;
    load.slots = 32;
    load.open = 128;
    load.job.output = [500; 2];
    load.is_spread = false;
    load.duration = seconds(90);
    let figures = load.run();
    judge([(figures.in_time >= 0.86, format!("{figures:?}"))]);
}

/// The job and the chat behind a plain balancer, with a limit that the job keeps, and with Cairn's queue.
#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn queue_beats_a_plain_balancer_and_a_fixed_limit() {
    let load = Load::new(2_000, BURSTS);
    let run = |seed, (open, has_queue): (u32, bool)| {
        let load = Load {
            seed,
            open,
            is_spread: false,
            duration: seconds(300),
            ..load
        };
        let mut scenario = load.scenario();
        if !has_queue {
            scenario.settings.policy = policy("least-requests");
        }
        load.measure(&scenario).0
    };
    let setups = [(load.open, false), (load.self_limit, false), (load.open, true)];
    let runs = Vec::from_iter(seeds("HEADROOM", 0..1).map(|seed| setups.map(|setup| run(seed, setup))));
    let [plain, limited, queued] = [0, 1, 2].map(|at| {
        let mean = |of: fn(&Figures) -> f64| runs.iter().map(|run| of(&run[at])).sum::<f64>() / runs.len() as f64;
        Figures {
            in_time: mean(|run| run.in_time),
            tokens_per_s: mean(|run| run.tokens_per_s),
        }
    });

    let is_as_good = |queued: &Figures, limited: &Figures| {
        queued.in_time >= 0.9 && queued.tokens_per_s >= 0.97 * limited.tokens_per_s
    };
    if let Some(tally) = Tally::of_search("HEADROOM") {
        for [_, limited, queued] in &runs {
            tally.count("the target is met", is_as_good(queued, limited));
        }
    } else {
        judge([
            (plain.in_time < 0.5, format!("least requests: {plain:.3?}")),
            (
                limited.in_time >= 0.9,
                format!("the same, with 96 open requests: {limited:.3?}"),
            ),
            (is_as_good(&queued, &limited), format!("Cairn: {queued:.3?}")),
        ]);
    }
}

/// The chat's demand is steady, so it holds most of the room that it needs.
#[test]
fn job_that_starts_later_gets_the_spare_slots() {
    let load = Load {
        is_spread: false,
        ..Load::new(2_000, Arrivals::Random(16.0))
    };
    let mut scenario = load.scenario();
    scenario.clients[JOB].start = seconds(35);
    let (figures, world) = load.measure(&scenario);
    let sent = world
        .calls
        .iter()
        .filter(|call| call.request.client == JOB && call.sent.is_some());
    let early = sent.filter(|call| call.waited_until() < seconds(50)).count();
    judge([(
        figures.in_time >= 0.9 && early >= 35,
        format!("{figures:?}, {early} dispatched"),
    )]);
}

/// Headroom for a class that sends nothing may cost a job 7 % of its tokens, or 12 % with four slots in each engine.
#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn silent_class_leaves_little_idle() {
    let mut short = Load::new(2, Arrivals::NONE);
    short.job.prompt = [20; 2];
    short.slots = 16;
    short.open = 96;
    short.duration = seconds(10);
    let mut no_limit = Load::new(256, Arrivals::NONE).short_of_memory();
    no_limit.job.limit = Limit::None;
    let few_slots = Load {
        workers: 12,
        slots: 4,
        ..Load::new(500, Arrivals::NONE)
    };
    let variants = [
        (few_slots, 0.88),
        (short, 0.97),
        (Load::new(256, Arrivals::NONE), 0.95),
        (Load::new(2_000, Arrivals::NONE), 0.93),
        (Load::new(2_000, Arrivals::NONE).short_of_memory(), 0.93),
        (no_limit, 0.93),
    ];
    judge(variants.map(|(load, least)| {
        let unaware = Load {
            is_configured: false,
            ..load
        };
        let share = load.run().tokens_per_s / unaware.run().tokens_per_s;
        (share >= least, format!("{share:.3} of the tokens, at least {least}"))
    }));
}

/// The slots are unknown, and a class above the chat has sent nothing yet.
#[test]
fn burst_with_an_slo_does_not_wait_for_slots_to_be_learned() {
    let mut load = Load::new(2_000, Arrivals::Burst(100, Micros::from_ms(20)));
    load.names_slots = false;
    load.open = 0;
    load.duration = seconds(10);
    let mut scenario = load.scenario();
    scenario.settings.report_interval = seconds(1);
    scenario.settings.classes.push((20, Some(seconds(1))));
    let (figures, _) = load.measure(&scenario);
    judge([(figures.in_time >= 0.9, format!("{figures:?}"))]);
}

/// The responses have one token, so load reports show few of them running.
/// The job may get 15 % fewer tokens than with known slots.
#[test]
fn short_responses_fill_unknown_slots() {
    let mut known = Load {
        slots: 256,
        open: 768,
        is_spread: false,
        duration: seconds(15),
        ..Load::new(0, Arrivals::Random(2.0))
    };
    (known.job.prompt, known.job.output) = ([20; 2], [1; 2]);
    let unknown = Load {
        names_slots: false,
        ..known
    };
    let share = unknown.run().tokens_per_s / known.run().tokens_per_s;
    judge([(share >= 0.85, format!("{share:.3} of the tokens"))]);
}

#[test]
fn jobs_of_two_routers_share_the_spare_slots() {
    let load = Load {
        routers: 2,
        is_spread: false,
        ..Load::new(256, STEADY)
    };
    let mut scenario = load.scenario();
    let late = scenario.clients[JOB].through(0).after(seconds(10));
    scenario.clients.push(late);
    let (figures, world) = load.measure(&scenario);
    let served = |client| {
        let late = world.calls.iter().filter(|call| call.ended > Some(seconds(35)));
        late.filter(|call| call.request.client == client).count()
    };
    let [first, second] = [JOB, scenario.clients.len() - 1].map(served);
    judge([(
        figures.in_time >= 0.9 && 2 * first.min(second) >= first.max(second),
        format!("{figures:?}, {first} and {second} served"),
    )]);
}

/// The chat leaves a few slots free, but never more than the headroom (INV-15).
#[test]
fn headroom_starves_no_job() {
    let mut load = Load::new(256, Arrivals::users(126));
    load.open = 4;
    // A negative class would wait for a lent engine (`docs/targets.md`).
    load.job.claim.class = 0;
    load.chat.output = [200, 600];
    let mut scenario = load.scenario();
    scenario.clients[JOB].start = seconds(20);
    let (_, world) = load.measure(&scenario);
    let job = world.calls.iter().filter(|call| call.request.client == JOB);
    assert!(job.filter(|call| call.is_served()).count() >= 4);
}

/// Most of the job's requests wait for over 30 s, and are overdue.
#[test]
fn job_with_a_long_queue_leaves_the_headroom() {
    judge([2, 4].map(|seed| {
        let load = Load::new(2_000, BURSTS);
        meets_target("bursts", &Load { seed, ..load })
    }));
}

/// The job takes all memory that comes free, except for the headroom (INV-15).
#[test]
fn job_of_another_router_starves_no_large_request() {
    let load = Load {
        routers: 2,
        open: 400,
        ..Load::new(1_000, STEADY).short_of_memory()
    };
    let mut scenario = load.scenario();
    let large = Client {
        arrivals: Arrivals::ONCE,
        prompt: [16_000; 2],
        ..load.job
    };
    scenario.clients.push(large.through(0).after(seconds(20)));
    let (_, world) = load.measure(&scenario);
    let last = scenario.clients.len() - 1;
    let call = world.calls.iter().find(|call| call.request.client == last).unwrap();
    assert!(call.sent.is_some());
}

/// The engines that the first router reports as needed at the end of a run.
fn engines_needed(load: &Load, targets: Targets) -> f64 {
    let mut scenario = load.scenario();
    scenario.settings.queue = Some(QueueLimits {
        targets,
        ..QueueLimits::default()
    });
    let mut samples = Vec::new();
    let mut due = seconds(55);
    scenario.run(|world, _| {
        let now = world.now;
        if now >= due {
            due = now.plus(seconds(1));
            let [compute, working_set] = world.routers[0].demand(now).engines_needed();
            samples.push(compute.max(working_set));
        }
    });
    samples.iter().sum::<f64>() / samples.len() as f64
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn only_a_job_with_an_slo_raises_the_autoscaling_signal() {
    let with_slo = Targets {
        first_token: Some(Micros::from_ms(500)),
        ..Targets::default()
    };
    let variants = [
        (Targets::default(), 1, Layout::Aggregated),
        (Targets::default(), 2, Layout::Disaggregated),
        (with_slo, 1, Layout::Disaggregated),
        (with_slo, 2, Layout::Aggregated),
    ];
    judge(variants.map(|(targets, routers, layout)| {
        let load = Load {
            routers,
            layout,
            ..Load::new(256, Arrivals::Random(12.0))
        };
        let claim = Claim {
            ttft_slo: Some(seconds(5)),
            ..load.job.claim
        };
        let urgent = Load {
            job: Client { claim, ..load.job },
            ..load
        };
        // The signal of a single run varies by a tenth.
        let mean = |load: Load| {
            let runs = [0, 1, 2].map(|seed| engines_needed(&Load { seed, ..load }, targets));
            runs.iter().sum::<f64>() / runs.len() as f64
        };
        let [alone, with_job, with_urgent] = [Load { open: 0, ..load }, load, urgent].map(mean);
        let is_right = (0.8 * alone..1.15 * alone).contains(&with_job) && with_urgent > 1.8 * alone;
        (
            is_right,
            format!("{alone:.2} engines, {with_job:.2} with the job, {with_urgent:.2} with its SLO"),
        )
    }));
}
