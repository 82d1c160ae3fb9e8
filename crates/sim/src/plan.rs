//! The parameters of a run, drawn from the seed: cluster size, traffic, and kinds and rates of faults.

use cairn_numbers::SplitMix;

/// A deliberate bug, which tests inject to prove that the checks of the invariants work.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Bug {
    /// One index node skips some commands (INV-01).
    NodeSkipsCommand,
    /// Router views skip some log entries of the feed (INV-02).
    ViewSkipsEntry,
    /// Restored snapshots claim an applied index that is one too high (INV-03).
    SnapshotClaimsMore,
    /// The leader acknowledges batches before the commit (INV-04).
    AckBeforeCommit,
    /// Batches of an earlier incarnation are applied as if from the current incarnation (INV-05).
    NoFencing,
    /// Removing a source only expires the lease, so the blocks remain (INV-06).
    RemovalForgotten,
    /// The overlap on the GPU covers the whole prompt, including the last token (INV-07).
    OverlapExceedsPrompt,
    /// Agents don't detect engine restarts (INV-08).
    RestartUnnoticed,
    /// Routers treat all workers as ineligible while the view is stale (INV-10).
    StaleViewRefuses,
    /// The reservation of an aborted request is never released (INV-13).
    AbortLeaks,
    /// The end of a request also releases the reservation of another request (INV-13).
    DoubleRelease,
    /// Agents and routers omit the cache salt from block keys (INV-14).
    SaltIgnored,
    /// A request that the client aborts stays in the router's queue (INV-15).
    AbortStaysQueued,
    /// A request's failure counts against the engine, as if a test had failed too (INV-16).
    FailureIsProof,
    /// Routers keep waiting for an engine that has closed its port (INV-17).
    ClosedPortIgnored,
    /// Routers don't recognise a request that the client repeats (INV-18).
    RepetitionUnnoticed,
    /// Routers take any version of the configuration that their view has, also from a lagging node (INV-19).
    AnyVersionTaken,
    /// Routers order the versions of the configuration by the leaders' clocks (INV-19).
    ClocksTrusted,
    /// Routers that start take the version of any node that has a quorum (INV-20).
    LaggingNodeTrusted,
    /// Routers that start take the version of a backup (INV-20).
    BackupTrusted,
    /// An apply after a restore ignores the revocations that routers know (INV-20).
    RoutersKeysIgnored,
    /// A router that has stopped in order starts without the index (INV-20).
    StoppedRouterStartsAlone,
    /// An apply succeeds without a router that has long been silent (INV-20).
    SilentRouterForgotten,
}

impl Bug {
    /// All bugs.
    pub const ALL: [Self; 23] = [
        Self::NodeSkipsCommand,
        Self::ViewSkipsEntry,
        Self::SnapshotClaimsMore,
        Self::AckBeforeCommit,
        Self::NoFencing,
        Self::RemovalForgotten,
        Self::OverlapExceedsPrompt,
        Self::RestartUnnoticed,
        Self::StaleViewRefuses,
        Self::AbortLeaks,
        Self::DoubleRelease,
        Self::SaltIgnored,
        Self::AbortStaysQueued,
        Self::FailureIsProof,
        Self::ClosedPortIgnored,
        Self::RepetitionUnnoticed,
        Self::AnyVersionTaken,
        Self::ClocksTrusted,
        Self::LaggingNodeTrusted,
        Self::BackupTrusted,
        Self::RoutersKeysIgnored,
        Self::StoppedRouterStartsAlone,
        Self::SilentRouterForgotten,
    ];
}

/// Time from the last fault to the end of a run. The longest recovery is that of an agent that lost the reply to a
/// replay request: the agent retries after 15 s, and the replayed events must then be acknowledged.
const SETTLING_MS: u64 = 17_000;

