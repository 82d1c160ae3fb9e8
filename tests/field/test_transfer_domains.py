"""KV moves only between engines of one transfer domain."""

import pytest
from mock_engine import MockEngine, Reply, sglang
from test_revisions import DECODE, PREFILL, checks, nixl, peers, prompt
from testbed import Router, Testbed
from testkit import wait_until

# The mocks name their zone as their version, and fail a transfer from another one.
ONE_REVISION = {"revision": "a", "revision_only": True}


def cluster(today: Testbed, prefills: dict[str, MockEngine], decodes: dict[str, MockEngine], **settings: object) -> tuple[str, Router]:
    index = today.index()
    sections = [
        {"url": engine.url, "transfer_domain": zone, **role, **ONE_REVISION}
        for role, engines in ((PREFILL, prefills), (DECODE, decodes))
        for zone, engine in engines.items()
    ]
    today.agent(index, sections)
    return index, today.router_of(index, [*prefills.values(), *decodes.values()], **settings)


def zones(names: str, is_busy: bool) -> dict[str, MockEngine]:
    return {zone: nixl(zone, is_busy) for zone in names}


@pytest.mark.parametrize("policy", ["kv", "round-robin"])
def test_pairs_and_retries_stay_in_their_domain(today: Testbed, policy: str) -> None:
    prefills, decodes = zones("abc", False), zones("abc", True)
    index, router = cluster(today, prefills, decodes, policy=policy)
    wait_until("requests are split", lambda: router.explain(prompt(0))["decode"] is not None)
    router.complete_all([prompt(seed) for seed in range(40)], 0.002)
    assert not checks(router)
    prefills["a"].routes["/v1/completions"] = lambda _: Reply(503)
    decodes["b"].routes["/v1/completions"] = lambda _: Reply(503)
    for seed in range(40, 60):
        router.complete(prompt(seed))
    assert all(peers(decode) <= {zone, None} for zone, decode in decodes.items())
    assert sum(zone in peers(decode) for zone, decode in decodes.items()) >= 2

    assert {worker["transfer_domain"] for worker in today.workers(index)} == set("abc")
    assert " m c 1 decode, 1 prefill name a" in " ".join(today.run("status", "--index", index).split())


def test_domains_without_a_partner_serve_whole_requests(today: Testbed) -> None:
    prefills, decodes = zones("a", False), zones("b", False)
    index, router = cluster(today, prefills, decodes, policy="round-robin")
    assert [router.complete(prompt(seed)).status for seed in range(6)] == [200] * 6
    for engine in (prefills["a"], decodes["b"]):
        assert {"kv_transfer_params" in request.json() for request in engine.completions()} == {False}
    report = today.run("doctor", "--index", index, "--router", router.url)
    assert "serve whole requests: a has no decode engine, b has no prefill engine" in report
    assert checks(router) == {"domain_unpaired"}


def test_sglang_without_a_partner_rejects_requests(today: Testbed) -> None:
    engines = [sglang(disaggregation_mode=mode) for mode in ("prefill", "decode")]
    router = today.cluster(engines, [{"events": "off", "transfer_domain": zone} for zone in "ab"])
    response = router.complete(prompt(1))
    assert response.status == 503 and b"transfer domain" in response.body, response
    assert not any(engine.completions() for engine in engines)


def test_engine_without_a_domain_is_paired_and_reported(today: Testbed) -> None:
    prefill, decode = (sglang(disaggregation_mode=mode) for mode in ("prefill", "decode"))
    sections = [{"url": prefill.url, "role": "prefill", "transfer_domain": "a"}, {"url": decode.url, "role": "decode"}]
    router = today.router([prefill, decode], engine=sections)
    assert router.complete(prompt(1)).status == 200
    assert "domain_unknown" in checks(router)
