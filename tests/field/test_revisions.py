"""KV moves only between engines of one revision. `test_transfer_domains.py` has the pairs of domains."""

import json
import time
from typing import Any

import client
import pytest
from mock_engine import MockEngine, Reply, Request, sglang, vllm_metrics
from predictions import tokens
from testbed import Engine, Router, Testbed
from testkit import wait_until

PREFILL = {"role": "prefill", "events": "off"}
DECODE = {"role": "decode", "events": "off"}


def nixl(version: str, is_busy: bool) -> MockEngine:
    """vLLM with the NIXL connector, whose handshake refuses a peer of another version. A busy decode engine makes splits worthwhile."""

    def complete(request: Request) -> Reply:
        params = request.json().get("kv_transfer_params") or {}
        if params.get("do_remote_prefill") and params["remote_engine_id"] != version:
            return Reply(500, {"error": {"message": "Internal server error", "type": "InternalServerError", "code": 500}})
        time.sleep(0.02)
        answer: dict[str, object] = {"choices": [{"text": "x"}]}
        if params.get("do_remote_decode"):
            answer["kv_transfer_params"] = {"do_remote_prefill": True, "remote_engine_id": version, "remote_block_ids": [[1]]}
        return Reply(200, answer)

    load = vllm_metrics(running=60, waiting=20) if is_busy else vllm_metrics()
    return MockEngine("m", routes={"/v1/completions": complete, "/version": lambda _: Reply(200, {"version": version}), "/metrics": load})


def prompt(seed: int) -> dict[str, object]:
    return {"model": "m", "prompt": tokens(seed, 4_000), "max_tokens": 5}


def peers(decode: MockEngine) -> set[str | None]:
    """The versions of the engines whose blocks it was told to read; `None` for a whole request."""
    return {(request.json().get("kv_transfer_params") or {}).get("remote_engine_id") for request in decode.completions()}


def checks(router: Router) -> set[str]:
    return {finding["check"] for finding in router.status()["findings"]}


def test_rolling_update_pairs_equal_versions(today: Testbed) -> None:
    versions = ("0.34.0", "0.35.0")
    prefills, decodes = ([nixl(version, is_busy) for version in versions] for is_busy in (False, True))
    index = today.index()
    roles = [PREFILL, PREFILL, DECODE, DECODE]
    today.agent(index, [{"url": engine.url, **role} for engine, role in zip(prefills + decodes, roles, strict=True)])
    router = today.router_of(index, prefills + decodes)
    wait_until("requests are split", lambda: router.explain(prompt(0))["decode"] is not None)
    router.complete_all([prompt(seed) for seed in range(40)], 0.002)
    assert [peers(decode) - {None} for decode in decodes] == [{version} for version in versions]

    assert {worker["revision"] for worker in today.workers(index)} == {f"vllm {version}" for version in versions}
    assert "1 decode, 1 prefill  vllm 0.34.0" in today.run("status", "--index", index)
    assert checks(router) == {"revision_unknown"}, "nothing names the weights"


def test_without_an_equal_pair_vllm_serves_whole_requests(today: Testbed) -> None:
    prefill, decode = nixl("0.35.0", False), nixl("0.35.0", True)
    router = today.cluster([prefill, decode], [{**PREFILL, "revision": "old"}, {**DECODE, "revision": "new"}])
    assert [router.complete(prompt(seed)).status for seed in range(5)] == [200] * 5
    assert peers(decode) == {None} and not prefill.completions()
    assert checks(router) == {"no_equal_pair"}


@pytest.mark.parametrize(
    "difference", [{"version": "1.0.2"}, {"revision": "b968826"}, {"weight_version": "2"}, {"kv_cache_dtype": "fp8_e4m3"}]
)
def test_without_an_equal_pair_sglang_refuses(today: Testbed, difference: dict[str, str]) -> None:
    engines = [
        sglang(disaggregation_mode="prefill", version="1.0.1"),
        sglang(**{"disaggregation_mode": "decode", "version": "1.0.1", **difference}),
    ]
    response = today.cluster(engines, [{"events": "off"}] * 2).complete(prompt(1))
    assert response.status == 503 and b"a prefill and a decode engine of one revision" in response.body, response
    assert not any(engine.completions() for engine in engines)


