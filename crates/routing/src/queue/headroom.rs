//! Whether a request would take the slots or the KV memory that a worker keeps free for higher priority classes.

use super::fit::{AdmissionRequest, Contention};
use super::view::WorkerView;

/// An idle worker admits any request, and so does any worker for a starved request of a class that gets little (INV-15).
pub(super) fn takes_headroom(request: &AdmissionRequest, worker: &WorkerView, contention: &Contention<'_>) -> bool {
    let Some(headroom) = worker.headroom else {
        return false;
    };
    let in_flight = worker.load.in_flight();
    if in_flight == 0 || (request.precedence.is_starved && !headroom.is_served) {
        return false;
    }
    let requests = if leaves_next_place(worker, contention) { 2 } else { 1 };
    let size = request.size;
    let takes_slots = match worker.slots {
        // One request may exceed the probe. A request with many choices could otherwise never raise it.
        0 => worker
            .load
            .report_age
            .and(headroom.probed_slots)
            .is_some_and(|slots| f64::from(in_flight + requests) > slots),
        slots => f64::from(in_flight + requests * size.sequences.get()) > f64::from(slots) - headroom.kept.slots,
    };
    let own_tokens = f64::from(size.start_tokens) + f64::from(size.sequences.get()) * headroom.output_tokens;
    let used_tokens = headroom.peak_tokens.max(worker.used_tokens() as f64);
    let tokens = used_tokens + f64::from(requests) * own_tokens + headroom.kept.tokens;
    takes_slots || (worker.capacity_tokens > 0 && tokens > worker.capacity_tokens as f64)
}

/// Requests wait in other routers, which have fewer requests on the worker. A router learns first when its own request
/// ends, and would otherwise keep each place for ever.
fn leaves_next_place(worker: &WorkerView, contention: &Contention<'_>) -> bool {
    let load = &worker.load;
    contention.other_queues > 0 && u64::from(load.own.requests) * contention.other_routers > load.others.requests.into()
}
