"""A fleet with more than chat models: embeddings, rerankers, and servers without `/health`."""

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
    assert [" ".join(line.split()) for line in today.run("status", "--index", index).splitlines()[:4]] == [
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
