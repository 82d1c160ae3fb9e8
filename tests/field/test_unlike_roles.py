"""Prefill and decode engines that differ as in llm-d's wide-EP manifests."""

from test_model import LOADS, STEPS, decisions, request, series, served, slow, users

TIMING = {"custom": STEPS | LOADS | {"step_base_s": 0.03, "prefill_token_s": 5e-5}}


def test_decode_engines_with_small_steps_get_no_long_prompts(today):
    engines = [
        today.engine(
            timing=TIMING,
            scheduler={"max_batched_tokens": step_tokens, "max_num_seqs": slots},
        )
        for step_tokens, slots in [(8_192, 8), (64, 64), (64, 64), (64, 64)]
    ]
    roles = [{"role": role} for role in ("prefill", "decode", "decode", "decode")]
    router = today.cluster(engines, roles, queue={"target_ttft_ms": 3_000, "target_tpot_ms": 50}, drain_grace_ms=0, learn_speeds=True)

    def knows_step_size():
        # The prompt takes 4.2 s in steps of 64 tokens, and 0.4 s in one step.
        times = sorted(each["prefill_ms"] for each in router.explain(request(8_000, 60))["candidates"])
        return times[1] > 2_000 and times[1] > 3 * times[0]

    with users(router, 8, lambda: request(3_000, 60), gap=0.3):
        today.eventually("the router knows the small steps", 0, knows_step_size)
        before = served(router)
        today.eventually("more requests are served", 0, lambda: served(router) >= before + 30)
        needed = series(router, "cairn_router_engines_needed_by_role")
        assert max(engines for name, engines in needed.items() if "prefill" in name) <= 3
        assert not slow(router)
        assert sum(each["chosen"].startswith(engines[0].url) for each in decisions(router)[:20]) >= 18
