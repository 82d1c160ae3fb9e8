//! A batch job next to chat with a TTFT SLO. The defaults follow llm-d's benchmark of Qwen3-8B on two A100s.

use cairn_fleet::engine_model::{ModelConfig, Timing};
use cairn_index::Role;
use cairn_routing::{Claim, Micros};

use crate::scenario::{Arrivals, Client, Dice, Engines, Limit, Scenario};
use crate::world::{Settings, World, seconds};

pub const CHAT: usize = 0;
pub const JOB: usize = 1;
/// The job runs alone for this time. The results cover the time after it.
const LEAD: Micros = seconds(15);

#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Layout {
    Aggregated,
    /// The workers decode, and two further engines compute the prompts.
    Disaggregated,
    /// The workers are the ranks of one DP group.
    Group,
    /// Each second engine has a quarter of the slots and the memory.
    Unequal,
}

#[derive(Clone, Copy, Debug)]
pub struct Load {
    pub seed: u64,
    pub layout: Layout,
    pub workers: u32,
    pub slots: u32,
    pub names_slots: bool,
    pub kv_tokens: u32,
    /// Chat enters through the first router, and the job through the last.
    pub routers: usize,
    /// Whether routers know the chat's class before its first request.
    pub is_configured: bool,
    pub chat: Client,
    pub job: Client,
    /// The requests that the job keeps open, and those of a job that limits itself.
    pub open: u32,
    pub self_limit: u32,
    /// Whether the job's first responses end at different times, as in a job that has run for long.
    pub is_spread: bool,
    pub duration: Micros,
}

#[derive(Clone, Copy, Debug)]
pub struct Figures {
    /// The share of the chat that meets the TTFT SLO.
    pub in_time: f64,
    pub tokens_per_s: f64,
}

impl Load {
    /// Responses of the job have this mean length.
    pub fn new(job_output: u32, chat: Arrivals) -> Self {
        let interactive = Claim {
            class: 10,
            ttft_slo: Some(Micros::from_ms(500)),
            tpot_slo: Some(Micros::from_ms(50)),
            ..Claim::default()
        };
        let batch = Claim {
            class: -10,
            ..Claim::default()
        };
        Self {
            seed: 0,
            layout: Layout::Aggregated,
            workers: 2,
            slots: 64,
            names_slots: true,
            kv_tokens: 480_000,
            routers: 1,
            is_configured: true,
            chat: Client::new(interactive, chat, 280, 128),
            job: Client {
                output: [job_output * 11 / 20, job_output * 33 / 20],
                streamed: false,
                ..Client::new(batch, Arrivals::NONE, 770, 0)
            },
            open: 256,
            self_limit: 96,
            is_spread: true,
            duration: seconds(60),
        }
    }

    /// The same load, with KV memory as the limit.
    pub fn short_of_memory(self) -> Self {
        Self {
            slots: 256,
            kv_tokens: 96_000,
            self_limit: 64,
            ..self
        }
    }

    /// Chat takes up to an eighth of the scarcer resource, and the job that limits itself takes three quarters.
    pub fn draw(seed: u64) -> Self {
        let dice = &mut Dice::new(seed);
        let mut load = Self::new(dice.pick(&[128, 500, 1_000, 2_000]), Arrivals::NONE);
        load.seed = seed;
        load.layout = dice.pick(&[
            Layout::Aggregated,
            Layout::Disaggregated,
            Layout::Group,
            Layout::Unequal,
        ]);
        load.workers = dice.pick(&[2, 2, 4]);
        load.routers = dice.within(1..=2);
        load.is_spread = dice.coin();
        load.job.streamed = dice.coin();
        load.job.prompt = [dice.pick(&[200, 770]); 2];
        load.job.limit = dice.pick(&[Limit::Exact, Limit::Exact, Limit::Most]);
        if dice.chance(0.3) {
            load.job.output = [load.job.output[0] * 20 / 11; 2];
        }
        load.chat.prompt = dice.pick(&[[280, 280], [100, 1_000]]);
        load.chat.output = dice.pick(&[[128, 128], [40, 300]]);
        load.chat.claim.ttft_slo = Some(Micros::from_ms(dice.pick(&[500, 500, 2_000])));
        load.chat.claim.tpot_slo = dice.maybe(0.5, &[Micros::from_ms(50)]);
        let per_worker = dice.pick(&[32, 64]);
        load.slots = per_worker;
        if dice.chance(0.4) {
            load.slots = 256;
            load.kv_tokens = per_worker * (load.job.prompt[0] + (load.job.output[0] + load.job.output[1]) / 2);
        }
        let whole = per_worker * load.workers;
        let places = if load.layout == Layout::Unequal {
            whole * 5 / 8
        } else {
            whole
        };
        load.open = 2 * places;
        load.self_limit = places * 3 / 4;
        let per_s = f64::from(places) * dice.within(0.01..0.035);
        load.chat.arrivals = dice.pick(&[Arrivals::Random(per_s), Arrivals::Waves(per_s, seconds(10))]);
        load.duration = seconds(90);
        load
    }