def test_kv_cache_dtype_of_vllm_is_part_of_its_revision(today: Testbed) -> None:
    def engine(dtype: str, layout: str) -> MockEngine:
        page = f'vllm:cache_config_info{{block_size="16",cache_dtype="{dtype}",engine="0",kv_cache_layout="{layout}"}} 1.0\n'
        return MockEngine("m", routes={"/metrics": lambda _: Reply(200, page)})

    index = today.index()
    # The Rust front end reports the last labels for the same flags as the second ones.
    labels = [("auto", "None"), ("fp8", "None"), ("fp8_ds_mla", "LBNHC")]
    today.agent(index, [{"url": engine(*each).url, "events": "off"} for each in labels])
    wait_until("all workers", lambda: len(today.workers(index)) == len(labels))
    assert {worker["revision"] for worker in today.workers(index)} == {"vllm", "vllm, kv fp8"}


@pytest.mark.parametrize("version", ["1.0.1", "1.0.2"])
def test_both_releases_read_a_decode_engines_revision(today: Testbed, released: Testbed, version: str) -> None:
    prefill = sglang(disaggregation_mode="prefill", version="1.0.1")
    decode = sglang(disaggregation_mode="decode", version=version)
    index = released.index()
    for name, bed, engine in ("old", released, prefill), ("new", today, decode):
        bed.agent(index, [{"url": engine.url, "events": "off"}], agent={"id": name, "host": name})
    for bed in today, released:
        router = bed.router_of(index, [prefill, decode])
        assert router.complete(prompt(1)).status == (200 if version == "1.0.1" else 503)


def test_name_alone_pairs_engines_that_differ(today: Testbed) -> None:
    engines = [sglang(disaggregation_mode=mode, model_path=f"/mnt/{mode}") for mode in ("prefill", "decode")]
    router = today.cluster(engines, [{"events": "off", "revision": "a", "revision_only": True}] * 2)
    assert router.complete(prompt(1)).status == 200
    assert not checks(router)


@pytest.mark.parametrize(
    ("path", "setting"),
    [(path, "revision") for path in ("/v1/chat/completions", "/v1/messages", "/v1/responses")]
    + [("/v1/chat/completions", "transfer_domain")],
)
def test_blocks_are_fetched_within_revision_and_domain(today: Testbed, path: str, setting: str) -> None:
    """The first engine of each name has the prompt cached, and is drained. The other one has to read from it."""
    text = "A cairn is a pile of stones that marks a path. " * 200
    chat = {"messages": [{"role": "user", "content": text}], "max_tokens": 1}
    body = {"model": "m", **({"input": text, "max_output_tokens": 1} if path == "/v1/responses" else chat)}
    holders = [today.engine() for _ in range(2)]

    def tokenize(request: Request) -> Reply:
        return Reply(200, client.post(f"{holders[0].url}/tokenize", request.json()).json())

    readers = [MockEngine("m", routes={path: lambda _: Reply(200, {}), "/tokenize": tokenize}) for _ in range(3)]
    names = ["old", "new", "old", "new", "other"]
    engines: list[Engine] = [*holders, *readers]
    index = today.index()
    sections = [
        {"url": engine.url, "revision": "a", "revision_only": True, setting: name, "bootstrap": f"127.0.0.1:{port}"}
        for port, (engine, name) in enumerate(zip(engines, names, strict=True), 1)
    ]
    today.agent(index, sections)
    router = today.router_of(index, engines, policy="round-robin")

    def requests_of(reader: MockEngine) -> list[Any]:
        return [json.loads(request.body) for request in reader.seen if request.path == path]

    # At /v1/responses, vLLM adds the special tokens once more.
    same_prompt = {"model": "m", **chat, "add_special_tokens": path == "/v1/responses"}
    for holder in holders:
        today.run("drain", holder.url, "--index", index)
    for holder, reader in zip(holders, readers, strict=False):
        # The reader shows the salt of their revision.
        seen = wait_until("a request", lambda reader=reader: client.post(router.url + path, body) and requests_of(reader))
        salted = same_prompt | {"cache_salt": seen[0]["cache_salt"]}
        assert client.post(f"{holder.url}/v1/chat/completions", salted).status == 200

    def last_source(reader: MockEngine) -> Any:
        bodies = requests_of(reader)
        return bodies and bodies[-1].get("kv_transfer_params", {}).get("remote_kv_source", {}).get("remote_port")

    def have_fetched() -> bool:
        assert client.post(router.url + path, body).status == 200
        return all(last_source(reader) != [] for reader in readers) and all(map(last_source, readers[:2]))

    wait_until("fetches", have_fetched)
    for _ in readers:
        have_fetched()
    assert [last_source(reader) for reader in readers] == [1, 2, None]
