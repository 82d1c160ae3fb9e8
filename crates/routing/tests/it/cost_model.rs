//! Properties of the cost model and of the `kv` policy.

use crate::fixtures::{Drive, core, request, whole, workers};
use cairn_index::WorkerId;
use cairn_routing::{AttemptResult, DEFAULT_SPEEDS, Inputs, Micros, RequestFacts, ResponseEvent, Reuse, Speeds};
use proptest::prelude::*;

fn inputs() -> impl Strategy<Value = Inputs> {
    let reuse = (0..20_000u32, 0..20_000u32, 0..20_000u32, 0..20_000u32, 0..20_000u32);
    let load = (0..50u32, 0..50u32, 0..200_000u64, 0..2_000_000u64, 0..400_000u64);
    let limits = (0..64u32, 0..2_000_000u64, 0..1_025u32, any::<bool>(), 0..1_025u32);
    let speeds = (
        100..100_000u32,
        100..1_000_000u32,
        1..200_000u32,
        1..200_000u32,
        1..200_000u32,
    );
    (1..40_000u32, reuse, load, limits, speeds).prop_map(|(prompt, r, l, m, s)| Inputs {
        adapter_slot_us: 0,
        done_tokens: 0,
        copies_cost: r.2 % 4 == 0,
        risk: cairn_routing::Risk::default(),
        group: None,
        slowdown_us: 0,
        queued_tokens: l.2 / 2,
        step_us: 16_000 + 100 * l.0,
        token_us: 30_000,
        batch_us: l.3,
        pause_percent: 6 * l.0,
        memory_ns_per_token: s.2,
        prompt_tokens: prompt,
        expected_output: 128,
        gpu_tokens: r.0,
        cpu_tokens: r.1,
        shared_tokens: if r.2 % 4 == 0 { 0 } else { r.2 },
        inferred_tokens: 0,
        peer_tokens: r.3,
        speculative_tokens: if r.4 % 3 == 0 { r.4 } else { 0 },
        trust: m.4,
        in_flight: l.0 + l.1,
        waiting: l.1,
        queued_work: l.2,
        head_done_us: l.3,
        context_tokens: l.4,
        max_num_seqs: m.0,
        capacity_tokens: m.1,
        kv_usage: m.2,
        freed_tokens: l.2 / 9,
        unexplained_tokens: l.4 / 7,
        full_for_us: (r.4 % 7 == 0).then_some(Micros(l.3)),
        stale: m.3,
        since_chosen: 1,
        recent_work: 0,
        load_penalty_percent: 100,
        fetch_penalty_percent: 50,
        replication_credit_us: if r.4 % 5 == 0 { u64::from(r.3) * 10 } else { 0 },
        speeds: Speeds {
            prefill_start_us: s.0,
            prefill_ns_per_token: s.1,
            cpu_ns_per_token: s.2,
            shared_ns_per_token: s.3,
            transfer_start_us: 5_000,
            transfer_ns_per_token: s.4,
            service_us: 1_000_000,
            ..DEFAULT_SPEEDS
        },
    })
}

/// Greatest rounding error: work is rounded to whole tokens, and each term to whole microseconds.
fn rounding(i: &Inputs) -> u64 {
    u64::from(i.speeds.prefill_ns_per_token) * (2 + u64::from(i.pause_percent.div_ceil(100))) / 1_000 + 4
}

