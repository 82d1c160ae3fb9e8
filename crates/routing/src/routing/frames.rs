//! Builds this router's frames, and applies the frames of other routers.

use super::Routing;
use crate::cache::history::MAX_FRAME_PROMPTS;
use crate::cache::overlay::STRIDE;
use crate::{FrameOutcome, MAX_FRAME_QUEUES, Micros, RemoteReservation, RouterFrame, SpeculativePrefix, Work};

/// Maximum number of prefixes in a frame, the newest first: more than a router sends during a prefix's lifetime of one
/// or two seconds, in bursts.
pub const MAX_FRAME_PREFIXES: usize = 128;

/// Maximum number of keys in the speculative prefixes of a frame: 64 KiB on the wire every 50 ms. Older prefixes are left out. The
/// history's prompts may take as much again.
pub const MAX_FRAME_KEYS: usize = 8_192;

pub(super) fn apply(routing: &mut Routing, now: Micros, frame: &RouterFrame) -> FrameOutcome {
    if frame.router == routing.config.router {
        return FrameOutcome::Ignored;
    }
    let fleet = &routing.fleet;
    let outcome = routing.ledger.on_frame(now, frame, |worker| fleet.slot(worker));
    if outcome == FrameOutcome::Applied {
        let prefixes = frame.prefixes.iter().take(MAX_FRAME_PREFIXES + MAX_FRAME_PROMPTS);
        let with_slots = prefixes.filter_map(|p| fleet.slot(p.worker).map(|slot| (slot, p)));
        let in_flight = with_slots.clone().filter(|(_, p)| p.ttl > Micros(0));
        let caches = &mut routing.caches;
        caches
            .speculative
            .replace_router(now, &frame.router, in_flight.take(MAX_FRAME_PREFIXES));
        for (slot, prompt) in with_slots.filter(|(_, p)| p.ttl == Micros(0) && p.stride == STRIDE) {
            caches.approximate.adopt(now, slot, prompt.first, &prompt.keys);
        }
        let hand_overs = frame.hand_overs.iter().take(crate::MAX_FRAME_HAND_OVERS);
        for hand_over in hand_overs.filter(|hand_over| fleet.slot(hand_over.worker).is_some()) {
            routing.hand_overs.on_frame(now, *hand_over);
        }
        for death in frame.deaths.iter().take(crate::MAX_FRAME_DEATHS) {
            routing.health.quarantine.charge(now, *death);
        }
        for size in frame.media_sizes.iter().take(crate::MAX_FRAME_MEDIA_SIZES) {
            routing.media_sizes.adopt(*size);
        }
        for turn in frame.turns.iter().take(crate::MAX_FRAME_TURNS) {
            if turn.phase == crate::Phase::Started && !turn.is_background {
                let previous = routing.caches.conversations.find(turn.previous.as_slice());
                routing.sizer(now).count_turn(turn, previous);
            }
            routing.apply_turn(now, turn);
        }
        routing.fleet.set_class_loads(now, &frame.router, &frame.classes);
        routing.fleet.note_sender(now, frame);
    }
    outcome
}

pub(super) fn build(routing: &mut Routing, now: Micros) -> RouterFrame {
    routing.caches.speculative.expire(now);
    routing.frame_n += 1;
    routing.fleet.sum_up_all_responses(now, &mut routing.ledger);
    let own = routing.ledger.take_own();
    let id_of = |slot| routing.fleet.get(slot).map(|w| w.facts.worker);
    let workers = own.into_iter().filter_map(|(slot, sent_work)| {
        let state = routing.fleet.get(slot)?;
        let mut load = routing.ledger.active_load(now, slot, &state.adapter_slots);
        // Other routers would keep slots for slow uploads, but have to know of them for a drain.
        if !state.facts.draining {
            load = load.without_slow_uploads();
        }
        let own = load.own;
        let has_job = routing.fleet.has_had_job(&state.facts.pool);
        let done = load.head_done_work(&state.speeds);
        Some(RemoteReservation {
            worker: id_of(slot)?,
            requests: own.requests,
            // At least 1 while a prefill is waiting: receivers take 0 for "nothing to prefill".
            prefill_work: own.prefill_work.less(done).max(Work(own.waiting.into())),
            decode_tokens: own.decode_tokens,
            waiting: own.waiting + own.transferring,
            extra_sequences: own.extra_sequences,
            prefill_tokens: own.prefill_tokens,
            done_tokens: load.own_done(&state.speeds),
            sent_work,
            context_tokens: own.context_tokens,
            coming_tokens: own.coming_tokens,
            slack: routing.ledger.own_slack(slot, has_job),
        })
    });
    let untold = routing.caches.approximate.take_untold(MAX_FRAME_KEYS);
    let history = untold.into_iter().filter_map(|part| {
        Some(SpeculativePrefix {
            worker: id_of(part.slot)?,
            keys: part.keys,
            stride: STRIDE,
            first: part.first,
            ttl: Micros(0),
            ready: true,
        })
    });
    let mut room = MAX_FRAME_KEYS;
    let newest = routing.caches.speculative.own_prefixes().take(MAX_FRAME_PREFIXES);
    let fitting = newest.take_while(|own| room.checked_sub(own.keys.len()).map(|left| room = left).is_some());
    let prefixes = fitting.filter_map(|own| {
        Some(SpeculativePrefix {
            worker: id_of(own.slot)?,
            keys: own.keys.clone(),
            stride: STRIDE,
            first: own.first,
            ttl: own.expires.since(now).max(Micros::from_ms(1)),
            ready: own.ready,
        })
    });
    RouterFrame {
        queues: routing.queues.summaries(now).take(MAX_FRAME_QUEUES).collect(),
        classes: routing
            .fleet
            .class_loads(now, |pool| routing.queues.waiting_by_class(pool)),
        router: routing.config.router.clone(),
        boot: routing.config.boot,
        n: routing.frame_n,
        workers: workers.collect(),
        prefixes: prefixes.chain(history).collect(),
        turns: routing.caches.conversations.take_unsent(),
        media_sizes: routing.media_sizes.take_unsent(),
        hand_overs: routing.hand_overs.announced(now),
        deaths: routing.health.quarantine.take_shared(now),
    }
}
