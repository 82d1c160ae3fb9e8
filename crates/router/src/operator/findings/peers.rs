//! Finds engines that are set up for peer fetch, and can't fetch from each other.

use std::collections::BTreeMap;

use cairn_checks::Check;
use cairn_index::Query;
use cairn_routing::Peer;

use super::list::{Findings, WARNING};
use crate::fleet::cluster::Cluster;
use crate::fleet::pool::{Pool, Worker};
use crate::pipeline::choose::kv_source::peers;

pub(super) fn check(cluster: &Cluster, pool: &Pool, findings: &mut Findings) {
    let Some(family) = pool.dialects().find_map(|dialect| dialect.peer_fetch) else {
        return;
    };
    if !pool.shares_blocks {
        return;
    }
    let tier = family.tier_name;
    let lacks_tier = |worker: &&Worker| {
        let registered = &worker.spec.description.peer_tier;
        registered.address.is_some() && registered.exists == Some(false)
    };
    let lacking = Vec::from_iter(pool.workers.iter().filter(lacks_tier));
    if let Some(first) = lacking.first() {
        let problem = format!(
            "{} of its workers have a peer address but no {tier} tier, so they take no part in peer fetch; one is {}",
            lacking.len(),
            first.name()
        );
        let change = format!("add the {tier} tier to the engines' flags, or remove their `peer_address`");
        findings.add(WARNING, Check::PeerTier, problem, &change);
    }
    if let Some([(one, own), (other, others)]) = unequal_chunks(cluster, pool) {
        let problem = format!(
            "the CPU cache of {one} has chunks of {own} tokens, and that of {other} of {others}, so they can't fetch from each other"
        );
        let change = format!("start all engines with the same {}", family.chunk_settings);
        findings.add(WARNING, Check::PeerChunks, problem, &change);
    }
    let name = |id| Some(pool.workers.iter().find(|worker| worker.id == id)?.name());
    let mut failing = cluster.peer_links.failing();
    failing.retain(|pair| pair.iter().all(|id| pool.has(*id)));
    if let Some((one, other)) = failing.first().and_then(|[one, other]| name(*one).zip(name(*other))) {
        let problem = format!(
            "the peer fetches of {} of its pairs of workers bring nothing, so routers don't expect them; one pair is {one} and {other}",
            failing.len()
        );
        let change = format!(
            "check that `peer_address` is the host and port of each engine's {tier} tier, that the engines reach each other there, and that \
             they have the same {}",
            family.equal_settings
        );
        findings.add(WARNING, Check::PeerFetchFails, problem, &change);
    }
}

/// The names and chunk sizes of two workers that only those sizes keep from fetching.
fn unequal_chunks(cluster: &Cluster, pool: &Pool) -> Option<[(String, u32); 2]> {
    let no_prompt = Query {
        pool: &pool.name,
        keys: &[],
        prompt_tokens: 0,
        block_size: pool.block_size,
        chunks: &[],
    };
    let tiers = cluster.view().index().own_tiers(&no_prompt, 0);
    let mut kinds = BTreeMap::new();
    for (worker, peer, _) in peers(pool, &tiers) {
        let kind = (peer.revision, peer.transfer_domain, peer.chunk_tokens);
        kinds.entry(kind).or_insert((worker, peer));
    }
    let mut pairs = kinds
        .values()
        .flat_map(|one| kinds.values().map(move |other| [one, other]));
    let differ_in_chunks = |one: &Peer, other: &Peer| {
        !one.matches(other)
            && Peer {
                chunk_tokens: 0,
                ..*one
            }
            .matches(other)
    };
    let pair = pairs.find(|[(_, one), (_, other)]| differ_in_chunks(one, other))?;
    Some(pair.map(|(worker, peer)| (worker.name(), peer.chunk_tokens)))
}
