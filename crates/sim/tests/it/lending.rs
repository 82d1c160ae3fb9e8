//! A batch job gets the engines that other requests don't need, and nothing else.

use cairn_fleet::engine_model::{ModelConfig, Timing};
use cairn_index::{Role, WorkerId};
use cairn_routing::{Claim, Micros, QueueLimits, Targets};

use crate::scenario::twin::Figures;
use crate::scenario::{Arrivals, Client, Engines, Limit, Scenario, Texts, judge};
use crate::world::{Settings, World, seconds};

const TPOT_SLO: Option<Micros> = Some(Micros::from_ms(50));

/// Engines like those of Qwen3-32B on two H100s.
fn engines(count: usize) -> Engines {
    let model = ModelConfig {
        block_size: 256,
        gpu_blocks: 300_000 / 256,
        max_model_len: 100_000,
        max_num_seqs: 256,
        timing: Timing {
            step_base_s: 0.014,
            prefill_token_s: 5.2e-5,
            prefill_pair_s: 2e-9,
            decode_sequence_s: 1e-4,
            decode_context_s: 4e-8,
            ..Timing::default()
        },
        ..ModelConfig::default()
    };
    Engines {
        names_slots: true,
        ..Engines::new(count, model)
    }
}

fn users(arrivals: Arrivals, prompt: [u32; 2], ttft_slo: Micros) -> Client {
    let claim = Claim {
        ttft_slo: Some(ttft_slo),
        tpot_slo: TPOT_SLO,
        ..Claim::default()
    };
    Client {
        prompt,
        output: [50, 500],
        limit: Limit::None,
        ..Client::new(claim, arrivals, 0, 0)
    }
}

/// Users who read for about 30 s between turns. Their conversations fill the caches of over two engines.
fn readers() -> Client {
    let arrivals = Arrivals::Users {
        count: 18,
        spread: seconds(120),
        pause: [seconds(20), seconds(40)],
    };
    Client {
        texts: Texts::Conversations {
            turns: 20,
            added: [200, 1_000],
            longest: 60_000,
        },
        ..users(arrivals, [28_000, 36_000], seconds(3))
    }
}

/// A job that keeps more requests open than any of these fleets runs.
fn job(open: u32, prompt: u32, output: u32) -> Client {
    let claim = Claim {
        class: -1,
        ..Claim::default()
    };
    Client {
        prompt: [prompt / 2, prompt * 3 / 2],
        output: [output / 2, output * 3 / 2],
        streamed: false,
        ..Client::new(claim, Arrivals::users_within(open, seconds(5)), 0, 0)
    }
}

fn scenario(engines: Engines, clients: &[Client], duration: Micros) -> Scenario {
    Scenario {
        settings: Settings {
            routers: 2,
            finds_stalls: false,
            ..Settings::default()
        },
        engines: vec![engines],
        clients: clients.into(),
        duration,
        ..Scenario::default()
    }
}

/// The users' figures, and the job's output tokens per second.
fn run(scenario: &Scenario) -> (Figures, f64) {
    let world = scenario.run(|_, _| {});
    let of_job = world.calls.iter().filter(|call| call.request.claim.is_background());
    let tokens: f64 = of_job.map(|call| f64::from(call.generated)).sum();
    (
        Figures::of(&world, scenario.clients.len()),
        tokens / scenario.duration.as_seconds(),
    )
}

/// Whether the users keep their SLOs and hits with a job, and the job gets what it would on `spare` engines of its own.
/// The users may lose five points of SLO attainment and of hit rate, and the job 15 % of its tokens.
fn divides(engines: Engines, users: Client, job: Client, spare: usize, duration: Micros) -> (bool, String) {
    let (alone, _) = run(&scenario(engines, &[users], duration));
    let (shared, tokens) = run(&scenario(engines, &[users, job], duration));
    let own = Engines {
        count: spare,
        ..engines
    };
    let (_, apart) = run(&scenario(own, &[job], duration));
    (
        shared.attainment >= alone.attainment - 0.05
            && shared.hit_rate >= alone.hit_rate - 0.05
            && tokens >= 0.85 * apart,
        format!("from {alone:.3?} to {shared:.3?}; {tokens:.0} tokens/s, and {apart:.0} on {spare} engines"),
    )
}

/// Only the first router has users, so the second one knows their need from its frames.
#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn job_leaves_conversations_their_caches() {
    let job = job(400, 4_000, 200).through(1);
    judge([divides(engines(6), readers().through(0), job, 3, seconds(360))]);
}

