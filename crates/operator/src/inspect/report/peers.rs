//! The workers from which engines have fetched cached blocks.

use cairn_cli::output;
use cairn_router::pages::savings;

use super::cells::{count, head};

/// The table has this many workers, those that have sent the most.
const ROWS_MAX: usize = 16;

pub(super) type Peer = savings::Peer<f64>;

/// Adds the numbers of another router, and sorts the workers by their tokens.
pub(super) fn add(peers: &mut Vec<Peer>, others: Vec<Peer>) {
    for other in others {
        match peers
            .iter_mut()
            .find(|own| (&own.pool, &own.worker) == (&other.pool, &other.worker))
        {
            Some(own) => {
                own.fetches += other.fetches;
                own.empty_fetches += other.empty_fetches;
                own.tokens += other.tokens;
            }
            None => peers.push(other),
        }
    }
    peers.sort_by(|a, b| b.tokens.total_cmp(&a.tokens));
}

pub(super) fn print(peers: &[Peer]) {
    if peers.is_empty() {
        return;
    }
    let mut rows = vec![head(&["POOL", "FETCHED FROM PEER", "FETCHES", "EMPTY", "TOKENS"])];
    for peer in peers.iter().take(ROWS_MAX) {
        let mut row = vec![peer.pool.clone(), peer.worker.clone()];
        row.extend([peer.fetches, peer.empty_fetches, peer.tokens].map(count));
        rows.push(row);
    }
    output::line("");
    output::table(&rows);
    if peers.len() > ROWS_MAX {
        output::line(format!(
            "these are the first {ROWS_MAX} of {} peers; --json has all",
            peers.len()
        ));
    }
}
