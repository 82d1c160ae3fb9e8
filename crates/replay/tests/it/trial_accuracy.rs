//! Checks that a trial finds the true difference, which is that of each side alone on the same requests.
//!
//! `CAIRN_TRIAL_SEEDS=40` runs 40 trials of two hours for each load. Without it, a few short ones run.
#![expect(clippy::print_stderr, reason = "the manual has these figures")]

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::ops::ControlFlow;

use cairn_fleet::engine_model::{Micros, Profile};
use cairn_replay::trace::{ReadOptions, Row, Trace, read};
use cairn_replay::{Options, Rehearsal, rehearse, run};
use cairn_routing::PolicyConfig;
use cairn_trial::{Design, Interval, Report, Verdict};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::targets::data;

const HOUR_MS: u64 = 3_600_000;

struct Size {
    seeds: u64,
    /// The number of runs whose mean is a side's attainment alone.
    truth_seeds: u64,
    duration_ms: u64,
}

fn size() -> Size {
    let seeds = std::env::var("CAIRN_TRIAL_SEEDS").map(|seeds| seeds.parse().unwrap());
    let (seeds, truth_seeds, duration_ms) = seeds.map_or((3, 1, HOUR_MS / 4), |seeds| (seeds, 3, 2 * HOUR_MS));
    Size {
        seeds,
        truth_seeds,
        duration_ms,
    }
}

/// Makes a longer trace of copies of a public one's requests.
struct Copies<'a> {
    source: &'a Trace,
    end_ms: u64,
    lines: BTreeMap<(u64, usize), String>,
}

impl<'a> Copies<'a> {
    fn new(source: &'a Trace, end_ms: u64) -> Self {
        let lines = BTreeMap::new();
        Self { source, end_ms, lines }
    }

