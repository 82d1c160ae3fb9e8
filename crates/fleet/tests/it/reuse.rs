//! Compares the cached tokens that Cairn predicts with those that an engine reports, for engines that don't simply reuse the
//! longest cached prefix.

use std::sync::Arc;

use cairn_blocks::{BlockSize, Token};
use cairn_fleet::engine_model::{
    CacheEvent, Completion, CpuStorePolicy, CpuTierConfig, EngineModel, Medium, Micros, ModelConfig, Request, RequestId,
};
use cairn_index::{IndexState, SourceSpec, SyncState, Tier};
use cairn_ingest::{
    Effect, EngineEvent, EngineHash, EngineReuse, EventBatch, Millis, Removed, ReplayEnd, Source, SourceConfig,
    SpecKind, Stored,
};
use cairn_testkit::rig::{self, POOL, SEED};
use cairn_testkit::sources;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

const BLOCK: u32 = 16;
const NOW: Millis = Millis(1_000);
/// A window that needs one block. Layers with this window cache like Mamba layers, and their events name them as Mamba.
const STATE: u32 = 2;

/// An engine whose events reach an index through a source.
struct Rig {
    config: ModelConfig,
    engine: EngineModel,
    /// Whether events of the CPU tier have tokens and all hashes of a chunk.
    is_described: bool,
    source: Source,
    spec: SourceSpec,
    /// What the registration says.
    reuse: EngineReuse,
    index: IndexState,
    now: Micros,
    /// All messages of the engine.
    log: Vec<EventBatch>,
}

impl Rig {
    fn new(config: ModelConfig, is_described: bool) -> Self {
        let mut rig = Self {
            engine: EngineModel::new(config).unwrap(),
            config,
            is_described,
            source: Source::new(source_config(), NOW),
            spec: sources::engine("http://engine:8000", POOL, BLOCK, &[Tier::Gpu, Tier::Cpu]),
            reuse: EngineReuse::default(),
            index: sources::new_index(SEED),
            now: Micros(0),
            log: Vec::new(),
        };
        rig.register();
        rig.source.connected(NOW);
        rig.settle();
        rig
    }

    fn register(&mut self) {
        self.reuse = self.source.reuse();
        let mut spec = self.spec.clone();
        self.reuse.describe(&mut spec);
        let resume = self.source.resume();
        let registered = sources::register(&mut self.index, spec, resume);
        self.source.registered(NOW, registered.into());
    }

    /// Does what an agent does after each message.
    fn settle(&mut self) {
        while let Some(effect) = self.source.poll_effect() {
            let Effect::RequestReplay { from } = effect else {
                panic!("{effect:?}")
            };
            for batch in self.log.iter().skip(from as usize) {
                self.source.replayed(NOW, batch.clone());
            }
            self.source.replay_ended(NOW, ReplayEnd::Complete);
        }
        if self.source.reuse() != self.reuse {
            self.register();
        }
        while let Some(batch) = self.source.next_batch(NOW).cloned() {
            let (incarnation, seq) = (batch.incarnation, batch.seq);
            let outcome = sources::push(&mut self.index, batch);
            self.source.acked(NOW, incarnation, seq, &outcome);
        }
    }

    /// Restarts the agent from its checkpoint.
    fn restart_agent(&mut self) {
        let checkpoint = self.source.checkpoint();
        self.source = Source::restore(source_config(), NOW, &checkpoint).unwrap();
        self.register();
        self.source.connected(NOW);
        self.settle();
    }

    fn predicted(&self, prompt: &[Token]) -> u32 {
        let keys = rig::keys(prompt);
        let found = sources::overlaps(&self.index, POOL, BlockSize::DEFAULT, &keys, prompt.len() as u32);
        found[0].overlap.total()
    }

    /// Serves a request. Returns the cached tokens that the engine reports.
    fn serve(&mut self, id: u64, prompt: &[Token], output: &[Token]) -> u32 {
        let request = Request::new(RequestId(id), prompt.to_vec(), Completion::Tokens(Arc::from(output)));
        self.engine.submit(self.now, request).unwrap();
        let mut cached = None;
        loop {
            let out = self.engine.step(self.now);
            for batch in out.batches {
                let events = batch.events.into_iter().map(|event| self.convert(event)).collect();
                let seq = self.log.len() as u64;
                let batch = EventBatch {
                    seq,
                    content: seq,
                    ts: seq as f64,
                    events,
                    ..EventBatch::default()
                };
                self.log.push(batch.clone());
                self.source.live(NOW, batch);
                self.settle();
            }
            let finish = out.outputs.into_iter().find_map(|output| output.finish);
            cached = cached.or(finish.map(|finish| finish.cached.total()));
            match out.next_wakeup {
                Some(at) => self.now = at,
                None => return cached.unwrap(),
            }
        }
    }