/// The documents fill four caches, and a question about an evicted one is late. The users need six engines, and all while the caches are cold.
#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn job_leaves_shared_documents_their_caches() {
    let questions = Client {
        shared: 20_000,
        documents: [1, 60],
        ..users(Arrivals::Random(3.0), [100, 4_000], seconds(1))
    };
    judge([divides(engines(8), questions, job(480, 4_000, 300), 1, seconds(600))]);
}

/// All prompts are short, so the job begins on all engines. Its prefills and responses then slow the users' tokens down.
#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn job_stops_sharing_engines_when_tokens_are_late() {
    let users = users(Arrivals::Random(4.0), [500, 6_000], seconds(3)).after(seconds(60));
    judge([divides(engines(8), users, job(480, 4_000, 300), 6, seconds(180))]);
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn job_leaves_long_prompts_their_slack() {
    let users = users(Arrivals::Random(1.0), [1_000, 40_000], seconds(10));
    judge([divides(engines(10), users, job(2_000, 1_000, 500), 2, seconds(150))]);
}

/// Without a TPOT SLO, the users keep fewer engines, and overflow to lent ones. That must not cost them their TTFT SLO, also
/// if the job's prompts take longer than that SLO, or its responses hold the memory for minutes.
#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn users_without_a_tpot_slo_overflow_to_lent_engines() {
    let mut users = users(Arrivals::Random(10.0), [1_000, 12_000], seconds(2));
    users.claim.tpot_slo = None;
    let jobs = [job(1_000, 4_000, 300), job(200, 40_000, 300), job(2_000, 1_000, 3_000)];
    judge(jobs.map(|job| divides(engines(10), users, job, 2, seconds(150))));
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn long_prompts_of_a_job_stay_in_their_own_dp_group() {
    let mut groups = engines(2);
    groups.model.timing.ranks = 4;
    let mut users = users(Arrivals::Random(3.0), [500, 1_500], seconds(1));
    users.claim.tpot_slo = None;
    judge([divides(groups, users, job(100, 24_000, 300), 1, seconds(120))]);
}

/// The job's prompts are never repeated, and would make the users' conversations seem small and many.
#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn job_asks_for_no_engines_for_the_working_set() {
    let needed = |clients: &[Client]| {
        let mut scenario = scenario(engines(3), clients, seconds(360));
        scenario.settings.queue = Some(QueueLimits {
            targets: Targets {
                first_token: clients[0].claim.ttft_slo,
                output_token: TPOT_SLO,
                ..Targets::default()
            },
            ..QueueLimits::default()
        });
        let mut world = scenario.run(|_, _| {});
        let now = world.now;
        let [compute, working_set] = world.routers[0].demand(now).engines_needed();
        compute.max(working_set)
    };
    let [alone, shared] = [needed(&[readers()]), needed(&[readers(), job(400, 4_000, 200)])];
    judge([(
        shared <= alone + 1.0,
        format!("{alone:.1} engines, and {shared:.1} with the job"),
    )]);
}

/// The workers that each router has lent.
fn lent(world: &World) -> Vec<Vec<u32>> {
    let of_router = |router: usize| {
        let status = world.routers[router].status(world.now);
        let workers = status.workers().map(|facts| facts.worker);
        Vec::from_iter(workers.filter(|worker| status.is_lent(*worker)).map(|WorkerId(id)| id))
    };
    (0..world.routers.len()).map(of_router).collect()
}

#[test]
fn routers_lend_the_same_engines_until_the_job_ends() {
    let users = users(Arrivals::Random(1.0), [6_000, 10_000], seconds(5)).through(0);
    let job = Client {
        arrivals: Arrivals::Burst(120, Micros::from_ms(250)),
        ..job(0, 4_000, 20).through(1)
    };
    let mut during = Vec::new();
    let world = scenario(engines(6), &[users, job], seconds(170)).run(|world, _| {
        if world.now == seconds(25) {
            during = lent(world);
        }
    });
    assert_eq!(during, [[3, 4, 5]; 2]);
    assert!(lent(&world).concat().is_empty());
}

/// The users have up to three requests in progress, and would meet their SLOs on one engine.
#[test]
fn room_for_light_users_leaves_a_job_half_of_an_odd_pool() {
    let users = users(Arrivals::Random(0.5), [6_000, 10_000], seconds(5));
    let world = scenario(engines(3), &[users, job(60, 8_000, 100)], seconds(90)).run(|_, _| {});
    assert_eq!(lent(&world), [[1, 2]; 2]);
    assert!(Figures::of(&world, 1).attainment >= 0.95);
}

