//! The settings of a world. Those of an engine come with the engine, and those of a request with the request.

use cairn_routing::{Micros, PolicyConfig, QueueLimits, TimeLimits};

/// The settings of all routers, and of what connects them with the engines.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Seed of all random numbers.
    pub seed: u64,
    /// Number of routers.
    pub routers: usize,
    /// The policy of every pool.
    pub policy: PolicyConfig,
    /// `None` if routers send each request at once.
    pub queue: Option<QueueLimits>,
    /// The routers' limits for silent engines, and for requests that kill engines.
    pub time_limits: TimeLimits,
    /// Which requests are split between a prefill and a decode engine.
    pub split: SplitRule,
    /// Whether routers end their waiting requests when all engines have aborted theirs.
    pub is_training: bool,
    /// Whether the caller simulates agents, index, health checks and frames. Routers then learn of engines only from the caller, and
    /// from responses. See [`crate::Errand`].
    pub has_control_plane: bool,
    /// Whether agents report the engines' load.
    pub has_agents: bool,
    /// Time between two of those reports.
    pub report_interval: Micros,
    /// Whether routers look for stalls in all open requests. If not, they watch only running streams that have a target for their
    /// tokens. That saves much time if no engine can hang, and thousands of requests wait in the engines.
    pub finds_stalls: bool,
    /// The caches between engines, and the way of KV events to the routers.
    pub caches: Caches,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            seed: 0,
            routers: 1,
            policy: PolicyConfig::default(),
            queue: Some(QueueLimits::default()),
            time_limits: TimeLimits::default(),
            split: SplitRule::Auto,
            is_training: false,
            has_control_plane: false,
            has_agents: true,
            report_interval: Micros::from_ms(250),
            finds_stalls: true,
            caches: Caches::default(),
        }
    }
}

/// The caches between engines, and the way of KV events to the routers.
#[derive(Clone, Copy, Debug)]
pub struct Caches {
    /// Time from a change of a cache until routers know of it.
    pub index_lag: Micros,
    /// One in so many batches of KV events is lost for good; 0 for none.
    pub lost_one_in: u64,
    /// Whether an engine can fetch blocks from the GPU cache of another one.
    pub peer_fetch: bool,
    /// Capacity of a store that all engines share, in blocks; `None` if there is none.
    pub shared_blocks: Option<u64>,
    /// Capacity of the tier that the engines of a host share, in blocks; `None` if there is none.
    pub host_blocks: Option<u64>,
    /// So many consecutive engines share such a tier.
    pub engines_per_host: usize,
}

impl Default for Caches {
    fn default() -> Self {
        Self {
            index_lag: Micros::from_ms(30),
            lost_one_in: 0,
            peer_fetch: false,
            shared_blocks: None,
            host_blocks: None,
            engines_per_host: 1,
        }
    }
}

/// Which requests a fleet with prefill engines splits: a prefill engine computes the prompt, a decode engine generates
/// the output.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum SplitRule {
    /// Those for which the router expects a gain.
    #[default]
    Auto,
    /// None: decode engines serve all requests.
    Never,
    /// Those with more than this many uncached tokens on the decode engine that would serve them whole.
    Above(u32),
}
