"""A wait ends early for a client's timeout only if several similar requests have nearly missed theirs."""

import time

from one_slot_engine import STEP_SECONDS, OneSlotEngine
from test_isolation import LOW, exits, fill, request, router_for, send, wait_for_arrival

__all__ = ["send"]

TIMEOUT = 4
# Such a response takes nine tenths of the timeout.
LONG = request("long", max_tokens=int(0.9 * TIMEOUT / STEP_SECONDS), stream=False)


def client(owner="reports", timeout=TIMEOUT):
    return LOW | {"x-llm-d-inference-fairness-id": owner, "x-stainless-read-timeout": str(timeout)}


def after_long_responses(bed, send, waited=(), at_once=()):
    """These owners get a response each, with and without a wait. Then the engine is full again."""
    engine = OneSlotEngine()
    router = router_for(bed, engine)
    for owner in at_once:
        assert router.complete(LONG, client(owner)).status == 200
    for owner in waited:
        engine.reset()
        fill(send, router, engine)
        connection = send(router, LONG, client(owner))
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


def test_near_misses_shorten_only_the_wait_of_similar_requests(today, send):
    engine, router = after_long_responses(today, send, waited=["reports"] * 3)
    assert wait_until_rejected(router, client()) < 0.8 * TIMEOUT
    assert exits(router)["client_timeout"] == 1
    assert wait_until_rejected(router, client(owner="search")) >= 0.9 * TIMEOUT
    assert wait_until_rejected(router, client(timeout=TIMEOUT / 2)) >= 0.9 * TIMEOUT / 2
    engine.release()


def test_new_fairness_id_learns_from_the_near_misses_of_several_others(today, send):
    engine, router = after_long_responses(today, send, waited=["ann", "bob", "eve"])
    assert wait_until_rejected(router, client(owner="joe")) < 0.8 * TIMEOUT
    engine.release()


def test_one_near_miss_among_long_responses_shortens_no_wait(today, send):
    engine, router = after_long_responses(today, send, waited=["reports"], at_once=["reports"] * 2)
    assert wait_until_rejected(router, client()) >= 0.9 * TIMEOUT
    engine.release()
