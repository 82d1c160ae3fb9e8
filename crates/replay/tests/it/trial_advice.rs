//! Checks the advice to remove engines on drawn rehearsals. The truth is each side alone, in SLO attainment and in throughput.
//!
//! `CAIRN_REHEARSALS=200` sets their number, and `CAIRN_FIRST_REHEARSAL` the first seed. The rules were tuned on seeds below 1,000.
#![expect(clippy::print_stderr, reason = "the manual has these figures")]

use std::ops::{ControlFlow, Range};

use cairn_fleet::engine_model::{Micros, Profile};
use cairn_replay::trace::{ReadOptions, Trace, read};
use cairn_replay::{Options, Rehearsal, Scenario, rehearse, run};
use cairn_routing::PolicyConfig;
use cairn_trial::{Design, Report};
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};

const SECONDS: f64 = 1_560.0;
/// Large blocks, short outputs and small fleets keep a rehearsal cheap.
const BLOCK_TOKENS: u64 = 2_048;
/// About the requests with four new blocks that an engine of the profile prefills in a second.
const REQUESTS_PER_S: f64 = 2.44;
/// Cairn has room to spare if it is still as good with this much load.
const MORE_LOAD: f64 = 1.1;

#[derive(Clone, Copy, PartialEq, Debug)]
enum LoadShape {
    Steady,
    Peak,
    SlowOverload,
    Ramp,
    Chat,
    /// A closed loop: each agent waits for its response.
    Agents,
}

#[derive(Clone, Copy, PartialEq, Debug)]
enum Truth {
    ClearlyWorse,
    Marginal,
    RoomToSpare,
}

struct DrawnFleet {
    seed: u64,
    shape: LoadShape,
    /// The usual load and the highest one, as shares of what Cairn's engines can prefill.
    load: [f64; 2],
    peak_s: Range<f64>,
    think_s: f64,
    used: u32,
    rival: &'static str,
    options: Options,
}

impl DrawnFleet {
    fn new(seed: u64) -> Self {
        use LoadShape::{Agents, Chat, Peak, Ramp, SlowOverload, Steady};
        let mut random = SmallRng::seed_from_u64(seed);
        let shape = [Steady, Peak, Agents, SlowOverload, Chat, Peak, Agents, Ramp][seed as usize % 8];
        let load = match shape {
            Steady => [random.random_range(0.3..1.25); 2],
            Chat | Agents => [random.random_range(0.1..0.75); 2],
            SlowOverload => [random.random_range(0.97..1.1); 2],
            Peak => [random.random_range(0.25..0.55), random.random_range(0.6..1.7)],
            Ramp => [random.random_range(0.2..0.5), random.random_range(0.6..1.4)],
        };
        let (used, peak_from_s) = (random.random_range(2..=3), random.random_range(100.0..SECONDS - 300.0));
        let [ttft, tpot] = [[5_000, 10_000, 30_000], [400, 2_000, 2_000]]
            .map(|ms| ms.choose(&mut random).copied().map(Micros::from_ms));
        let profile: Profile = "llama-70b-fp8-4xh100".parse().unwrap();
        let options = Options {
            engines: used + random.random_range(1..=used),
            timing: Some(profile.bare().timing),
            capacity_tokens: random.random_range(300_000..1_000_000),
            block_size: BLOCK_TOKENS as u32,
            target: ttft,
            slo_ttft: ttft,
            target_tpot: tpot,
            slo_tpot: tpot,
            duration: Micros::from_ms(SECONDS as u64 * 1_000),
            scenario: if random.random_bool(0.25) {
                Scenario::Restart
            } else {
                Scenario::Steady
            },
            engine_start: Some(Micros::from_ms(random.random_range(20_000..180_000))),
            ..Options::default()
        };
        Self {
            seed,
            shape,
            load,
            peak_s: peak_from_s..peak_from_s + random.random_range(40.0..240.0),
            think_s: random.random_range(2.0..16.0),
            used,
            rival: ["least-requests", "lmetric", "session"].choose(&mut random).unwrap(),
            options,
        }
    }