/// The exception to INV-11. A loaded token pays a penalty of at least 8 µs, which on very fast models exceeds the cost of its prefill.
/// Alone, such a load is never chosen. But it can be part of a fetch that is worth its cost, because a fetch takes the whole prefix.
fn penalty_of_further_loads(i: &Inputs, tokens: u32) -> u64 {
    let is_fast = i.speeds.prefill_ns_per_token < 6_100;
    u64::from(is_fast && i.terms().fetch_us > 0) * 8 * u64::from(tokens)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 3_000, failure_persistence: None, ..ProptestConfig::default() })]

    /// INV-11: at equal load, more cached tokens in any tier never cost more, except for rounding and fetches on very fast models.
    #[test]
    fn more_cached_tokens_never_cost_more(i in inputs(), tier in 0..5, more in 1..20_000u32) {
        let mut better = i;
        let tokens = match tier {
            0 => &mut better.gpu_tokens,
            1 => &mut better.cpu_tokens,
            2 => &mut better.shared_tokens,
            3 => &mut better.peer_tokens,
            _ => &mut better.speculative_tokens,
        };
        *tokens += more;
        let allowed = rounding(&i) + penalty_of_further_loads(&i, more);
        prop_assert!(better.terms().cost().0 <= i.terms().cost().0 + allowed, "{:?}\n{:?}", i.terms(), better.terms());
    }

    /// INV-11: a token in a nearer tier never costs more.
    #[test]
    fn nearer_tier_never_costs_more(i in inputs(), moved in 1..5_000u32) {
        let mut slow = i;
        slow.speeds.shared_ns_per_token = slow.speeds.cpu_ns_per_token.max(slow.speeds.shared_ns_per_token);
        let moved = moved.min(slow.shared_tokens);
        let mut near = slow;
        near.shared_tokens -= moved;
        near.cpu_tokens += moved;
        prop_assert!(near.terms().cost().0 <= slow.terms().cost().0 + rounding(&i));
        let moved = moved.min(near.cpu_tokens);
        let mut nearer = near;
        nearer.cpu_tokens -= moved;
        nearer.gpu_tokens += moved;
        prop_assert!(nearer.terms().cost().0 <= near.terms().cost().0 + rounding(&i));
    }

    /// More load of any kind never lowers the cost.
    #[test]
    fn more_load_never_costs_less(i in inputs(), kind in 0..6, more in 1..1_000u32) {
        let mut busier = i;
        match kind {
            0 => busier.in_flight += more,
            1 => { busier.queued_work += u64::from(more); busier.queued_tokens += u64::from(more); }
            2 => { busier.waiting += more; busier.in_flight += more; }
            3 => busier.kv_usage = (busier.kv_usage + more).min(1_024),
            4 => busier.unexplained_tokens += u64::from(more),
            _ => busier.context_tokens += u64::from(more),
        }
        prop_assert!(busier.terms().cost() >= i.terms().cost());
    }

    /// INV-07: reuse never exceeds the prompt, and the last token is always computed.
    #[test]
    fn reuse_never_exceeds_the_prompt(i in inputs()) {
        let terms = i.terms();
        prop_assert!(terms.new_tokens >= 1 && terms.new_tokens <= i.prompt_tokens);
    }
}

#[test]
fn cpu_copy_wins_only_if_no_gpu_has_the_prefix() {
    let mut routing = core(1, &workers(3));
    let cpu_only = |w: WorkerId| Reuse {
        cpu: if w.0 == 1 { 4_000 } else { 0 },
        ..Reuse::default()
    };
    let choice = routing.choose(Micros(0), &request(4_100), &cpu_only).unwrap();
    assert_eq!(whole(&choice), WorkerId(1));
    assert!(choice.terms.fetch_us > 0 && choice.terms.new_tokens == 100);
    let gpu_too = |w: WorkerId| Reuse {
        gpu: if w.0 == 2 { 4_000 } else { 0 },
        cpu: if w.0 == 1 { 4_000 } else { 0 },
        ..Reuse::default()
    };
    assert_eq!(
        whole(&routing.choose(Micros(0), &request(4_100), &gpu_too).unwrap()),
        WorkerId(2)
    );
}

#[test]
fn prompt_waits_longer_for_its_gpu_than_a_load_takes() {
    let mut routing = core(1, &workers(2));
    let only_first = RequestFacts {
        excluded: &[WorkerId(1)],
        ..request(8_000)
    };
    let stored = |w: WorkerId| Reuse {
        gpu: if w.0 == 0 { 16_000 } else { 0 },
        cpu: if w.0 == 0 { 0 } else { 16_000 },
        ..Reuse::default()
    };
    // Half of the pool is busy for the whole time, and the first worker has some of its prefill left.
    let (_, mut ticket) = routing.send(Micros(0), &only_first, &crate::fixtures::cold);
    let mut now = Micros(0);
    for _ in 0..50 {
        now = now.plus(Micros::from_ms(620));
        let (_, next) = routing.send(now, &only_first, &crate::fixtures::cold);
        routing.end(now, std::mem::replace(&mut ticket, next), AttemptResult::Cancelled);
    }
    let choice = routing
        .choose(now.plus(Micros::from_ms(250)), &request(16_100), &stored)
        .unwrap();
    let [holder, idle] = [0, 1].map(|w| choice.candidate(WorkerId(w)).unwrap().terms);
    assert!(holder.ttft().0 > idle.ttft().0 + 50_000, "{holder:?} {idle:?}");
    // A worker that has had no request gets a credit, to compare its speed.
    let idle_us = idle.cost().0 + idle.replication_credit_us;
    assert!(holder.cost().0 + 50_000 < idle_us, "{holder:?} {idle:?}");
    crate::fixtures::keep(ticket);
}

