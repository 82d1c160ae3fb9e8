"""Behind a gateway, the picker blames the same party as the proxy."""

import random
import time

import client
from faulty_engine import CHAT, FaultyEngine, body, error
from mock_engine import Reply
from pickers import PICKER
from testkit import wait_until


def sidecar(_, request):
    """llm-d's sidecar: calls the prefill engine with the client's headers, and returns its errors."""
    if prefiller := request.headers["x-prefiller-host-port"]:
        headers = {name: value for name, value in request.headers.items() if name == "x-data-parallel-rank"}
        response = client.post(f"http://{prefiller}{request.path}", request.json() | {"stream": False}, headers)
        if response.status != 200:
            return Reply(response.status, response.body.decode())
    return None


def splitting(site, prefills, decode, **more):
    """The URL of a gateway that splits every request, since SGLang's decode engines serve no whole ones."""
    decode.owner = "sglang"
    decode.routes["/health_generate"] = lambda _: Reply()
    sections = [{"url": engine.url, "role": "prefill"} for engine in prefills] + [{"url": decode.url, "role": "decode", **more}]
    router = site.router([], engine=sections, picker=PICKER)
    router.wait_for([*prefills, decode])
    return router, site.envoy([router], []).urls["header"] + CHAT


def test_broken_prefill_engine_is_avoided_and_its_decode_engine_is_not(site):
    broken, decode = FaultyEngine(lambda *_: error(500)), FaultyEngine(sidecar)
    router, url = splitting(site, [broken, FaultyEngine()], decode)

    def failing():
        client.post(url, body(CHAT, f"text {random.random()}", stream=True))
        assert router.reaches([decode])
        return [found["worker"] for found in router.status()["findings"] if found["check"] == "failing"]

    assert wait_until("the finding", failing) == [f"{broken.url}#0"], f"the decode engine is {decode.url}: {router.status()}"


def test_rank_of_the_decode_engine_does_not_reach_the_prefill_engine(site):
    prefill = FaultyEngine(lambda _, request: error(400) if request.headers["x-data-parallel-rank"] else None)
    _, url = splitting(site, [prefill], FaultyEngine(sidecar), ranks=2)
    assert [client.post(url, body(CHAT, f"text {number}")).status for number in range(4)] == [200] * 4
    # The router may also ask the engine for token ids.
    assert sum(b"text" in request.body for request in prefill.seen if request.path == CHAT) == 4


def test_repeated_request_that_kills_engines_is_refused(site):
    def fault(engine, request):
        return (time.sleep(0.15), engine.die("killed"))[1] if b"poison" in request.body else None

    engines = [FaultyEngine(fault) for _ in range(6)]
    url = site.envoy([site.router(engines, picker=PICKER)], []).urls["header"] + CHAT
    wait_until("the refusal", lambda: client.post(url, body(CHAT, "poison")).status == 422, pause=0.5)
    assert 2 <= sum(engine.corpse is not None for engine in engines) <= 3
