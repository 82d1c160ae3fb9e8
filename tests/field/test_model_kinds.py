"""A fleet with more than chat models: embeddings, rerankers, servers without `/health`, and NVIDIA NIM."""

import json
import signal

import client
import pytest
from mock_engine import MockEngine, Reply, sglang, vllm_metrics

ENCODER = {"model": "embed", "cache": {"prefix_caching": False}, "events": {"enabled": False}}
SLOS = {"target_ttft_ms": 600_000, "target_tpot_ms": 60_000}


def embed(router, inputs):
    """The tokens that the engine reports."""
    return client.post(f"{router.url}/v1/embeddings", {"model": "embed", "input": inputs}).json()["usage"]["prompt_tokens"]


def cluster(bed, engines, **settings):
    index = bed.index()
    bed.agent(index, [{"url": engine.url} for engine in engines])
    return index, bed.router_of(index, engines, **settings)


def warnings(bed, index, router, *more):
    report = json.loads(bed.run("doctor", "--json", "--index", index, "--router", router.url, *more))
    return {found["check"] for found in report["findings"] if found["severity"] != "note"}


def test_engine_without_cache_is_healthy_until_it_generates(today):
    index, router = cluster(today, [today.engine(**ENCODER)])
    assert not warnings(today, index, router, "--probe")
    assert router.complete({"model": "embed", "prompt": [1, 2, 3], "max_tokens": 1}).status == 200
    today.eventually("the warnings", 0, lambda: warnings(today, index, router) >= {"events_off", "prefix_caching_off"}, pause=0.5)


def test_doctor_knows_pooling_models_by_their_api(today):
    reranker = MockEngine("rank", routes={"/metrics": vllm_metrics(), "/pooling": lambda _: Reply(405)})
    del reranker.routes["/v1/completions"]
    encoder = sglang()
    encoder.routes |= {"/model_info": lambda _: Reply(200, {"is_generation": False}), "/v1/embeddings": lambda _: Reply(200, {})}
    index, router = cluster(today, [reranker, encoder])
    assert warnings(today, index, router, "--probe") == {"missing_metric"}
    encoder.routes["/v1/embeddings"] = lambda _: Reply(500)
    assert "probe_failed" in warnings(today, index, router, "--probe")


def test_report_has_the_tokens_of_pooling_requests_only(today):
    # vLLM writes a rerank's usage before the documents.
    ranked = {"usage": {"prompt_tokens": 700, "total_tokens": 700}, "results": [{"document": {"text": "a" * 2_000_000}}]}
    stored = {"usage": {"input_tokens": 50, "output_tokens": 5}}
    routes = {"/rerank": lambda _: Reply(200, ranked), "/v1/responses/r": lambda _: Reply(200, stored)}
    router = today.router([MockEngine(routes=routes)], queue=SLOS)
    assert client.get(f"{router.url}/v1/responses/r").status == 200
    assert client.post(f"{router.url}/rerank", {"model": "m", "query": "a", "documents": ["b"]}).status == 200
    [account] = today.eventually("both requests", 0, lambda: [it for it in router.status()["savings"]["accounts"] if it["requests"] == 2])
    assert (account["prompt_tokens"], account["saved_tokens"]) == (700, 0)


def test_every_form_of_pooling_response_is_counted(today):
    """Each request has 20 inputs of 100 tokens. The responses are those of vLLM 0.32 and SGLang 1.0.1."""
    texts, usage = ["a"] * 20, {"prompt_tokens": 2_000, "total_tokens": 2_000}
    each = [{"embedding": [0.5] * 4_000, "meta_info": {"id": "a", "prompt_tokens": 100}}] * 20
    scores = {"data": [{"index": 0, "object": "score", "score": 0.5}], "usage": usage | {"completion_tokens": 20}}
    binary = {"content-type": "application/octet-stream", "metadata": json.dumps({"data": [], "usage": usage})}
    engine = MockEngine()
    router = today.router([engine])

    def counted():
        return sum(account["prompt_tokens"] for account in router.status()["savings"]["accounts"])

    for path, body, reply in [
        ("/encode", {"text": texts}, Reply(200, each)),
        ("/v1/rerank", {"query": "q", "documents": texts, "top_n": 3}, Reply(200, each[:3])),
        ("/v2/embed", {"texts": texts}, Reply(200, {"meta": {"billed_units": {"input_tokens": 2_000, "image_tokens": 0}}})),
        ("/generative_scoring", {"query": "q", "items": texts}, Reply(200, scores)),
        ("/v1/embeddings", {"input": texts, "encoding_format": "bytes"}, Reply(200, "abcd", binary)),
    ]:
        expected = counted() + 2_000
        engine.routes[path] = lambda _, reply=reply: reply
        assert client.post(router.url + path, {"model": "m", **body}).status == 200
        today.eventually(f"the tokens of {path}", 0, lambda expected=expected: counted() == expected)