    /// The trace and the options, with `scale` times the drawn load.
    fn traffic(&self, scale: f64) -> (Trace, Options) {
        let (mut random, [usual, highest]) = (SmallRng::seed_from_u64(!self.seed), self.load);
        let turns = if matches!(self.shape, LoadShape::Chat | LoadShape::Agents) {
            3
        } else {
            1
        };
        let per_s = scale * highest * f64::from(self.used) * REQUESTS_PER_S;
        let is_closed = self.shape == LoadShape::Agents;
        let (mut rows, mut start_s, mut next_block) = (Vec::new(), 0.0, 0_u64);
        // Agents must not run out of conversations.
        let end_s = if is_closed { 1.5 * SECONDS } else { SECONDS };
        while start_s < end_s {
            start_s -= (1.0 - random.random::<f64>()).ln() * f64::from(turns) / per_s;
            let load = match self.shape {
                LoadShape::Ramp => usual + (highest - usual) * start_s / SECONDS,
                _ if self.peak_s.contains(&start_s) => highest,
                _ => usual,
            };
            let (first_block, mut at_s) = (next_block, start_s);
            let is_sent = random.random::<f64>() * highest < load;
            for _ in (0..turns).filter(|_| is_sent) {
                next_block += random.random_range(3..=5);
                let row = serde_json::json!({
                    "timestamp": (at_s * 1e3) as u64,
                    "input_length": (next_block - first_block) * BLOCK_TOKENS,
                    "output_length": random.random_range(4..12),
                    "hash_ids": Vec::from_iter(first_block..next_block),
                    "session_id": first_block + 1,
                });
                rows.extend((at_s < end_s).then(|| (at_s, row.to_string() + "\n")));
                at_s += self.think_s * random.random_range(0.5..1.5);
            }
        }
        rows.sort_by(|a, b| a.0.total_cmp(&b.0));
        let text: String = rows.into_iter().map(|row| row.1).collect();
        let format = ReadOptions {
            block: Some(BLOCK_TOKENS as u32),
            ..ReadOptions::default()
        };
        let options = Options {
            users: if is_closed {
                (per_s * self.think_s * 2.0 / 3.0).ceil() as u32
            } else {
                0
            },
            ..self.options.clone()
        };
        (read("drawn.jsonl", text.as_bytes(), &format).unwrap(), options)
    }

    /// What Cairn alone loses against the rival alone: a share of the requests in SLO attainment, and a share of the throughput.
    fn losses(&self, (trace, options): &(Trace, Options)) -> [f64; 2] {
        let [cairn, rival] = [("kv", self.used), (self.rival, options.engines)].map(|(policy, engines)| {
            let policy = PolicyConfig::by_name(policy).unwrap();
            let run = run(trace, &policy, !self.seed, &options.resized(engines), &mut |_| {}).unwrap();
            (run.goodput.unwrap().request_share, run.throughput_rps)
        });
        [rival.0 - cairn.0, 1.0 - cairn.1 / rival.1]
    }

    fn rehearse(&self) -> (Truth, Report) {
        let traffic = self.traffic(1.0);
        let losses @ [attainment, throughput] = self.losses(&traffic);
        let is_as_good = |[attainment, throughput]: [f64; 2]| attainment < 0.005 && throughput < 0.02;
        let truth = if attainment > 0.03 || throughput > 0.05 {
            Truth::ClearlyWorse
        } else if is_as_good(losses) && is_as_good(self.losses(&self.traffic(MORE_LOAD))) {
            Truth::RoomToSpare
        } else {
            Truth::Marginal
        };
        let rehearsal = Rehearsal {
            rival: PolicyConfig::by_name(self.rival).unwrap(),
            design: Design {
                rival: self.rival.into(),
                spare: self.options.engines - self.used,
                ..Design::default()
            },
            slice: None,
            lead_in: None,
            seed: self.seed,
            has_standby: true,
        };
        let report = rehearse(&traffic.0, &rehearsal, &traffic.1, &mut |_| ControlFlow::Continue(())).unwrap();
        eprintln!(
            "{} {truth:?} {losses:.3?}, {:?} {:.2?}, {:?}, {}, SLO {} ms: {}",
            self.seed,
            self.shape,
            self.load,
            self.options.scenario,
            self.rival,
            report.design.slo_ttft_ms.unwrap(),
            report.conclusion()
        );
        (truth, report)
    }
}

fn check(seeds: Range<u64>) {
    let results = Vec::from_iter(seeds.map(|seed| DrawnFleet::new(seed).rehearse()));
    let [worse, _, roomy] = [Truth::ClearlyWorse, Truth::Marginal, Truth::RoomToSpare].map(|truth| {
        let reports = || results.iter().filter(|result| result.0 == truth).map(|result| &result.1);
        let standby = reports().filter_map(|report| report.standby.as_ref());
        let by_slices = standby.filter(|run| run.trial_verdict.is_for_cairn()).count();
        let (all, advised) = (reports().count(), reports().filter(|report| report.saving.is_some()).count());
        eprintln!("{truth:?}: of {all}, the slices decide for Cairn in {by_slices}, and {advised} end in advice to remove engines");
        (all, advised)
    });
    assert!(worse.0 > 0 && worse.1 * 50 <= worse.0, "{worse:?}");
    assert!(roomy.0 > 0 && roomy.1 >= (roomy.0 * 4 / 5).max(1), "{roomy:?}");
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn advice_is_right_on_a_few_drawn_rehearsals() {
    check(0..3);
}

#[test]
#[ignore = "takes minutes with CAIRN_REHEARSALS=200"]
fn advice_meets_its_targets_on_drawn_rehearsals() {
    let number = |name, default| std::env::var(name).map_or(default, |text| text.parse().unwrap());
    let first = number("CAIRN_FIRST_REHEARSAL", 1_000);
    check(first..first + number("CAIRN_REHEARSALS", 8));
}