    /// A copy shares only the blocks for which `is_common` holds with other copies.
    fn add(&mut self, row: &Row, at_ms: u64, copy: u64, is_common: impl Fn(u32) -> bool) {
        let mut path = Vec::new();
        self.source.chains.path(row.last, &mut path);
        path.truncate((row.input / self.source.block) as usize);
        let own = |block: &u32| u64::from(*block) + if is_common(*block) { 0 } else { copy << 32 };
        let ids: Vec<u64> = path.iter().map(own).collect();
        let (input, output) = (row.input, row.output);
        let mut line =
            format!(r#"{{"timestamp":{at_ms},"input_length":{input},"output_length":{output},"hash_ids":{ids:?}"#);
        if row.session > 0 {
            write!(line, r#","session_id":{copy}"#).unwrap();
        }
        if at_ms < self.end_ms {
            self.lines.insert((at_ms, self.lines.len()), line + "}\n");
        }
    }

    fn trace(self) -> Trace {
        let text: String = self.lines.into_values().collect();
        let trace = read("copies.jsonl", text.as_bytes(), &ReadOptions::default()).unwrap();
        assert_eq!(trace.block, self.source.block);
        trace
    }
}

/// Mooncake's hour of conversations, again and again. The file has times in steps of 3 s, so each request gets a moment of its step.
fn chat(end_ms: u64) -> Trace {
    let (source, mut random) = (data("mooncake_conversation.jsonl.gz"), SmallRng::seed_from_u64(1));
    let (mut copies, span_ms) = (
        Copies::new(&source, end_ms),
        source.rows.last().unwrap().at.0 / 1_000 + 3_000,
    );
    for copy in 0..end_ms.div_ceil(span_ms) {
        for row in &source.rows {
            let at_ms = copy * span_ms + row.at.0 / 1_000 + random.random_range(0..3_000);
            copies.add(row, at_ms, copy, |block| source.chains.depth(block) == 1);
        }
    }
    copies.trace()
}

/// Sessions of Claude Code, drawn at random. Sessions begin three times as often as in the file.
fn agents(end_ms: u64) -> Trace {
    let (source, mut random) = (data("claudecode_60min_b512.jsonl.gz"), SmallRng::seed_from_u64(1));
    let mut sessions = vec![Vec::new(); source.sessions.len()];
    // The only session that has a block, or 0 if several have it.
    let (mut owners, mut path) = (vec![None; source.chains.len() + 1], Vec::new());
    for row in &source.rows {
        sessions[row.session as usize - 1].push(row);
        source.chains.path(row.last, &mut path);
        for block in &path {
            let owner = &mut owners[*block as usize];
            *owner = Some(if owner.is_none_or(|owner| owner == row.session) {
                row.session
            } else {
                0
            });
        }
    }
    let (mut copies, gap_ms) = (
        Copies::new(&source, end_ms),
        HOUR_MS as f64 / 3.0 / sessions.len() as f64,
    );
    let (mut begin_ms, mut copy) = (0, 0);
    while begin_ms < end_ms {
        let rows = &sessions[random.random_range(0..sessions.len())];
        copy += 1;
        for row in rows {
            let at_ms = begin_ms + row.at.since(rows[0].at).0 / 1_000;
            copies.add(row, at_ms, copy, |block| owners[block as usize] == Some(0));
        }
        begin_ms += (-gap_ms * (1.0 - random.random::<f64>()).ln()) as u64;
    }
    copies.trace()
}

struct Case {
    trace: Trace,
    lead_in: Micros,
    options: Options,
    rival: &'static str,
    spare: u32,
}

impl Case {
    fn new(
        trace: fn(u64) -> Trace,
        lead_in_ms: u64,
        (profile, tpot_ms): (&str, u64),
        fleet: (&'static str, u32, u32),
    ) -> Self {
        let (profile, (rival, engines, spare)): (Profile, _) = (profile.parse().unwrap(), fleet);
        let (ttft, tpot) = (Some(Micros::from_ms(10_000)), Some(Micros::from_ms(tpot_ms)));
        let options = Options {
            engines,
            timing: Some(profile.bare().timing),
            capacity_tokens: profile.capacity_tokens.unwrap(),
            block_size: 512,
            target: ttft,
            slo_ttft: ttft,
            target_tpot: tpot,
            slo_tpot: tpot,
            keeps_requests: true,
            ..Options::default()
        };
        Self {
            trace: trace(lead_in_ms + size().duration_ms),
            lead_in: Micros::from_ms(lead_in_ms),
            options,
            rival,
            spare,
        }
    }

    /// The SLO attainment of a policy alone, after the lead-in.
    fn alone(&self, policy: &str, engines: u32) -> f64 {
        let (policy, options) = (PolicyConfig::by_name(policy).unwrap(), self.options.resized(engines));
        let [ttft_ms, tpot_ms] = [options.slo_ttft, options.slo_tpot].map(|slo| slo.unwrap().0 as f64 / 1e3);
        let start = self.trace.rows[0].at.plus(self.lead_in);
        let (mut met, mut all) = (0, 0);
        for seed in 1..=size().truth_seeds {
            let responses = run(&self.trace, &policy, seed, &options, &mut |_| {}).unwrap().requests;
            for (row, response) in self.trace.rows.iter().zip(responses).filter(|(row, _)| row.at >= start) {
                let decode_ms = tpot_ms * f64::from(row.output - 1);
                met += u32::from(
                    response.is_some_and(|one| one.ttft_ms <= ttft_ms && one.e2e_ms - one.ttft_ms <= decode_ms),
                );
                all += 1;
            }
        }
        f64::from(met) / f64::from(all)
    }

    fn trials(&self, rival: &str, engines: u32, spare: u32) -> Vec<Report> {
        let trial = |seed| {
            let rehearsal = Rehearsal {
                rival: PolicyConfig::by_name(rival).unwrap(),
                design: Design {
                    spare,
                    ..Design::default()
                },
                slice: None,
                lead_in: Some(self.lead_in),
                seed,
                has_standby: false,
            };
            let options = self.options.resized(engines);
            rehearse(&self.trace, &rehearsal, &options, &mut |_| ControlFlow::Continue(())).unwrap()
        };
        let every_other = |first: u64| Vec::from_iter((first..=size().seeds).step_by(2).map(trial));
        std::thread::scope(|scope| {
            let even = scope.spawn(|| every_other(2));
            [every_other(1), even.join().unwrap()].concat()
        })
    }

    fn check_truth(&self, name: &str) {
        let (all, fewer) = (self.options.engines, self.options.engines - self.spare);
        let (cairn, rival) = (self.alone("kv", fewer), self.alone(self.rival, all));
        let name = format!(
            "{name}, with {:.1} % on {fewer} against {:.1} % on {all}",
            100.0 * cairn,
            100.0 * rival
        );
        check(&name, &self.trials(self.rival, all, self.spare), cairn - rival, 6);
    }

    fn check_twins(&self, name: &str) {
        let trials = self.trials("kv", self.options.engines - self.spare, 0);
        check(&format!("{name}, with kv on both sides"), &trials, 0.0, 5);
    }
}

/// A trial that the floor stops counts as wrong.
fn check(name: &str, trials: &[Report], truth: f64, wrong_of_40_max: usize) {
    let count = |of: &dyn Fn(&Report) -> bool| trials.iter().filter(|report| of(report)).count();
    let is_stopped = |report: &Report| report.verdict == Verdict::Stopped;
    let contains = |found: Interval| (found.low..=found.high).contains(&truth);
    let wrong = count(&|report| is_stopped(report) || !report.difference.is_some_and(contains));
    let intervals: Vec<_> = trials.iter().filter_map(|report| report.difference).collect();
    let mean = |of: fn(&Interval) -> f64| 100.0 * intervals.iter().map(of).sum::<f64>() / intervals.len() as f64;
    eprintln!(
        "{name}: the truth is {:+.1}, and slices of {} s find {:+.1} ± {:.1} on average. Of {} trials, {wrong} are wrong, {} stop, and {} \
         show carry-over.",
        100.0 * truth,
        trials[0].schedule.slice_ms() / 1_000,
        mean(|found| found.value),
        mean(|found| (found.high - found.low) / 2.0),
        trials.len(),
        count(&is_stopped),
        count(&|report| report.carry_over.is_some()),
    );
    assert!(wrong <= (trials.len() * wrong_of_40_max).div_ceil(40));
}

fn chat_case() -> Case {
    Case::new(chat, 60_000, ("qwen3-32b-bf16-2xh100", 25), ("lmetric", 10, 1))
}

/// The sessions take a while to add up to a steady load.
fn agents_case() -> Case {
    Case::new(agents, HOUR_MS / 2, ("llama-70b-fp8-4xh100", 50), ("session", 10, 2))
}

fn dp_groups_case() -> Case {
    Case::new(chat, 60_000, ("glm-5.2-8xb200", 33), ("lmetric", 3, 1))
}

#[test]
#[ignore = "needs CAIRN_DATA"]
fn interval_has_the_truth_on_chat_needs_data() {
    chat_case().check_truth("chat");
}

#[test]
#[ignore = "needs CAIRN_DATA"]
fn twins_have_no_winner_on_chat_needs_data() {
    chat_case().check_twins("chat");
}

#[test]
#[ignore = "needs CAIRN_DATA"]
fn interval_has_the_truth_on_agents_needs_data() {
    agents_case().check_truth("agents");
}

#[test]
#[ignore = "needs CAIRN_DATA"]
fn twins_have_no_winner_on_agents_needs_data() {
    agents_case().check_twins("agents");
}

#[test]
#[ignore = "needs CAIRN_DATA"]
fn interval_has_the_truth_on_dp_groups_needs_data() {
    dp_groups_case().check_truth("DP groups");
}

#[test]
#[ignore = "needs CAIRN_DATA"]
fn twins_have_no_winner_on_dp_groups_needs_data() {
    dp_groups_case().check_twins("DP groups");
}
