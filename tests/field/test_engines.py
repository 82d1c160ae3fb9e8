"""Requests go to engines that can serve them: names, keys, pauses, busy engines, data-parallel ranks."""

import threading
import time

from client import post, send
from mock_engine import MockEngine, Reply, Request, Route
from testkit import Port
from testbed import Testbed

REQUEST = {"model": "m", "prompt": "hi", "max_tokens": 1}


def test_name_of_one_engine_goes_to_that_engine(bed: Testbed) -> None:
    engines = [MockEngine("m", "only-here"), MockEngine("m")]
    router = bed.router(engines)
    statuses = [router.complete({"model": "only-here", "prompt": "hi"}).status for _ in range(12)]
    assert statuses == [200] * 12, statuses


def test_sglang_adapter_is_found_as_base_and_name(bed: Testbed) -> None:
    engine = MockEngine("m", owner="sglang", routes={"/v1/completions": lambda _: Reply(200, {"choices": []})})
    engine.add_adapter("sql", base="m")
    response = bed.router([engine]).complete({"model": "m:sql", "prompt": "hi"})
    assert response.status == 200, response


def test_adapter_named_by_sagemaker_answers(bed: Testbed) -> None:
    engine = MockEngine("m")
    engine.add_adapter("sql", base="m")
    engine.routes["/invocations"] = engine.complete
    headers = {"x-amzn-sagemaker-adapter-identifier": "sql"}
    response = post(f"{bed.router([engine]).url}/invocations", {"model": "m", "prompt": "hi"}, headers)
    assert response.status == 200 and response.json()["model"] == "sql", response


def test_engine_that_returns_with_another_model_gets_no_old_requests(bed: Testbed) -> None:
    port = Port()
    first, second = bed.engine(listen=str(port)), bed.engine()
    router = bed.router([first, second], policy="round-robin", health_check_interval_ms=1_000)
    first.role.kill()
    for _ in range(4):
        router.complete(REQUEST)
    bed.engine(listen=str(port), model="other")
    deadline = time.monotonic() + 4
    while time.monotonic() < deadline:
        response = router.complete(REQUEST)
        assert response.status == 200, response
        time.sleep(0.05)


def test_engines_with_an_api_key_serve_clients_that_have_it(bed: Testbed) -> None:
    engine = MockEngine("m")

    def guarded(route: Route) -> Route:
        return lambda request: (
            route(request) if request.headers["authorization"] == "Bearer secret" else Reply(401, {"error": "Unauthorized"})
        )

    for path in ("/v1/models", "/v1/completions"):
        engine.routes[path] = guarded(engine.routes[path])
    key = bed.folder / "key"
    key.write_text("secret")
    router = bed.router([engine], wait=False, engine_api_key_file=str(key))
    headers = {"authorization": "Bearer secret"}
    bed.eventually(
        "a client with the engine's key is served",
        20,
        lambda: router.complete(REQUEST, headers).status == 200,
    )


def test_paused_engine_gets_no_requests(bed: Testbed) -> None:
    paused = threading.Event()
    engines = [MockEngine("m"), MockEngine("m")]
    complete = engines[0].complete

    def wait_if_paused(request: Request) -> Reply:
        if paused.is_set():
            threading.Event().wait(60)
        return complete(request)

    engines[0].routes |= {
        "/is_sleeping": lambda _: Reply(200, {"is_sleeping": False}),
        "/is_paused": lambda _: Reply(200, {"is_paused": paused.is_set()}),
        "/v1/completions": wait_if_paused,
    }
    router = bed.router(engines, policy="round-robin")
    paused.set()

    def all_are_answered() -> bool:
        try:
            return all(router.complete(REQUEST, timeout=1.5).status == 200 for _ in range(6))
        except TimeoutError:
            return False

    bed.eventually("six requests in a row are answered", 15, all_are_answered)


def test_busy_sglang_engine_stays_in_use(bed: Testbed) -> None:
    busy = threading.Event()

    def health(_: Request) -> Reply:
        if busy.is_set():
            threading.Event().wait(60)  # /health waits for a step of the scheduler
        return Reply()

    engine = MockEngine("m", owner="sglang", routes={"/health": health, "/ready": lambda _: Reply()})
    router = bed.router([engine])
    busy.set()
    for _ in range(70):  # 7 s, in which three health checks of 2 s fail
        response = router.complete(REQUEST)
        assert response.status == 200, response
        threading.Event().wait(0.1)


def test_rank_behind_an_external_balancer_accepts_its_requests(bed: Testbed) -> None:
    engine = bed.engine(first_rank=3)
    router = bed.cluster([engine], policy="round-robin")
    statuses = [router.complete({"model": "m", "prompt": f"question {n}", "max_tokens": 1}).status for n in range(8)]
    assert statuses == [200] * 8, statuses


def test_unknown_paths_below_v1_go_to_an_engine(bed: Testbed) -> None:
    engine = MockEngine("m", routes={"/v1/responses": lambda _: Reply(200, {"output": []})})
    router = bed.router([engine])
    response = send("POST", f"{router.url}/v1/responses", {"model": "m", "input": "hi"})
    assert response.status == 200, response