/// The parameters of a run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// Seed of the random generator.
    pub seed: u64,
    /// Number of engines. Each has one agent at the start.
    pub engines: usize,
    /// Number of index nodes.
    pub nodes: usize,
    /// Number of routers.
    pub routers: usize,
    /// GPU blocks per engine.
    pub gpu_blocks: u32,
    /// CPU-tier blocks per engine. 0: no CPU tier.
    pub cpu_blocks: u32,
    /// Number of batches that an engine keeps for replay.
    pub replay_kept: usize,
    /// Whether engines support replay.
    pub replay: bool,
    /// Time after which no faults occur and all processes recover, in milliseconds.
    pub faults_end_ms: u64,
    /// End of the run, in milliseconds.
    pub end_ms: u64,
    /// Mean interval between requests, in microseconds.
    pub request_every_us: u64,
    /// Mean interval between faults, in milliseconds. 0: no faults.
    pub fault_every_ms: u64,
    /// Share of live event messages that are lost, in percent.
    pub event_loss_percent: u64,
    /// Share of load reports and router frames that are lost, in percent.
    pub load_loss_percent: u64,
    /// Maximum network delay, in microseconds.
    pub delay_us_max: u64,
    /// Bandwidth of each connection to or from an index node, in bytes per second. `None`: no limit.
    pub link_bytes_per_s: Option<u64>,
    /// Sequence slots that agents report for each engine; 0 if routers have to learn the number. With few, requests
    /// wait in the routers' queues.
    pub slots: u32,
    /// Whether a proxy stands before each engine, and answers with status 503 when the engine doesn't.
    pub has_sidecars: bool,
    /// One bit for each router that is a gateway's picker. The others are proxies.
    pub pickers: u64,
    /// Share of requests that every engine fails, in percent.
    pub failing_percent: u64,
    /// Whether an occasional poison request kills every engine that runs the request.
    pub has_poison: bool,
    /// Mean interval between applies of a configuration, in milliseconds. 0: none, and the feature level stays the first.
    pub apply_every_ms: u64,
    /// How often an operator tries to restore a backup. It needs applies.
    pub restores: u32,
    /// The bug to inject, if any.
    pub bug: Option<Bug>,
    /// Whether the trace keeps a line per event.
    pub keep_trace: bool,
}

impl Plan {
    /// Draws the parameters from a seed.
    #[must_use]
    pub fn from_seed(seed: u64) -> Self {
        let mut rng = SplitMix(seed ^ 0x0070_6c61_6e00);
        let faults_end_ms = rng.range(4_000, 7_000);
        // Enough engines to survive a poison request.
        let has_poison = seed % 5 == 2;
        Self {
            seed,
            engines: rng.range(2, 5) as usize + 4 * usize::from(has_poison),
            nodes: 3,
            routers: rng.range(1, 4) as usize,
            gpu_blocks: rng.range(60, 260) as u32,
            cpu_blocks: if rng.happens(40) { rng.range(100, 300) as u32 } else { 0 },
            replay_kept: if rng.happens(30) {
                rng.range(3, 40) as usize
            } else {
                10_000
            },
            replay: rng.happens(85),
            faults_end_ms,
            end_ms: faults_end_ms + SETTLING_MS,
            request_every_us: rng.range(20_000, 80_000),
            fault_every_ms: rng.range(150, 900),
            event_loss_percent: if rng.happens(50) { rng.range(1, 15) } else { 0 },
            load_loss_percent: if rng.happens(50) { rng.range(1, 40) } else { 0 },
            delay_us_max: [500, 3_000, 20_000][rng.index(3)],
            slots: [1, 16, 0][rng.index(3)],
            has_sidecars: rng.happens(40),
            pickers: if rng.happens(50) { rng.draw() } else { 0 },
            failing_percent: [0, 3, 20][rng.index(3)],
            has_poison,
            apply_every_ms: [40, 200, 800][rng.index(3)],
            link_bytes_per_s: rng.happens(30).then(|| rng.range(20_000, 200_000)),
            restores: [0, 0, 1, 3][rng.index(4)],
            bug: None,
            keep_trace: false,
        }
    }

    /// Injects a bug.
    #[must_use]
    pub fn with_bug(mut self, bug: Bug) -> Self {
        self.bug = Some(bug);
        self
    }

    /// Keeps a line per event in the trace.
    #[must_use]
    pub fn traced(mut self) -> Self {
        self.keep_trace = true;
        self
    }
}
