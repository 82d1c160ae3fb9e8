"""Connections of clients and to engines, and what clients are told when no engine can take a request."""

import http.client
import time

from client import connect, exchange
from mock_engine import EXCEPTION, MockEngine, Reply, vllm_metrics
from testbed import Testbed

REQUEST = {"model": "m", "prompt": "hi"}


def test_idle_connection_outlives_that_of_a_load_balancer(bed: Testbed) -> None:
    router = bed.router([MockEngine("m")])
    connection = connect(router.url)
    assert exchange(connection, "POST", "/v1/completions", REQUEST).status == 200, "the first request failed"
    time.sleep(13)  # longer than any limit of 10 s
    try:
        response = exchange(connection, "POST", "/v1/completions", REQUEST)
    except (http.client.HTTPException, OSError) as error:
        raise AssertionError(f"the connection was closed: {error!r}") from error
    assert response.status == 200, response


def test_rejected_request_leaves_its_connection_usable(bed: Testbed) -> None:
    router = bed.router([MockEngine("m")])
    connection = connect(router.url)
    large = {**REQUEST, "prompt": "x" * 300_000}
    for path in ("/nothing", "/v1/models", "/metrics") * 2:
        try:
            # http.client opens a new connection if the response says that this one closes.
            exchange(connection, "POST", path, large)
            response = exchange(connection, "POST", "/v1/completions", REQUEST)
        except (http.client.HTTPException, OSError) as error:
            raise AssertionError(f"the connection was closed without notice: {error!r}") from error
        assert response.status == 200, response


def test_engine_serves_although_an_optional_route_raises_an_exception(today: Testbed) -> None:
    """vLLM's `/server_info` does so if it can't list the installed packages."""
    engine = MockEngine(routes={"/server_info": lambda _: EXCEPTION, "/metrics": vllm_metrics()})
    for router in today.cluster([engine]), today.router([engine]):
        assert router.complete(REQUEST).status == 200
    assert {"/server_info", "/weight_info"} <= {request.path for request in engine.seen}
    assert engine.lost_requests == 0


def test_clients_are_told_to_wait_if_all_engines_are_overloaded(bed: Testbed) -> None:
    overloaded = {"/v1/completions": lambda _: Reply(503, {"error": "overloaded"})}
    router = bed.router([MockEngine("m", routes=overloaded), MockEngine("m", routes=overloaded)])
    response = router.complete(REQUEST)
    assert response.status == 429 and response.headers["retry-after"] is not None, f"{response}, {response.headers.items()}"


def test_clients_are_told_to_wait_if_no_engine_is_reachable(bed: Testbed) -> None:
    engines = [bed.engine(), bed.engine()]
    # No health check finds out before the first request does.
    router = bed.router(engines, health_check_interval_ms=600_000)
    for engine in engines:
        engine.role.kill()
    response = router.complete(REQUEST)
    assert response.status == 503 and response.headers["retry-after"] is not None, f"{response}, {response.headers.items()}"