/// A long prompt takes about 8 s, so one or two groups are stalled at most times. Such prompts come at fixed times, which keeps the
/// estimate steady.
#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn long_prompts_keep_the_dp_groups_that_they_stall() {
    let mut groups = engines(10);
    groups.model.timing.ranks = 4;
    let mut short = users(Arrivals::Random(2.0), [1_000, 8_000], seconds(10));
    short.claim.tpot_slo = None;
    let long = Client {
        arrivals: Arrivals::Burst(100, seconds(6)),
        prompt: [60_000, 70_000],
        ..short
    };
    let mut lent_groups = 0;
    scenario(groups, &[long, short, job(100, 4_000, 300)], seconds(121)).run(|world, _| {
        if world.now == seconds(120) {
            lent_groups = lent(world)[0].len() / 4;
        }
    });
    judge([((2..=4).contains(&lent_groups), format!("{lent_groups} groups are lent"))]);
}

/// The lent workers of a disaggregated pool after a minute. The prefill workers have the lowest ids.
fn lent_of_roles(counts: [usize; 2], serves_whole: bool, users: Client) -> Vec<u32> {
    let [prefill, decode] = [(counts[0], Role::Prefill), (counts[1], Role::Decode)].map(|(count, role)| Engines {
        role,
        serves_whole,
        ..engines(count)
    });
    let mut scenario = scenario(prefill, &[users, job(10, 4_000, 20)], seconds(61));
    scenario.engines.push(decode);
    let mut during = Vec::new();
    scenario.run(|world, _| {
        if world.now == seconds(60) {
            during = lent(world).remove(0);
        }
    });
    during
}

/// The prompts need between two and three prefill workers, and the responses less than one decode worker.
#[test]
fn kept_decode_engines_count_for_prompts_if_they_compute_any() {
    let users = Client {
        output: [20, 40],
        ..users(
            Arrivals::Burst(1_000, Micros::from_ms(250)),
            [8_000, 10_000],
            seconds(5),
        )
    };
    assert_eq!(lent_of_roles([4, 4], true, users), [2, 3, 6, 7]);
    assert_eq!(lent_of_roles([4, 4], false, users), [3, 6, 7]);
}

#[test]
fn prefill_engines_are_lent_only_with_a_decode_engine() {
    let users = users(Arrivals::Random(0.5), [6_000, 10_000], seconds(5));
    assert_eq!(lent_of_roles([4, 2], true, users), [2, 3, 5]);
    assert_eq!(lent_of_roles([4, 1], true, users), [0; 0]);
}

/// The lowest class would need the whole pool for its SLOs.
#[test]
fn slo_of_a_lower_class_takes_no_engines_from_a_job() {
    let light = users(Arrivals::Random(0.5), [6_000, 10_000], seconds(5));
    let mut lowest = users(Arrivals::users(40), [6_000, 10_000], seconds(1));
    lowest.claim.class = -2;
    let job = job(20, 4_000, 20).after(seconds(15));
    let (_, without) = run(&scenario(engines(4), &[light, job], seconds(60)));
    let (_, with) = run(&scenario(engines(4), &[light, lowest, job], seconds(60)));
    assert!(
        with > 0.5 * without,
        "{with} tokens/s, and {without} without the lower class"
    );
}

/// The conversations fill a little over two caches, and one takes about 3 s to compute again.
#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn small_excess_of_conversations_takes_an_engine_only_if_a_loss_is_late() {
    judge([(3, 0), (10, 1)].map(|(slo_s, expected)| {
        let mut users = readers();
        users.claim.ttft_slo = Some(seconds(slo_s));
        let mut fleet = engines(3);
        fleet.model.gpu_blocks = 260_000 / 256;
        let mut engines_lent = 0;
        let world = scenario(fleet, &[users, job(20, 4_000, 200)], seconds(240)).run(|world, _| {
            if world.now == seconds(230) {
                engines_lent = lent(world)[0].len();
            }
        });
        let attainment = Figures::of(&world, 1).attainment;
        (
            engines_lent == expected && (expected == 0 || attainment >= 0.95),
            format!("SLO of {slo_s} s: {engines_lent} lent, {attainment:.3} in time"),
        )
    }));
}

/// The times at which a job's requests were sent, if the users need the only engine. The job begins after `start_s`.
fn sent_without_lent_engines(prompt: u32, start_s: u64, duration_s: u64) -> Vec<u64> {
    let users = users(Arrivals::users(4), [6_000, 10_000], seconds(2));
    let job = Client {
        prompt: [prompt; 2],
        ..job(8, 0, 20).after(seconds(start_s))
    };
    let world = scenario(engines(1), &[users, job], seconds(start_s + duration_s)).run(|_, _| {});
    let of_job = world.calls.iter().filter(|call| call.request.claim.is_background());
    let mut sent = Vec::from_iter(of_job.filter_map(|call| Some(call.sent?.0.as_seconds() as u64 - start_s)));
    sent.sort_unstable();
    sent
}

