"""A wait ends early for a client's timeout only if similar requests have nearly missed theirs."""

import time

from one_slot_engine import STEP_SECONDS, OneSlotEngine
from test_isolation import LOW, exits, fill, request, router_for, send, wait_for_arrival

__all__ = ["send"]

TIMEOUT = 4
# Such a response takes nine tenths of the timeout.
LONG = request("long", max_tokens=int(0.9 * TIMEOUT / STEP_SECONDS), stream=False)


def client(owner="reports", timeout=TIMEOUT):
    return LOW | {"x-llm-d-inference-fairness-id": owner, "x-stainless-read-timeout": str(timeout)}


def after_a_long_response(bed, send, has_waited):
    """A router whose engine is full again."""
    engine = OneSlotEngine()
    router = router_for(bed, engine)
    if has_waited:
        fill(send, router, engine)
    connection = send(router, LONG, client())
    if has_waited:
        wait_for_arrival(router, engine, 1)
        time.sleep(TIMEOUT / 8)
        engine.release()
    assert connection.getresponse().status == 200
    engine.reset()
    fill(send, router, engine)
    return engine, router


def wait_until_rejected(router, headers):
    began = time.monotonic()
    response = router.complete(LONG, headers)
    assert (response.status, response.json()["error"]["code"], response.headers["retry-after"]) == (429, "deadline", "5")
    return time.monotonic() - began


def test_near_miss_shortens_only_the_wait_of_similar_requests(today, send):
    engine, router = after_a_long_response(today, send, has_waited=True)
    assert wait_until_rejected(router, client()) < 0.8 * TIMEOUT
    assert exits(router)["client_timeout"] == 1
    assert wait_until_rejected(router, client(owner="search")) >= 0.9 * TIMEOUT
    assert wait_until_rejected(router, client(timeout=TIMEOUT / 2)) >= 0.9 * TIMEOUT / 2
    engine.release()


def test_long_response_without_a_wait_shortens_no_wait(today, send):
    engine, router = after_a_long_response(today, send, has_waited=False)
    assert wait_until_rejected(router, client()) >= 0.9 * TIMEOUT
    engine.release()
