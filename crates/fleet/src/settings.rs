//! The settings of a world. Engines and requests carry separate settings.

use cairn_routing::{Micros, PolicyConfig, QueueLimits, TimeLimits};

/// The settings of all routers, and of the control plane between routers and the engines.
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
    /// The configured priority classes; see [`cairn_routing::Setting::Classes`].
    pub classes: Vec<(i32, Option<Micros>)>,
    /// The routers' limits for silent engines, and for requests that kill engines.
    pub time_limits: TimeLimits,
    /// Which requests are split between a prefill and a decode engine.
    pub split: SplitRule,
    /// Whether routers abort queued requests after an abort on all engines.
    pub is_training: bool,
    /// Whether the caller simulates agents, index, health checks and frames. Routers then learn of engines only from the caller, and
    /// from responses. See [`crate::Errand`].
    pub has_control_plane: bool,
    /// Whether agents report the engines' load.
    pub has_agents: bool,
    /// Time between two load reports.
    pub report_interval: Micros,
    /// Whether routers look for stalls in all open requests. If not, routers watch only running streams that have a
    /// TPOT SLO, which saves much time if no engine can hang, and thousands of requests wait in the engines.
    pub finds_stalls: bool,
    /// The caches that engines share, and the delivery of KV events to the routers.
    pub caches: Caches,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            seed: 0,
            routers: 1,
            policy: PolicyConfig::default(),
            queue: Some(QueueLimits::default()),
            classes: Vec::new(),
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

/// The caches that engines share, and the delivery of KV events to the routers.
#[derive(Clone, Copy, Debug)]
pub struct Caches {
    /// Delay between a cache change and the routers' view.
    pub index_lag: Micros,
    /// With a value of N, every Nth batch of KV events is lost for good; 0 for no loss.
    pub lost_one_in: u64,
    /// `None` unless engines with a CPU tier can fetch blocks from each other's tiers.
    pub peer_fetch: Option<PeerSettings>,
    /// Capacity of a store that all engines share, in blocks; `None` if there is none.
    pub shared_blocks: Option<u64>,
    /// Whether that store's changes reach the routers' view. Engines use the store either way.
    pub is_shared_indexed: bool,
    /// Capacity of the tier that the engines of a host share, in blocks; `None` if there is none.
    pub host_blocks: Option<u64>,
    /// Number of consecutive engines that share a host's tier.
    pub engines_per_host: usize,
}

impl Default for Caches {
    fn default() -> Self {
        Self {
            index_lag: Micros::from_ms(30),
            lost_one_in: 0,
            peer_fetch: None,
            shared_blocks: None,
            is_shared_indexed: true,
            host_blocks: None,
            engines_per_host: 1,
        }
    }
}

/// How engines fetch blocks from each other.
#[derive(Clone, Copy, Debug)]
pub struct PeerSettings {
    /// Seconds for which a token occupies the links of both ranks.
    pub token_s: f64,
    /// Whether routers choose by each engine's own caches, and then name any peer that has more, as llm-d does.
    pub after_routing: bool,
}

/// Which requests a fleet with prefill engines splits: a prefill engine computes the prompt, a decode engine generates
/// the output.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum SplitRule {
    /// Requests for which the router expects a gain.
    #[default]
    Auto,
    /// None: decode engines serve all requests.
    Never,
    /// Requests with more than this number of uncached tokens on the decode engine that would serve the whole request.
    Above(u32),
}
