//! Arguments of `cairn replay` for peer fetch.

use cairn_fleet::engine_model::constants::PEER_BYTES_PER_S;
use cairn_replay::Options;
use clap::Args;

/// How engines fetch blocks from each other.
#[derive(Args, Clone, Debug)]
pub struct PeerArgs {
    /// Let engines fetch blocks from each other's CPU tiers. An engine without a tier of its own gets one as large as its GPU cache.
    #[arg(long)]
    pub peer_fetch: bool,
    /// Bandwidth of the peer fetches of each engine, or of each of its ranks, in GB/s. --advise also uses it.
    #[arg(long, value_name = "GB/S", default_value_t = PEER_BYTES_PER_S / 1e9, value_parser = bandwidth)]
    pub peer_bandwidth: f64,
    /// Route by each engine's own caches, and then fetch from any peer that has more, as llm-d does. Without this option,
    /// policies count a peer's blocks as cached.
    #[arg(long, requires = "peer_fetch")]
    fetch_after_routing: bool,
}

impl PeerArgs {
    /// Gives the fleet of `options` these fetches.
    pub fn apply(&self, options: &mut Options, kv_bytes_per_token: u64) {
        options.peer_token_s = kv_bytes_per_token as f64 / (self.peer_bandwidth * 1e9);
        options.fetches_after_routing = self.fetch_after_routing;
    }
}

fn bandwidth(text: &str) -> Result<f64, &'static str> {
    let valid = text.parse().ok().filter(|rate| (0.01..=10_000.0).contains(rate));
    valid.ok_or("use a number from 0.01 to 10000")
}