#[test]
fn only_fetched_blocks_of_other_workers_count_as_reused() {
    let mut routing = core(1, &workers(1));
    for (prompt, peer, expected) in [(4_100, 4_000, 4_000), (24, 8, 0)] {
        let reuse = |_: WorkerId| Reuse {
            gpu: 16,
            peer,
            ..Reuse::default()
        };
        let choice = routing.choose(Micros(0), &request(prompt), &reuse).unwrap();
        assert_eq!(
            (choice.predicted.peer, choice.predicted.tokens()),
            (expected, 16 + expected)
        );
        assert_eq!(choice.terms.new_tokens, prompt - choice.predicted.tokens());
    }
}

#[test]
fn fetch_slower_than_computing_is_not_planned() {
    let slow = Speeds {
        shared_ns_per_token: 10_000_000,
        ..DEFAULT_SPEEDS
    };
    let base = Inputs {
        group: None,
        adapter_slot_us: 0,
        done_tokens: 0,
        copies_cost: true,
        risk: cairn_routing::Risk::default(),
        slowdown_us: 0,
        queued_tokens: 0,
        step_us: 16_000,
        token_us: 16_000,
        batch_us: 0,
        pause_percent: 0,
        memory_ns_per_token: 0,
        prompt_tokens: 200,
        expected_output: 10,
        gpu_tokens: 0,
        cpu_tokens: 0,
        shared_tokens: 8,
        inferred_tokens: 0,
        peer_tokens: 0,
        speculative_tokens: 0,
        trust: 1_024,
        in_flight: 0,
        waiting: 0,
        queued_work: 0,
        head_done_us: 0,
        context_tokens: 0,
        max_num_seqs: 0,
        capacity_tokens: 0,
        kv_usage: 0,
        freed_tokens: 0,
        unexplained_tokens: 0,
        full_for_us: None,
        stale: false,
        since_chosen: 0,
        recent_work: 0,
        load_penalty_percent: 100,
        fetch_penalty_percent: 50,
        replication_credit_us: 0,
        speeds: slow,
    };
    assert_eq!(base.terms().fetch_us, 0);
    assert_eq!(base.terms().new_tokens, 200);
}

#[test]
fn measured_load_counts_also_if_computing_is_faster() {
    for (load_us, is_shared) in [(5, true), (400, true), (2, false), (400, false)] {
        let in_tier = |tokens| Reuse {
            cpu: if is_shared { 0 } else { tokens },
            shared: if is_shared { tokens } else { 0 },
            ..Reuse::default()
        };
        let mut routing = core(1, &workers(1));
        let mut now = Micros::from_ms(1_000);
        // The engine computes a token in 50 us. One prompt's files are gone.
        let prompts = [(0, 0); 20]
            .into_iter()
            .chain([(8_000, 8_000), (8_000, 0), (8_000, 8_000), (8_000, 8_000)]);
        for (stored, loaded) in prompts {
            let reuse = |_| in_tier(stored);
            let (_, mut ticket) = routing.send(now, &request(8_100), &reuse);
            now = now.plus(Micros(20_000 + 50 * (8_100 - loaded) + load_us * loaded));
            routing.handle_response(now, &mut ticket, ResponseEvent::FirstToken);
            routing.end(now, ticket, AttemptResult::Done { cached_tokens: None });
            now = now.plus(Micros::from_ms(200));
        }
        let reuse = |_| in_tier(8_000);
        let ttft_us = routing.choose(now, &request(8_100), &reuse).unwrap().terms.ttft().0;
        let real_us = 25_000 + load_us * 8_000;
        assert!(
            ttft_us.abs_diff(real_us) < real_us / 10,
            "{ttft_us} instead of {real_us}"
        );
    }
}