def test_status_leads_with_each_model_of_all_routers(today):
    engines = [today.engine(), today.engine(), today.engine(model="idle"), today.engine(model="embed", events={"enabled": False})]
    index, first = cluster(today, engines, queue=SLOS)
    routers = [first, today.router_of(index, engines, queue=SLOS)]
    body = {"model": "m", "prompt": list(range(1, 161)), "max_tokens": 2}
    for engine in engines[:2]:
        engine.complete({**body, "prompt": body["prompt"][:80]})
    tokens = sum(embed(router, "some words") for router in routers)
    assert first.complete(body).status == 200

    def models():
        rows = json.loads(today.run("status", "--json", "--index", index))["models"]
        return rows if [row["requests"] for row in rows] == [2, 0, 1] else None

    assert today.eventually("the requests of both routers", 0, models, pause=0.3)[0]["prompt_tokens"] == tokens
    assert [" ".join(line.split()) for line in today.run("status", "--index", index).splitlines()[:6]] == [
        "The fleet is serving 3 models with 4 engines.",
        "",
        "MODEL REQUESTS/MIN SLO ATTAINMENT REUSED ENGINES NEEDED",
        "embed 2 100.0 % - 1 1",
        "idle 0 - - 1 0",
        "m 1 100.0 % 50.0 % 2 1",
    ]
    assert "events_off" not in warnings(today, index, first), "only its requests show that `embed` needs no events"


def test_recorded_embeddings_can_be_replayed(today):
    router, trace = today.router([today.engine(**ENCODER)]), today.folder / "trace.jsonl"
    recording = today.start("record", ["record", "--router", router.url, "--output", str(trace)])
    today.eventually("the recording begins", 0, lambda: "recording for" in recording.text())
    for inputs in ([7] * 100, [[7] * 20, [8] * 61]):
        embed(router, inputs)
    recording.signal(signal.SIGINT)
    assert recording.wait() == 0, recording.text()
    rows = [json.loads(line) for line in trace.read_text().splitlines()]
    assert [(row["input_length"], row["output_length"], len(row["hash_ids"])) for row in rows] == [(100, 1, 6), (40, 1, 2), (41, 1, 2)]
    replay = today.start("replay", ["replay", "--trace", str(trace)])
    assert replay.wait() == 0, replay.text()


@pytest.mark.parametrize(("path", "status"), [("/v1/models", 404), ("/v1/health/ready", 503)], ids=["ollama", "nim"])
def test_server_without_health_is_checked_elsewhere(today, path, status):
    server = MockEngine(owner="library")
    del server.routes["/health"]
    working = server.routes.setdefault(path, lambda _: Reply())
    router = today.router([server, MockEngine()])
    server.routes[path] = lambda _: Reply(status)
    today.eventually("the server fails", 0, lambda: f"{path} has status {status}" in str(router.status()["findings"]))
    assert not router.reaches([server])
    server.routes[path] = working
    router.wait_for([server])


@pytest.mark.parametrize("owner", ["vllm", "sglang"])
def test_engine_behind_nim_has_load_and_health(today, owner):
    page = vllm_metrics(usage=0.5) if owner == "vllm" else lambda _: Reply(200, "sglang:token_usage 0.5\n")
    nim = MockEngine(owner=owner, routes={"/v1/metrics": page, "/v1/health/ready": lambda _: Reply()})
    del nim.routes["/health"], nim.routes["/ping"]
    index, router = cluster(today, [nim])
    assert client.get(f"{router.url}/cairn/fleet").json()["workers"][0]["kv_usage"] == 0.5
    findings = json.loads(today.run("doctor", "--json", "--index", index, "--router", router.url))["findings"]
    assert any(found["check"] == "events_off" and "NIM" in found["problem"] for found in findings), findings
    nim.routes["/v1/health/ready"] = lambda _: Reply(503)
    today.eventually("the router's check", 0, lambda: "/v1/health/ready has status 503" in str(router.status()["findings"]))


@pytest.mark.parametrize("reply", [Reply(400), Reply(401), Reply(500), Reply(200, "<html>")], ids=lambda reply: str(reply.status))
def test_server_that_answers_unknown_paths_is_no_nim(today, reply):
    index, router = cluster(today, [MockEngine(owner="library", routes={"/v1/metrics": lambda _: reply})])
    assert not warnings(today, index, router)
