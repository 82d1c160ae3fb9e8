//! Frames between routers: builds this router's, and applies those of others.

use super::Routing;
use crate::overlay::STRIDE;
use crate::{FrameOutcome, Micros, RemoteReservation, RouterFrame, SpeculativePrefix};

/// Maximum number of prefixes in a frame, the newest first: more than a router sends during their lifetime of one or
/// two seconds, in bursts.
pub const MAX_FRAME_PREFIXES: usize = 128;

/// Maximum number of keys in all prefixes of a frame: 64 KiB on the wire every 50 ms. Older prefixes are left out.
pub const MAX_FRAME_KEYS: usize = 8_192;

pub(super) fn apply(routing: &mut Routing, now: Micros, frame: &RouterFrame) -> FrameOutcome {
    if frame.router == routing.config.router {
        return FrameOutcome::Ignored;
    }
    let fleet = &routing.fleet;
    let outcome = routing.ledger.on_frame(now, frame, |worker| fleet.slot(worker));
    if outcome == FrameOutcome::Applied {
        let prefixes = frame.prefixes.iter().take(MAX_FRAME_PREFIXES);
        let with_slots = prefixes.filter_map(|p| fleet.slot(p.worker).map(|slot| (slot, p)));
        routing.speculative.replace_router(now, &frame.router, with_slots);
        for death in frame.deaths.iter().take(crate::MAX_FRAME_DEATHS) {
            routing.quarantine.charge(now, *death);
        }
        for turn in frame.turns.iter().take(crate::MAX_FRAME_TURNS) {
            routing.apply_turn(now, turn);
            if let Some(state) = routing.fleet.by_id_mut(turn.worker).filter(|_| !turn.has_ended) {
                let time_us = (turn.prefill_us as f64 / state.pace.slowdown) as u64;
                state.others_us = state.others_us.saturating_add(time_us);
            }
        }
    }
    outcome
}

pub(super) fn build(routing: &mut Routing, now: Micros) -> RouterFrame {
    routing.speculative.expire(now);
    routing.frame_n += 1;
    let id_of = |slot| routing.fleet.get(slot).map(|w| w.facts.worker);
    let workers = routing.ledger.own().filter_map(|(slot, own)| {
        let state = routing.fleet.get(slot)?;
        let done_us = super::candidates::head_done_us(state, &routing.ledger.load(now, slot));
        let done = done_us * 1_000 / u64::from(state.learned_speeds.current().prefill_ns_per_token.max(1));
        Some(RemoteReservation {
            worker: id_of(slot)?,
            requests: own.requests,
            // At least 1 while a prefill is waiting: receivers take 0 for "nothing to prefill".
            prefill_tokens: own.prefill_work.saturating_sub(done).max(u64::from(own.waiting)),
            decode_tokens: own.decode_tokens,
        })
    });
    let mut room = MAX_FRAME_KEYS;
    let prefixes = routing
        .speculative
        .own_prefixes(MAX_FRAME_PREFIXES)
        .take_while(|(_, keys, _)| match room.checked_sub(keys.len()) {
            Some(left) => {
                room = left;
                true
            }
            None => false,
        })
        .filter_map(|(slot, keys, own)| {
            let worker = id_of(slot)?;
            Some(SpeculativePrefix {
                worker,
                keys: keys.to_vec(),
                stride: STRIDE,
                first: own.first,
                ttl: own.expires.since(now),
                ready: own.ready,
            })
        });
    RouterFrame {
        router: routing.config.router.clone(),
        boot: routing.config.boot,
        n: routing.frame_n,
        workers: workers.collect(),
        prefixes: prefixes.collect(),
        turns: routing.conversations.take_unsent(),
        deaths: routing.quarantine.take_shared(now),
    }
}
