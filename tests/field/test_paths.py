"""Broken transfer paths are avoided and named, and a disaggregated fleet serves without decode engines."""

import itertools
import subprocess

import client
import pytest
from testbed import Router, SimulatedEngine, Testbed
from testkit import wait_until

NUMBERS = itertools.count(1)
SHARED = [7] * 8_000
# A prefill of SHARED takes 0.8 s.
TIMING = {
    "custom": {
        "step_base_s": 0.002,
        "prefill_token_s": 1e-4,
        "prefill_pair_s": 0.0,
        "decode_sequence_s": 0.0,
        "decode_context_s": 0.0,
        "host_load_base_s": 0.0,
        "host_load_token_s": 0.0,
        "transfer_base_s": 0.001,
        "transfer_token_s": 1e-6,
    }
}


def found(router: Router, check: str) -> list[str]:
    return [f"{each['worker']} {each['problem']}" for each in router.status()["findings"] if each["check"] == check]


def send_cached_on(router: Router, prefill: SimulatedEngine) -> bool:
    """Sends a new prompt that a prefill engine has cached, so that its pair costs the least. Returns whether it was disaggregated."""
    body = {"model": "m", "prompt": [next(NUMBERS), *SHARED], "max_tokens": 2}
    assert prefill.complete({**body, "max_tokens": 1}).status == 200
    wait_until("the KV events arrive", lambda: any(each["gpu_tokens"] >= len(SHARED) for each in router.explain(body)["candidates"]))
    response = router.complete({**body, "stream": True})
    assert response.status == 200 and b'"error"' not in response.body, response
    return client.get(f"{router.url}/cairn/decisions?limit=1").json()["decisions"][0]["decode"] is not None


@pytest.mark.parametrize(("recompute", "check"), [(False, "path_broken"), (True, "path_slow")])
def test_broken_path_is_named_until_it_is_repaired(today: Testbed, recompute: bool, check: str) -> None:
    prefill, decode = (today.engine(timing=TIMING, transfer={"recompute": recompute}) for _ in range(2))
    index = today.index()
    today.agent(index, [{"url": prefill.url, "role": "prefill"}, {"url": decode.url, "role": "decode"}])
    router = today.router_of(index, [prefill, decode], learn_speeds=recompute)
    today.eventually("a request is disaggregated", 0, lambda: send_cached_on(router, prefill))
    assert not found(router, check)

    def after_request() -> list[str]:
        send_cached_on(router, prefill)
        return found(router, check)

    decode.control("/sim/path", {"fault": "broken"})
    [finding] = today.eventually("the path is named", 0, after_request)
    assert f"{prefill.url}#0 to {decode.url}#0" in finding
    command = [str(today.program), "doctor", "--index", index, "--router", router.url]

    def doctor_names_it() -> bool:
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        return done.returncode == 1 and "KV transfers fail" in done.stdout

    today.eventually("doctor names the path", 0, doctor_names_it)
    assert not found(router, "failing"), "the decode engine isn't at fault"
    decode.control("/sim/clear")
    today.eventually("the finding ends", 0, lambda: not after_request())


def test_long_steps_of_a_decode_engine_are_no_slow_path(today: Testbed) -> None:
    """The first token after a quick transfer waits for steps that take longer than the whole prefill."""
    prefill = today.engine(timing=TIMING)
    decode = today.engine(timing={"custom": TIMING["custom"] | {"step_base_s": 0.15}})
    router = today.cluster([prefill, decode], [{"role": "prefill"}, {"role": "decode"}], learn_speeds=True)

    # Each takes 1.5 s, so a false finding would be old enough.
    for _ in range(6):
        response = router.complete({"model": "m", "prompt": [next(NUMBERS), *SHARED[:1_000]], "max_tokens": 10, "stream": True})
        assert response.status == 200 and b'"error"' not in response.body, response
    decisions = client.get(f"{router.url}/cairn/decisions").json()["decisions"]
    assert sum(each["decode"] is not None for each in decisions) >= 3
    assert not found(router, "path_slow")


def test_chat_with_echo_is_not_disaggregated(today: Testbed) -> None:
    prefill, decode = today.engine(model="cairn:embedded"), today.engine(model="cairn:embedded")
    router = today.cluster([prefill, decode], [{"role": "prefill"}, {"role": "decode"}])
    body = {"model": "cairn:embedded", "messages": [{"role": "user", "content": "a b " * 3_000}], "max_tokens": 1}
    assert client.post(f"{prefill.url}/v1/chat/completions", body).status == 200
    today.eventually("the pair is chosen", 0, lambda: router.explain(body)["decode"] is not None)
    assert router.explain({**body, "echo": True})["decode"] is None


def test_prefill_engine_serves_without_decode_engines(today: Testbed) -> None:
    prefill, decode = today.engine(), today.engine()
    router = today.router([prefill, decode], ["prefill", "decode"])
    assert not found(router, "no_decode_engine")
    decode.role.kill()
    [finding] = today.eventually("the finding", 0, lambda: found(router, "no_decode_engine"))
    assert "serve whole requests" in finding
    response = router.complete({"model": "m", "prompt": "a question", "max_tokens": 5, "ignore_eos": True})
    assert response.json()["usage"]["completion_tokens"] == 5