    fn engines(&self) -> Vec<Engines> {
        let engine = |count: u32, quarters: u32, role: Role, ranks: u32| {
            let model = ModelConfig {
                max_num_seqs: self.slots * quarters / 4,
                gpu_blocks: self.kv_tokens * quarters / 64,
                max_model_len: (self.kv_tokens * quarters / 4 - 64).min(32_768),
                timing: Timing {
                    step_base_s: 0.018,
                    prefill_token_s: 7e-5,
                    prefill_pair_s: 2e-9,
                    decode_sequence_s: 1e-4,
                    decode_context_s: 2e-8,
                    ranks,
                    ..Timing::default()
                },
                ..ModelConfig::default()
            };
            Engines {
                role,
                names_slots: self.names_slots,
                serves_whole: self.seed.is_multiple_of(2),
                ..Engines::new(count as usize, model)
            }
        };
        match self.layout {
            Layout::Aggregated => vec![engine(self.workers, 4, Role::Both, 1)],
            Layout::Disaggregated => vec![engine(2, 4, Role::Prefill, 1), engine(self.workers, 4, Role::Decode, 1)],
            Layout::Group => vec![engine(1, 4, Role::Both, self.workers)],
            Layout::Unequal => [1, 4]
                .map(|quarters| engine(self.workers / 2, quarters, Role::Both, 1))
                .into(),
        }
    }

    pub fn scenario(&self) -> Scenario {
        let gap = Micros(5_000_000 / u64::from(self.open.max(1)));
        let mut job = self.job.through(self.routers - 1);
        job.arrivals = Arrivals::users_within(self.open, seconds(5));
        let mut first_round = Client {
            arrivals: Arrivals::NONE,
            output: [job.output[0] / 4, job.output[0] * 2],
            ..job
        };
        if self.is_spread && self.open > self.self_limit {
            first_round.arrivals = Arrivals::Burst(self.open / 2, gap);
            job.start = Micros(gap.0 * u64::from(self.open / 2));
        }
        let configured = self
            .is_configured
            .then_some((self.chat.claim.class, self.chat.claim.ttft_slo));
        Scenario {
            settings: Settings {
                seed: self.seed,
                routers: self.routers,
                classes: configured.into_iter().collect(),
                ..Settings::default()
            },
            engines: self.engines(),
            clients: vec![self.chat.through(0).after(LEAD), job, first_round],
            changes: Vec::new(),
            duration: LEAD.plus(self.duration),
            spare_routers: 0,
        }
    }

    pub fn run(&self) -> Figures {
        self.measure(&self.scenario()).0
    }

    /// The run of a job that limits itself, behind routers that keep no headroom for a silent class.
    pub fn control(&self) -> Figures {
        let limited = Self {
            open: self.self_limit,
            is_configured: false,
            ..*self
        };
        limited.run()
    }

    pub fn measure(&self, scenario: &Scenario) -> (Figures, World) {
        let generated = |world: &World| world.calls.iter().map(|call| f64::from(call.generated)).sum::<f64>();
        let mut before = None;
        let world = scenario.run(|world, _| {
            if world.now >= LEAD {
                before.get_or_insert_with(|| generated(world));
            }
        });
        let slo = self.chat.claim.ttft_slo.unwrap_or_default();
        let chat = world.calls.iter().filter(|call| call.request.client == CHAT);
        let due = chat.filter(|call| call.arrived.plus(slo) < world.now);
        let in_time = due
            .clone()
            .filter(|call| call.first_byte.is_some_and(|at| at.since(call.arrived) <= slo));
        let figures = Figures {
            in_time: in_time.count() as f64 / due.count().max(1) as f64,
            tokens_per_s: (generated(&world) - before.unwrap()) / self.duration.as_seconds(),
        };
        (figures, world)
    }
}