    /// The event as vLLM sends it.
    fn convert(&self, event: CacheEvent) -> EngineEvent {
        let has_windows = self.config.sliding_window > 0;
        let group = |medium| Some(u32::from(has_windows && medium != Medium::GpuWindow));
        let chunk = self.config.cpu_chunk as usize;
        let hashes = |list: &[cairn_fleet::engine_model::EngineHash], medium| {
            let names_last_only = medium == Medium::Cpu && !self.is_described;
            let step = if names_last_only { chunk } else { 1 };
            list.chunks(step)
                .map(|part| EngineHash(part.last().unwrap().0))
                .collect()
        };
        let tier = |medium| match medium {
            Medium::Gpu | Medium::GpuWindow => cairn_ingest::Medium::Gpu,
            Medium::Cpu => cairn_ingest::Medium::Cpu,
        };
        match event {
            CacheEvent::Stored {
                hashes: list,
                parent,
                tokens,
                medium,
                ..
            } => {
                let has_tokens = medium != Medium::Cpu || self.is_described;
                let is_window = medium == Medium::GpuWindow;
                EngineEvent::Stored(Stored {
                    hashes: hashes(&list, medium),
                    parent: parent.filter(|_| has_tokens).map(|hash| EngineHash(hash.0)),
                    tokens: if has_tokens { tokens } else { Vec::new() },
                    block_size: if has_tokens { BLOCK } else { 0 },
                    medium: tier(medium),
                    group: group(medium),
                    spec_kind: match (has_tokens, is_window, self.config.sliding_window) {
                        (false, _, _) => SpecKind::Unsaid,
                        (true, false, _) => SpecKind::Full,
                        (true, true, STATE) => SpecKind::State,
                        (true, true, _) => SpecKind::Window,
                    },
                    sliding_window: Some(self.config.sliding_window).filter(|window| is_window && *window != STATE),
                    has_extra_keys: medium != Medium::Cpu,
                    ..Stored::default()
                })
            }
            CacheEvent::Removed { hashes: list, medium } => EngineEvent::Removed(Removed {
                hashes: hashes(&list, medium),
                medium: tier(medium),
                group: group(medium),
                ..Removed::default()
            }),
            CacheEvent::Cleared => EngineEvent::Cleared,
        }
    }
}

fn source_config() -> SourceConfig {
    rig::config(&rig::Options::default())
}

fn model() -> ModelConfig {
    ModelConfig {
        block_size: BLOCK,
        gpu_blocks: 401,
        max_model_len: 3_000,
        max_batched_tokens: 512,
        ..ModelConfig::default()
    }
}

fn with_cpu(chunk: u32) -> ModelConfig {
    ModelConfig {
        gpu_blocks: 201,
        cpu: Some(CpuTierConfig {
            blocks: 600,
            store: CpuStorePolicy::OnStore,
        }),
        cpu_chunk: chunk,
        ..model()
    }
}

/// Fresh tokens, or the start of an earlier conversation with fresh tokens after it.
fn prompt(rng: &mut SmallRng, earlier: &[Vec<Token>]) -> Vec<Token> {
    let mut prompt = Vec::new();
    if !earlier.is_empty() && rng.random_bool(0.85) {
        let from = &earlier[rng.random_range(earlier.len().saturating_sub(12)..earlier.len())];
        let kept = if rng.random_bool(0.5) {
            from.len()
        } else {
            rng.random_range(1..=from.len())
        };
        prompt.extend_from_slice(&from[..kept]);
    }
    let fresh = if rng.random_bool(0.1) {
        0
    } else {
        rng.random_range(1..150)
    };
    prompt.extend((0..fresh).map(|_| rng.random_range(0..50_000u32)));
    prompt.truncate(1_800);
    if prompt.is_empty() {
        prompt.push(1);
    }
    prompt
}

