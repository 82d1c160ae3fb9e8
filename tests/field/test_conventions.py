"""What clients, engines and proxies expect of an HTTP service."""

from client import get, send
from mock_engine import MockEngine, Reply, Request, events
from testbed import Testbed

USAGE = {"prompt_tokens": 3, "completion_tokens": 1, "total_tokens": 4}


def test_usage_event_of_an_engine_that_always_sends_it_reaches_the_client(bed: Testbed) -> None:
    def stream(_: Request) -> Reply:
        # As vLLM with --enable-force-include-usage: usage in every event, and once more at the end.
        return events({"choices": [{"index": 0, "text": "a"}], "usage": USAGE}, {"choices": [], "usage": USAGE})

    router = bed.router([MockEngine("m", routes={"/v1/completions": stream})])
    response = router.complete({"model": "m", "prompt": "hi", "stream": True})
    assert b'"choices": []' in response.body, response.body


def test_preflight_requests_of_browsers_are_answered(bed: Testbed) -> None:
    router = bed.router([MockEngine("m")])
    headers = {"origin": "https://chat.example", "access-control-request-method": "POST"}
    response = send("OPTIONS", f"{router.url}/v1/chat/completions", None, headers)
    assert response.status in (200, 204), response


def test_engines_get_no_trace_that_nobody_began(bed: Testbed) -> None:
    engine = MockEngine("m")
    bed.router([engine]).complete({"model": "m", "prompt": "hi"})
    sent = engine.completions()[0].headers["traceparent"]
    assert sent is None, f"traceparent: {sent}"


def test_operator_paths_refuse_clients_behind_a_proxy(bed: Testbed) -> None:
    router = bed.router([MockEngine("m")])
    response = get(f"{router.url}/cairn/status", {"x-forwarded-for": "203.0.113.7"})
    assert response.status in (401, 403), response.status
