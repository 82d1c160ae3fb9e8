//! Converts the loads of priority classes to and from their gRPC messages.

use cairn_index::WorkerId;
use cairn_proto::v1;
use cairn_routing::{ClassLoad, Micros, Need};

pub(super) fn from_proto(load: v1::ClassLoad) -> ClassLoad {
    ClassLoad {
        pool: load.pool,
        class: load.class,
        has_slo: load.has_slo,
        ttft_slo: load.ttft_slo_us.map(Micros),
        waiting: load.waiting,
        running: load.running,
        tokens: load.tokens,
        ended_per_hour: load.ended_per_hour,
        freed_tokens_per_s: load.freed_tokens_per_s,
        work_per_s: load.work_per_s,
        prompt_tokens: load.prompt_tokens,
        peaks: load
            .peaks
            .iter()
            .map(|peak| (WorkerId(peak.worker), peak.tokens))
            .collect(),
        need: load.need.map(|need| Need {
            workers: [need.prefill_workers, need.other_workers],
            shared_prompt_tokens: need.shared_prompt_tokens,
        }),
    }
}

pub(super) fn to_proto(load: ClassLoad) -> v1::ClassLoad {
    let peak = |(WorkerId(worker), tokens)| v1::MemoryPeak { worker, tokens };
    v1::ClassLoad {
        pool: load.pool,
        class: load.class,
        has_slo: load.has_slo,
        ttft_slo_us: load.ttft_slo.map(|slo| slo.0),
        waiting: load.waiting,
        running: load.running,
        tokens: load.tokens,
        ended_per_hour: load.ended_per_hour,
        freed_tokens_per_s: load.freed_tokens_per_s,
        work_per_s: load.work_per_s,
        prompt_tokens: load.prompt_tokens,
        peaks: load.peaks.into_iter().map(peak).collect(),
        need: load.need.map(|need| v1::PoolNeed {
            prefill_workers: need.workers[0],
            other_workers: need.workers[1],
            shared_prompt_tokens: need.shared_prompt_tokens,
        }),
    }
}