/// Serves random conversations. From the `learned`-th request on, each prediction must equal what the engine reports.
/// With EAGLE or chunks, up to 20 earlier predictions may be wrong, or 40 with a sliding window too.
fn check(name: &str, config: ModelConfig, is_described: bool, learned: usize) -> Rig {
    let mut last = None;
    for seed in 0..12 {
        let mut rng = SmallRng::seed_from_u64(seed);
        let mut rig = Rig::new(config, is_described);
        let mut earlier: Vec<Vec<Token>> = Vec::new();
        let (mut hits, mut shorter) = (0, 0);
        for id in 0..250 {
            let prompt = prompt(&mut rng, &earlier);
            let output: Vec<Token> = (0..rng.random_range(1..60))
                .map(|_| rng.random_range(0..50_000))
                .collect();
            let predicted = rig.predicted(&prompt);
            let on_gpu = rig.engine.gpu_prefix(&prompt, None, None) as u32;
            let reported = rig.serve(id as u64, &prompt, &output);
            if id >= learned {
                let length = prompt.len();
                assert_eq!(
                    predicted, reported,
                    "{name}, seed {seed}, request {id} of {length} tokens, {on_gpu} on the GPU"
                );
                hits += u32::from(reported > 0);
                shorter += u32::from(reported + BLOCK < on_gpu);
            }
            earlier.push(prompt.into_iter().chain(output).collect());
            if id == 150 {
                rig.restart_agent();
            }
        }
        assert!(hits > 80, "{name}, seed {seed}: only {hits} hits");
        if config.sliding_window > 0 {
            assert!(
                shorter > 20,
                "{name}, seed {seed}: only {shorter} hits were shorter than the cached prefix"
            );
        }
        last = Some(rig);
    }
    last.unwrap()
}

#[test]
fn prediction_equals_report_without_special_rules() {
    check("ordinary", model(), true, 0);
    check("CPU tier", with_cpu(1), false, 0);
}

#[test]
fn prediction_equals_report_with_eagle() {
    let eagle = ModelConfig { eagle: true, ..model() };
    let rig = check("EAGLE", eagle, true, 20);
    assert_eq!(rig.reuse.rule.recomputed_tokens, BLOCK);
    assert_eq!(rig.source.sync_state(), SyncState::Exact);
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn prediction_equals_report_with_sliding_windows() {
    for sliding_window in [STATE, 16, 100, 512] {
        let windows = ModelConfig {
            sliding_window,
            ..model()
        };
        let rig = check("sliding window", windows, true, 0);
        assert!(rig.reuse.rule.sparse);
        assert_eq!(rig.source.sync_state(), SyncState::Exact);
    }
}

#[test]
fn long_prompts_with_sliding_windows_are_predicted() {
    let mut rig = Rig::new(
        ModelConfig {
            sliding_window: 128,
            gpu_blocks: 40_001,
            max_model_len: 200_000,
            max_batched_tokens: 8_192,
            ..model()
        },
        true,
    );
    let prompt: Vec<Token> = (0..150_000).collect();
    assert_eq!(rig.serve(0, &prompt, &[1]), 0);
    // The index knows the 9,000 blocks before the end, but not as cached ones.
    for (kept, expected) in [(150_000, 149_984), (149_990, 149_984), (149_000, 0), (32_768, 0)] {
        let mut next = prompt[..kept].to_vec();
        next.extend([7; 100]);
        assert_eq!(rig.predicted(&next), expected, "{kept} tokens");
    }
    let longer = [&prompt[..], &[7; 100]].concat();
    assert_eq!(rig.serve(1, &longer, &[1]), 149_984);
}

#[test]
fn prediction_equals_report_with_sliding_windows_and_eagle() {
    let both = ModelConfig {
        sliding_window: 100,
        eagle: true,
        ..model()
    };
    check("sliding window with EAGLE", both, true, 40);
}

#[test]
fn prediction_equals_report_with_offloading_in_chunks() {
    for is_described in [false, true] {
        let rig = check("chunks", with_cpu(4), is_described, if is_described { 0 } else { 10 });
        assert_eq!(rig.reuse.cpu_chunk, Some(4 * BLOCK));
        let eagle = ModelConfig {
            eagle: true,
            ..with_cpu(4)
        };
        check("chunks with EAGLE", eagle, is_described, 20);
    }
}
