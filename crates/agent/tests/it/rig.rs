//! Connects one ingest core directly to an index, and writes a log of what happens for golden files.

use std::fmt::Write;

use cairn_blocks::ClusterSeed;
use cairn_index::{Op, Tier};
use cairn_ingest::{Effect, EventBatch, ReplayEnd};
use cairn_testkit::rig::{self, Options, Step};

pub struct Rig {
    rig: rig::Rig,
    log: String,
}

impl Rig {
    pub fn new(block_size: u32) -> Self {
        let rig = rig::Rig::new(&Options {
            seed: ClusterSeed(1),
            block_size,
            tiers: vec![Tier::Gpu, Tier::Cpu, Tier::Shared],
            ..Options::default()
        });
        let log = String::new();
        Self { rig, log }
    }

    pub fn connect(&mut self) {
        self.rig.members[0].source.connected(self.rig.now);
        self.settle();
    }

    /// Connects to an engine whose replay is empty.
    pub fn connect_to_new_engine(&mut self) {
        self.connect();
        self.replay_ended();
    }

    pub fn live(&mut self, batch: EventBatch) {
        self.log_message(&batch, "live");
        self.rig.members[0].source.live(self.rig.now, batch);
        self.settle();
    }

    pub fn replayed(&mut self, batch: EventBatch) {
        self.log_message(&batch, "replayed");
        self.rig.members[0].source.replayed(self.rig.now, batch);
        self.settle();
    }

    fn log_message(&mut self, batch: &EventBatch, how: &str) {
        let (seq, events, rank, rejected) = (batch.seq, batch.events.len(), batch.rank, &batch.refused);
        self.log += &format!("{how} seq={seq} events={events} rank={rank:?} rejected={rejected:?}\n");
    }

    pub fn replay_ended(&mut self) {
        self.end(ReplayEnd::Complete);
    }

    /// Lets all pending replay requests fail.
    pub fn replay_failed(&mut self) {
        while !self.rig.members[0].replays.is_empty() {
            self.end(ReplayEnd::Failed);
            // The core retries after a delay.
            self.rig.now = self.rig.now.after(250);
            self.rig.members[0].source.tick(self.rig.now);
            self.settle();
        }
    }

    fn end(&mut self, end: ReplayEnd) {
        self.rig.members[0].replays.pop();
        writeln!(self.log, "replay ended: {end:?}").unwrap();
        self.rig.members[0].source.replay_ended(self.rig.now, end);
        self.settle();
    }

    /// Executes all effects and applies all batches.
    fn settle(&mut self) {
        self.rig
            .settle_and(|step| writeln!(self.log, "  {}", describe(&step)).unwrap());
    }

    /// The log, followed by the final state.
    pub fn summary(&self) -> String {
        let (mut out, source) = (self.log.clone(), &self.rig.members[0].source);
        let audit = self.rig.index.audit(source.registration().unwrap().source).unwrap();
        for ((holder, held), expected) in audit.holders.iter().zip(source.reported()) {
            assert_eq!(*held, expected, "the core and the index must have the same blocks");
            out += &format!(
                "holder {} blocks={} digest={:016x}\n",
                holder.0, held.blocks, held.digest
            );
        }
        let stats = source.stats();
        out += &format!(
            "engine blocks={:?} quarantined={} unverified={} restarts={} gaps={} lost={}\n",
            stats.held_blocks, stats.quarantined, stats.unverified, stats.restarts, stats.gaps, stats.lost_batches
        );
        let counted = stats.refused.iter().filter(|(_, n)| *n > 0);
        let rejected: String = counted.map(|(r, n)| format!(" {}={n}", r.as_str())).collect();
        let rejected = if rejected.is_empty() { " nothing" } else { &rejected };
        format!("{out}rejected:{rejected}\n{:?}\n\n", source.sync_state())
    }
}

fn describe(step: &Step<'_>) -> String {
    match step {
        Step::Effect(Effect::RequestReplay { from }) => format!("requests replay from {from}"),
        Step::Effect(Effect::Reregister) => "engine restarted".into(),
        Step::Effect(Effect::Stop { .. }) => panic!("the source must not be fenced"),
        Step::Op(Op::Store {
            holder,
            anchor_depth,
            skip,
            keys,
            ..
        }) => {
            let (first, last) = (anchor_depth.0 + skip + 1, anchor_depth.0 as usize + keys.len());
            format!("store holder={} skip={skip} depths {first}..={last}", holder.0)
        }
        Step::Op(Op::Remove {
            holder, depth, count, ..
        }) => format!(
            "remove holder={} depths {}..={}",
            holder.0,
            depth.0 + 1 - count,
            depth.0
        ),
        Step::Op(Op::Clear { holder }) => format!("clear holder={}", holder.0),
        Step::Op(Op::SyncState(sync_state)) => format!("{sync_state:?}"),
    }
}
