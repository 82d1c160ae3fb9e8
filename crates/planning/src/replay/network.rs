//! Arguments of `cairn replay` that make transfer paths slow or broken.

use anyhow::ensure;
use cairn_replay::{Link, Network, Options};
use clap::Args;

/// The network between prefill and decode engines.
#[derive(Args, Clone, Debug)]
pub struct NetworkArgs {
    /// Number of networks, which prefill and decode engines join in turn. Needs --cross-network.
    #[arg(long, value_name = "N", requires = "cross_network", value_parser = clap::value_parser!(u16).range(2..))]
    networks: Option<u16>,
    /// KV transfers between those networks: a factor by which they are slower, `broken`, or `unused` if routers know the networks
    /// and pair engines only inside each.
    #[arg(long, value_name = "FACTOR|broken|unused", requires = "networks", value_parser = cross_network)]
    cross_network: Option<CrossNetwork>,
    /// Make all KV transfers of one engine slower by a factor, or break them; repeat for more. Engines count from 0, and
    /// prefill engines come first.
    #[arg(long, value_name = "ENGINE=FACTOR|broken", value_parser = bad_nic)]
    bad_nic: Vec<(usize, Link)>,
    /// Let decode engines compute the prompt after a failed transfer, like vLLM with kv_load_failure_policy=recompute.
    #[arg(long)]
    recompute: bool,
}

#[derive(Clone, Copy, PartialEq, Debug)]
enum CrossNetwork {
    Used(Link),
    Unused,
}

impl NetworkArgs {
    /// Gives the fleet of `options` this network.
    pub fn apply(&self, options: &mut Options) -> anyhow::Result<()> {
        ensure!(
            options.prefill > 0 || (self.networks.is_none() && self.bad_nic.is_empty() && !self.recompute),
            "--networks, --bad-nic and --recompute change KV transfers, and this fleet has none; give --prefill and --decode"
        );
        for (engine, _) in &self.bad_nic {
            let last = options.engines - 1;
            ensure!(
                *engine <= last as usize,
                "--bad-nic names engine {engine}; give 0 to {last}"
            );
        }
        options.networks_known = self.cross_network == Some(CrossNetwork::Unused);
        options.network = Network {
            networks: self.networks.unwrap_or(0).into(),
            between: match self.cross_network {
                Some(CrossNetwork::Used(link)) => link,
                Some(CrossNetwork::Unused) | None => Link::Sound,
            },
            cards: self.bad_nic.iter().copied().collect(),
            recomputes: self.recompute,
        };
        Ok(())
    }
}

fn cross_network(text: &str) -> Result<CrossNetwork, String> {
    match text {
        "unused" => Ok(CrossNetwork::Unused),
        link => (link.parse().map(CrossNetwork::Used)).map_err(|remedy| format!("{remedy}, or `unused`")),
    }
}

fn bad_nic(text: &str) -> Result<(usize, Link), String> {
    let parts = text
        .split_once('=')
        .and_then(|(engine, link)| Some((engine.parse().ok()?, link)));
    let (engine, link) = parts.ok_or("use an engine's number and its fault, such as 0=broken or 3=10")?;
    Ok((engine, link.parse()?))
}
