use super::*;

/// Short prompts in a pool of engines with this number of ranks.
fn sample(engines: ByRole, ranks: f64, estimate: ByRole) -> LendingSample {
    LendingSample {
        workers: engines.map(|engines| engines * ranks),
        ranks: engines.map(|engines| engines.min(1.0) * ranks),
        dependable: engines.map(|engines| engines * ranks),
        estimate: Some(estimate),
        caches: [0.0; 2],
        stalled: [0.0; 2],
        in_progress: 1.0,
        shares_prompts: engines[0] > 0.0,
        may_overflow: false,
        may_recompute: false,
        own_tokens: 500.0,
        short_tokens: 2_000,
        bearable_tokens: 20_000,
    }
}

fn need(sample: &LendingSample) -> Need {
    Lenders::default().update(Micros(0), sample)
}

#[test]
fn dp_groups_keep_a_reserve() {
    assert_eq!(need(&sample([0.0, 24.0], 1.0, [0.0, 7.0])).workers[1], 7);
    assert_eq!(need(&sample([0.0, 3.0], 8.0, [0.0, 7.0])).workers[1], 9);
}

#[test]
fn decode_groups_are_kept_for_the_prompts_that_prefill_groups_lack_time_for() {
    let mut busy = sample([2.0, 4.0], 8.0, [20.0, 0.1]);
    assert_eq!(need(&busy).workers, [24, 9]);
    busy.shares_prompts = false;
    assert_eq!(need(&busy).workers, [24, 1]);
}

#[test]
fn long_prompts_share_only_a_pool_too_small_to_divide() {
    for (engines, serves_whole, shares) in [
        ([0.0, 1.0], false, true),
        ([0.0, 2.0], false, false),
        ([1.0, 1.0], true, true),
        ([3.0, 1.0], true, true),
        ([1.0, 2.0], true, true),
        ([1.0, 3.0], true, false),
        ([1.0, 3.0], false, true),
        ([2.0, 2.0], false, false),
    ] {
        for ranks in [1.0, 8.0] {
            let mut trickle = sample(engines, ranks, engines.map(|engines| 0.01 * engines));
            trickle.shares_prompts = serves_whole;
            let longest = need(&trickle).shared_prompt_tokens;
            assert_eq!(longest == 20_000, shares, "{engines:?} of {ranks}: {longest}");
        }
    }
}

#[test]
fn long_prompts_share_only_while_each_role_is_light() {
    let shares = |change: fn(&mut LendingSample)| {
        let mut pair = sample([1.0, 1.0], 1.0, [0.1, 0.1]);
        change(&mut pair);
        need(&pair).shared_prompt_tokens == 20_000
    };
    assert!(shares(|pair| pair.own_tokens = 8_000.0));
    assert!(shares(|pair| pair.estimate = None));
    assert!(!shares(|pair| (pair.estimate, pair.in_progress) = (None, 4.0)));
    assert!(!shares(|pair| pair.estimate = Some([0.6, 0.1])));
    assert!(!shares(|pair| pair.caches = [0.6, 0.0]));
}

#[test]
fn failing_engine_leaves_a_pool_too_small_to_divide() {
    let mut two = sample([0.0, 2.0], 1.0, [0.0, 0.1]);
    two.dependable[1] = 1.0;
    assert_eq!(need(&two).shared_prompt_tokens, 20_000);
}

#[test]
fn job_shares_a_dp_group_only_if_it_is_the_only_one_and_punctual() {
    let shares = |engines, ranks, late_share: f64| {
        let (sample, mut lenders) = (sample([0.0, engines], ranks, [0.0, 1.0]), Lenders::default());
        let needs = (0..120).map(|second| {
            let now = Micros::from_ms(1_000 * second);
            lenders.responses.add(now, 5.0);
            lenders.late.add(now, 5.0 * late_share);
            lenders.update(now, &sample)
        });
        needs.fold(0, |_, need| need.shared_prompt_tokens) > 0
    };
    assert!(shares(1.0, 8.0, 0.0) && !shares(2.0, 8.0, 0.0));
    assert!(shares(8.0, 1.0, 0.04) && !shares(1.0, 8.0, 0.04));
}
