//! Connects one ingest core directly to an index, and writes a log of what happens for golden files.

use std::fmt::Write;

use cairn_blocks::{BlockSize, ClusterSeed};
use cairn_index::{Command, IndexState, Op, Reply, SourceSpec, Tier};
use cairn_ingest::{Effect, EventBatch, Millis, ReplayEnd, Source, SourceConfig};
use cairn_testkit::sources;

const SEED: ClusterSeed = ClusterSeed(1);
const TIERS: [Tier; 3] = [Tier::Gpu, Tier::Cpu, Tier::Shared];

pub struct Rig {
    index: IndexState,
    source: Source,
    spec: SourceSpec,
    now: Millis,
    /// Replay requests without a response.
    pending_replays: usize,
    log: String,
}

impl Rig {
    pub fn new(size: u32) -> Self {
        let block_size = BlockSize::new(size).unwrap();
        let config = SourceConfig {
            seed: SEED,
            pool: "pool".into(),
            block_size,
            tiers: TIERS.to_vec(),
            capacity_blocks: 0,
            multimodal: false,
            replay: true,
            events: true,
        };
        let spec = sources::engine("http://engine:8000", "pool", size, &TIERS);
        let mut rig = Self {
            index: IndexState::new(),
            source: Source::new(config, Millis(0)),
            spec,
            now: Millis(0),
            pending_replays: 0,
            log: String::new(),
        };
        rig.apply(&Command::InitCluster {
            cluster: "test".into(),
            seed: SEED,
        });
        rig.register();
        rig
    }

    fn apply(&mut self, command: &Command) -> Reply {
        sources::apply(&mut self.index, command)
    }

    fn register(&mut self) {
        let (_, registration) = sources::register(&mut self.index, self.spec.clone(), self.source.resume());
        self.source.registered(self.now, registration);
    }

    pub fn connect(&mut self) {
        self.source.connected(self.now);
        self.settle();
    }

    /// Connects to an engine whose replay is empty.
    pub fn connect_to_new_engine(&mut self) {
        self.connect();
        self.replay_ended();
    }

    pub fn live(&mut self, batch: EventBatch) {
        self.log_message(&batch, "live");
        self.source.live(self.now, batch);
        self.settle();
    }

    pub fn replayed(&mut self, batch: EventBatch) {
        self.log_message(&batch, "replayed");
        self.source.replayed(self.now, batch);
        self.settle();
    }

    fn log_message(&mut self, batch: &EventBatch, how: &str) {
        writeln!(
            self.log,
            "{how} seq={} events={} rank={:?} rejected={:?}",
            batch.seq,
            batch.events.len(),
            batch.rank,
            batch.refused
        )
        .unwrap();
    }

    pub fn replay_ended(&mut self) {
        self.end(ReplayEnd::Complete);
    }

    /// Lets all pending replay requests fail.
    pub fn replay_failed(&mut self) {
        while self.pending_replays > 0 {
            self.end(ReplayEnd::Failed);
            // The core retries after a delay.
            self.now = self.now.after(250);
            self.source.tick(self.now);
            self.settle();
        }
    }

    fn end(&mut self, end: ReplayEnd) {
        self.pending_replays = self.pending_replays.saturating_sub(1);
        writeln!(self.log, "replay ended: {end:?}").unwrap();
        self.source.replay_ended(self.now, end);
        self.settle();
    }

    /// Executes all effects and applies all batches.
    fn settle(&mut self) {
        loop {
            while let Some(effect) = self.source.poll_effect() {
                match effect {
                    Effect::RequestReplay { from } => {
                        self.pending_replays += 1;
                        writeln!(self.log, "  requests replay from {from}").unwrap();
                    }
                    Effect::Reregister => {
                        writeln!(self.log, "  engine restarted").unwrap();
                        self.register();
                    }
                    Effect::Stop { .. } => panic!("the source must not be fenced"),
                }
            }
            let Some(batch) = self.source.next_batch(self.now).cloned() else {
                return;
            };
            for op in &batch.ops {
                self.log_op(op);
            }
            let (incarnation, seq) = (batch.incarnation, batch.seq);
            let Reply::Batches(outcomes) = self.apply(&Command::Batches(vec![batch])) else {
                panic!("unexpected reply to batches")
            };
            self.source.acked(self.now, incarnation, seq, &outcomes[0]);
        }
    }

    fn log_op(&mut self, op: &Op) {
        match op {
            Op::Store {
                holder,
                anchor_depth,
                skip,
                keys,
                ..
            } => {
                let depth = anchor_depth.0 as usize + keys.len();
                writeln!(
                    self.log,
                    "  store holder={} skip={skip} depths {}..={depth}",
                    holder.0,
                    anchor_depth.0 + skip + 1
                )
            }
            Op::Remove {
                holder, depth, count, ..
            } => {
                writeln!(
                    self.log,
                    "  remove holder={} depths {}..={}",
                    holder.0,
                    depth.0 + 1 - count,
                    depth.0
                )
            }
            Op::Clear { holder } => writeln!(self.log, "  clear holder={}", holder.0),
            Op::SyncState(sync_state) => writeln!(self.log, "  {sync_state:?}"),
        }
        .unwrap();
    }

    /// The log, followed by the final state.
    pub fn summary(&self) -> String {
        let mut out = self.log.clone();
        let id = self.source.registration().unwrap().source;
        let audit = self.index.audit(id).unwrap();
        let expected = self.source.reported();
        for ((holder, digest), expected) in audit.holders.iter().zip(expected) {
            assert_eq!(*digest, expected, "the core and the index must have the same blocks");
            writeln!(
                out,
                "holder {} blocks={} digest={:016x}",
                holder.0, digest.blocks, digest.digest
            )
            .unwrap();
        }
        let stats = self.source.stats();
        writeln!(
            out,
            "engine blocks={:?} quarantined={} unverified={} restarts={} gaps={} lost={}",
            stats.held_blocks, stats.quarantined, stats.unverified, stats.restarts, stats.gaps, stats.lost_batches
        )
        .unwrap();
        let rejected: Vec<_> = stats
            .refused
            .iter()
            .filter(|(_, n)| *n > 0)
            .map(|(r, n)| format!("{}={n}", r.as_str()))
            .collect();
        writeln!(
            out,
            "rejected: {}",
            if rejected.is_empty() {
                "nothing".into()
            } else {
                rejected.join(" ")
            }
        )
        .unwrap();
        writeln!(out, "{:?}\n", self.source.sync_state()).unwrap();
        out
    }
}