/// INV-15.
#[test]
fn job_without_lent_engines_gets_a_request_through_now_and_then() {
    let sent = sent_without_lent_engines(8_000, 15, 170);
    assert!((2..=8).contains(&sent.len()), "{sent:?}");
}

/// Each prompt stalls the engine for about 2.5 s. The first one waits too, also if the routers have run for long.
#[test]
fn job_without_lent_engines_gets_fewer_long_prompts_through() {
    let sent = sent_without_lent_engines(30_000, 300, 330);
    assert!(sent.first().is_some_and(|first| *first >= 180), "{sent:?}");
}

/// The conversations need both caches, so no engine is lent. A small job of short prompts still runs, and a large one gets no more
/// than the users can spare.
#[test]
fn short_prompts_get_a_small_share_without_lent_engines() {
    let (start, duration) = (seconds(130), seconds(190));
    let with = |job: Client| {
        let world = scenario(engines(2), &[readers(), job.after(start)], duration).run(|_, _| {});
        assert!(lent(&world).concat().is_empty());
        let of_job = world.calls.iter().filter(|call| call.request.claim.is_background());
        let ended = of_job.filter(|call| call.ended.is_some()).count();
        (Figures::of(&world, 2).attainment, ended)
    };
    let (alone, _) = run(&scenario(engines(2), &[readers()], duration));
    let small = Client {
        arrivals: Arrivals::Burst(60, seconds(1)),
        ..job(0, 150, 40)
    };
    judge(
        [(small, 50..=60), (job(200, 1_000, 300), 6..=200)].map(|(job, expected)| {
            let (attainment, ended) = with(job);
            (
                attainment >= alone.attainment - 0.05 && expected.contains(&ended),
                format!("from {:.2} to {attainment:.2} in time; {ended} ended", alone.attainment),
            )
        }),
    );
}

/// Several routers, or the idle ranks of a DP group, would fill the engine's queue with the job's prompts.
#[test]
fn trickle_and_job_share_a_pool_too_small_to_divide() {
    let (one, mut group) = (engines(1), engines(1));
    group.model.timing.ranks = 4;
    let role = |role, count| Engines {
        role,
        serves_whole: false,
        ..engines(count)
    };
    let layouts = [
        ("one engine", vec![one]),
        ("one DP group", vec![group]),
        ("one pair", vec![role(Role::Prefill, 1), role(Role::Decode, 1)]),
        (
            "one prefill engine",
            vec![role(Role::Prefill, 1), role(Role::Decode, 3)],
        ),
    ];
    let mut chat = users(Arrivals::Random(0.3), [50, 2_000], seconds(5));
    (chat.claim.tpot_slo, chat.output) = (None, [10, 20]);
    let cases = layouts.iter().flat_map(|layout| [(layout, 1), (layout, 2)]);
    judge(cases.map(|((name, layout), routers)| {
        let with = |clients: &[Client]| {
            let mut scenario = scenario(one, clients, seconds(120));
            scenario.engines.clone_from(layout);
            scenario.settings.routers = routers;
            run(&scenario)
        };
        let job = Client {
            streamed: true,
            ..job(32, 12_000, 16)
        };
        let (_, alone) = with(&[job]);
        let (Figures { attainment, .. }, tokens) = with(&[chat, job]);
        (
            attainment >= 0.94 && tokens >= 0.5 * alone,
            format!("{name}, {routers} routers: {attainment:.2} in time, {tokens:.0} of {alone:.0} tokens/s"),
        )
    }));
}

