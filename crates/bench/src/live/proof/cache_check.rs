//! Checks that a cache-aware router finds repeated prompts. A router that lacks a flag still serves, but only by load, and a
//! comparison with it would prove nothing.

use std::time::Duration;

use anyhow::bail;
use cairn_cli::output;
use cairn_routing::PolicyConfig;
use futures::future::try_join_all;
use tokio::time::sleep;

use super::fleet::Fleet;
use crate::live::cluster::Front;
use crate::live::targets::Target;
use crate::other_routers::{CacheView, EVENTS_REMEDY};

/// With two engines, a router that guesses passes one check in 300. One miss is allowed.
const PROMPTS: usize = 12;
/// The order of the second requests. No rotation over the engines turns the first order into this one.
const ORDER: [usize; PROMPTS] = [7, 3, 0, 10, 5, 1, 8, 11, 6, 4, 9, 2];
/// Least length of a prompt, in tokens and in blocks.
const PROMPT_TOKENS: u32 = 1_100;
const PROMPT_BLOCKS: u32 = 3;
/// Output length of the first requests. It makes them overlap, so that a router spreads them over the engines.
const OVERLAP_TOKENS: u32 = 16;
/// Time for KV events to reach a router.
const EVENT_DELAY: Duration = Duration::from_secs(1);
/// A new router may still be reading the engines' earlier events, or connecting to their sockets.
const ATTEMPTS: u32 = 4;

/// Whether a target is meant to find cached prompts.
pub fn is_needed(target: &Target<'_>) -> bool {
    view(target).is_some()
}

/// Fails with the remedy if a cache-aware router at `urls` doesn't find repeated prompts.
pub async fn require(target: &Target<'_>, urls: &[String], fleet: &Fleet) -> anyhow::Result<()> {
    let (Some(view), name) = (view(target), target.short_name()) else {
        return Ok(());
    };
    let mut found = 0;
    for _ in 0..ATTEMPTS {
        found = count_found(view, urls, fleet).await?;
        output::note(format!("{name} found {found} of {PROMPTS} repeated prompts"));
        if is_enough(found) {
            return Ok(());
        }
    }
    let remedy = match (&target.front, view) {
        (Front::Cairn(_), _) => {
            "start the engines with KV events that this host can reach; `cairn up --engine URL` and `cairn doctor` name what is missing"
        }
        (Front::Other { .. }, CacheView::Events) => EVENTS_REMEDY,
        (Front::Other { .. }, CacheView::Requests) => {
            "check its options in --compare, and that this host has a CPU to spare"
        }
    };
    bail!("{name} found only {found} of {PROMPTS} repeated prompts, so it doesn't know the caches; {remedy}")
}

/// Whether a router still finds repeated prompts; true for one that isn't meant to.
pub async fn still_passes(target: &Target<'_>, urls: &[String], fleet: &Fleet) -> anyhow::Result<bool> {
    match view(target) {
        Some(view) => Ok(is_enough(count_found(view, urls, fleet).await?)),
        None => Ok(true),
    }
}

fn is_enough(found: usize) -> bool {
    found + 1 >= PROMPTS
}

fn view(target: &Target<'_>) -> Option<CacheView> {
    use PolicyConfig as P;
    if let Front::Other { setting, .. } = &target.front {
        return CacheView::of(setting);
    }
    match super::policy(target)? {
        P::Kv(_) | P::MaxHit(_) | P::Lmetric(_) | P::Sticky(_) => Some(CacheView::Events),
        // These read no cache, so no flag of an engine can blind them.
        P::Random(_) | P::RoundRobin(_) | P::LeastRequests(_) | P::LeastTokens(_) => None,
        P::Session(_) | P::Prefix(_) | P::Chwbl(_) => None,
    }
}

/// Sends new prompts twice, and counts the second requests that hit.
async fn count_found(view: CacheView, routers: &[String], fleet: &Fleet) -> anyhow::Result<usize> {
    let tokens = PROMPT_TOKENS.max(PROMPT_BLOCKS * fleet.block_size);
    let tokens = tokens.min(fleet.tokens_max() - OVERLAP_TOKENS);
    let prompts = [(); PROMPTS].map(|()| fleet.prompts.unique_twice(tokens, [OVERLAP_TOKENS, 1]));
    // A router that follows events must find prompts that it has never seen. Remembering its own requests isn't enough.
    let first_stops = match view {
        CacheView::Events => fleet.urls(),
        CacheView::Requests => routers.to_vec(),
    };
    let first = prompts.iter().zip(first_stops.iter().cycle());
    try_join_all(first.map(|([body, _], url)| fleet.prompts.send(url, body.clone()))).await?;
    sleep(EVENT_DELAY).await;

    let mut found = 0;
    for (at, url) in ORDER.into_iter().zip(routers.iter().cycle()) {
        let response = fleet.prompts.send(url, prompts[at][1].clone()).await?;
        found += usize::from(response.cached_tokens >= u64::from(tokens / 2));
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_robin_passes_on_no_fleet() {
        for engines in 2..=64 {
            for offset in 0..engines {
                let turns = ORDER.iter().enumerate();
                let found = turns.filter(|(turn, at)| (turn + offset) % engines == *at % engines);
                assert!(!is_enough(found.count()), "{engines} engines, from {offset}");
            }
        }
    }
}
