//! Conversations with images in fleets where a prompt has several copies, or moves. The index shows none of these copies.

use cairn_fleet::engine_model::{CpuStorePolicy, CpuTierConfig};
use cairn_index::Role;

use super::{conversations, engines, scenario};
use crate::scenario::twin::{Figures, Original};
use crate::scenario::{Arrivals, Change, Client, Difference, Engines, Fault, Gate, Holds, Scenario, Stop, Texts};
use crate::scenario::{judge, seeds};
use crate::world::seconds;

const CACHE_TOKENS: u32 = 150_000;
const PROMPT: u32 = 12_000;
const ENGINES: u32 = 3;
/// A tier keeps twice as much as the GPU, in blocks of 64 tokens.
const TIER_BLOCKS: u32 = 2 * CACHE_TOKENS / 64;

#[derive(Clone, Copy, Debug)]
enum Situation {
    Disaggregated,
    CpuTier,
    Store,
    UnknownCapacity,
    Stop(Stop),
    Fault(Fault),
}

impl Situation {
    /// Agents whose first prompts need this multiple of the GPU caches of three engines.
    fn scenario(self, seed: u64, crowding: f64) -> Scenario {
        let users = (crowding * f64::from(ENGINES * CACHE_TOKENS / PROMPT)) as u32;
        let client = Client {
            arrivals: Arrivals::Users {
                count: users,
                spread: seconds(20),
                pause: [seconds(1), seconds(6)],
            },
            output: [20, 60],
            texts: Texts::Conversations {
                turns: 40,
                added: [50, 200],
                longest: 3 * PROMPT,
            },
            ..conversations(users, [PROMPT; 2])
        };
        let all = engines(ENGINES as usize, CACHE_TOKENS);
        let mut scenario = scenario(vec![all], vec![client]);
        scenario.duration = seconds(300);
        scenario.settings.seed = seed;
        scenario.settings.routers = 1 + seed as usize % 2;
        match self {
            Self::Disaggregated => {
                scenario.engines = Vec::from([Role::Prefill, Role::Decode].map(|role| Engines { role, ..all }));
            }
            Self::CpuTier => {
                scenario.engines[0].model.cpu = Some(CpuTierConfig {
                    blocks: TIER_BLOCKS,
                    store: CpuStorePolicy::OnStore,
                });
            }
            Self::Store => scenario.settings.caches.shared_blocks = Some((ENGINES * TIER_BLOCKS).into()),
            Self::UnknownCapacity => scenario.engines[0].names_capacity = false,
            Self::Stop(how) => {
                let stop = Change::Stop {
                    engine: 0,
                    how,
                    down_s: 30,
                };
                scenario.changes.push((seconds(100), stop));
            }
            Self::Fault(fault) => {
                let fault = Change::Fault {
                    engine: Some(0),
                    fault,
                    lasts: seconds(40),
                };
                scenario.changes.push((seconds(100), fault));
                scenario.settings.finds_stalls = true;
            }
        }
        scenario
    }
}

#[test]
#[ignore = "slow; five minutes in each run"]
fn images_cost_nothing_with_copies_tiers_and_faults() {
    let situations = [
        (Situation::Disaggregated, 3.0),
        (Situation::CpuTier, 1.1),
        (Situation::Store, 1.1),
        (Situation::Stop(Stop::Kill), 2.0),
        (Situation::Stop(Stop::Drain(40)), 0.5),
        (Situation::Fault(Fault::Fail(0.1)), 0.5),
        (Situation::Fault(Fault::Reject), 0.5),
    ];
    let mut gate = Gate::of_search("TWINS");
    for seed in seeds("TWINS", 0..situations.len() as u64) {
        let (situation, crowding) = situations[seed as usize % situations.len()];
        println!("seed {seed}: {situation:?}");
        let is_equal = Original::new(&situation.scenario(seed, crowding)).equals_twin(&[Difference::AsImages]);
        gate.record(seed, Difference::AsImages, Holds::ExceptForOutliers, is_equal.unwrap());
    }
    gate.assert_passes();
}

/// Only complete responses show that a cache of unknown size is full, so the limit begins later.
/// In the last two minutes, images may cost 15 % of the throughput with a tier, and 35 % with caches of unknown size.
#[test]
#[ignore = "slow; five minutes of overload in each run"]
fn images_keep_the_working_set_in_caches_of_unknown_size() {
    let loads = [(Situation::CpuTier, 4.0, 0.85), (Situation::UnknownCapacity, 2.0, 0.65)];
    judge(loads.map(|(situation, crowding, kept_min)| {
        let [text, images] = [false, true].map(|has_images| {
            let served_late = |seed| {
                let mut scenario = situation.scenario(seed, crowding);
                scenario.clients[0].has_images = has_images;
                let world = scenario.run(|_, _| {});
                let served = world.calls.iter().filter(|call| call.is_served());
                served.filter(|call| call.ended > Some(seconds(180))).count() as f64
            };
            served_late(0) + served_late(1)
        });
        (
            images > kept_min * text,
            format!("{situation:?}: {text} served as text in the last two minutes, and {images} as images"),
        )
    }));
}

/// The decode engines' caches keep no conversation for the prefill engines.
#[test]
#[ignore = "slow; five minutes of overload in each run"]
fn decoders_without_prefills_add_nothing_to_the_working_set() {
    for has_images in [false, true] {
        let mut scenario = Situation::Disaggregated.scenario(0, 3.0);
        scenario.clients[0].has_images = has_images;
        for engines in &mut scenario.engines {
            engines.serves_whole = false;
        }
        let hit_rate = Figures::of(&scenario.run(|_, _| {}), 1).hit_rate;
        assert!(hit_rate > 0.9, "{hit_rate:.2}");
    }
}