/// The job's prefills take up to three quarters of the TTFT SLO, so the chat has time for only one of them. Two routers would
/// each send one, so their job has to wait (`docs/targets.md`).
#[test]
fn trickle_leaves_time_for_one_long_prompt() {
    let role = |role| Engines { role, ..engines(1) };
    let layouts = [vec![engines(1)], vec![role(Role::Prefill), role(Role::Decode)]];
    let mut chat = users(Arrivals::Random(0.2), [50, 500], seconds(5));
    (chat.claim.tpot_slo, chat.output) = (None, [10, 20]);
    let job = Client {
        prompt: [34_000, 40_000],
        streamed: true,
        ..job(32, 0, 16)
    };
    let cases = layouts.iter().flat_map(|layout| [(layout, 1), (layout, 2)]);
    judge(cases.map(|(layout, routers)| {
        let with = |clients: &[Client]| {
            let mut scenario = scenario(engines(1), clients, seconds(400));
            scenario.engines.clone_from(layout);
            scenario.settings.routers = routers;
            run(&scenario)
        };
        let (_, alone) = with(&[job]);
        let (Figures { attainment, .. }, tokens) = with(&[chat, job]);
        let roles = layout.len();
        let least_tokens = if routers == 1 { 0.5 * alone } else { f64::MIN_POSITIVE };
        (
            attainment >= 0.94 && tokens >= least_tokens,
            format!("{roles} roles, {routers} routers: {attainment:.2} in time, {tokens:.1} of {alone:.1} tokens/s"),
        )
    }));
}

/// The job keeps the shared engine busy through other routers. A user's long prompt must not wait until they pause.
#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn job_in_other_routers_starves_no_long_prompt() {
    let mut users = users(Arrivals::Random(0.3), [7_000, 12_000], seconds(4)).through(0);
    (users.claim.tpot_slo, users.output) = (None, [10, 20]);
    let job = job(32, 6_000, 16);
    let with = |clients: &[Client], seed| {
        let mut scenario = scenario(engines(1), clients, seconds(400));
        scenario.settings.routers = 3;
        scenario.settings.seed = seed;
        run(&scenario)
    };
    let (_, alone) = with(&[job], 0);
    let runs = [0, 1, 2, 3].map(|seed| with(&[users, job.through(1), job.through(2)], seed));
    let attainment = runs.iter().map(|(figures, _)| figures.attainment).sum::<f64>() / 4.0;
    let tokens = runs.iter().map(|(_, tokens)| tokens).sum::<f64>() / 4.0;
    judge([(
        attainment >= 0.9 && tokens >= 0.7 * alone,
        format!("{attainment:.2} in time, {tokens:.1} of {alone:.1} tokens/s"),
    )]);
}

/// The estimate says that a few engines are enough. But all responses are late, because the SLO is below the time of one step.
#[test]
fn users_who_miss_their_slo_get_all_engines_back_at_once() {
    let mut users = users(Arrivals::Random(3.0), [500, 1_500], seconds(2));
    users.claim.tpot_slo = Some(Micros::from_ms(5));
    let world = scenario(engines(8), &[users, job(100, 8_000, 20)], seconds(30)).run(|world, _| {
        if world.now == seconds(29) {
            assert!(lent(world).concat().is_empty());
        }
    });
    assert!(world.now >= seconds(29));
}

#[test]
fn job_may_use_the_only_engine_with_its_adapter() {
    let users = users(Arrivals::Random(0.3), [6_000, 10_000], seconds(5));
    let job = Client {
        adapters: &["own"],
        ..job(4, 1_000, 20).after(seconds(10))
    };
    let mut scenario = scenario(engines(3), &[users, job], seconds(40));
    let with_adapter = Engines {
        adapters: &["own"],
        ..engines(1)
    };
    scenario.engines.insert(0, with_adapter);
    let (_, tokens) = run(&scenario);
    assert!(tokens > 20.0, "{tokens}");
}

/// The load rises in steps from a quarter of its peak, and falls again. `docs/targets.md` quotes these figures.
#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn day_gives_a_job_more_than_any_fixed_division() {
    const FLEET: usize = 10;
    let step = |count: u64| seconds(150 * count);
    let quarter = |length| users(Arrivals::Waves(4.0, length), [1_000, 12_000], seconds(2));
    let day = [(0, 8), (2, 6), (3, 4), (4, 2)].map(|(start, length)| quarter(step(length)).after(step(start)));
    let job = job(1_000, 4_000, 300);
    let attainment = |count| run(&scenario(engines(count), &day, step(8))).0.attainment;
    let alone = attainment(FLEET);
    let too_few = (1..FLEET - 1).rev().find(|count| attainment(*count) < alone - 0.02);
    let needed = too_few.unwrap() + 1;
    let (_, fixed) = run(&scenario(engines(FLEET - needed), &[job], step(2)));
    let (shared, tokens) = run(&scenario(engines(FLEET), &[&day[..], &[job]].concat(), step(8)));
    let (in_time, gain) = (shared.attainment, tokens / fixed);
    judge([(
        in_time >= alone - 0.02 && gain >= 1.5,
        format!(
            "{alone:.3} in time alone, {in_time:.3} with the job; {gain:.2} times the tokens of {needed} engines for the users"
        ),
    )]);
}
