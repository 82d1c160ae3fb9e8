"""Key checks at the other router stay few whatever ids the clients send, and never approve a client that this router rejects."""

import itertools
import time
import uuid

import pytest
from mock_engine import CUT, MockEngine, answer_after
from test_pass_through import PASS, total
from test_switching import BODY, GOOD, Gateway, finding, key_file, rejection, switched, until_cairn_routes
from test_trial import LONG, Trial
from testkit import wait_until


def traced(headers):
    """No list can know the name of this tracer's header."""
    return {**headers, "x-next-years-span": uuid.uuid4().hex}


def statuses(router, requests):
    return {router.complete(BODY, headers).status for headers in requests}


def guarded(bed, engine, other):
    return bed.router([engine], pass_through_url=other.url, pass_through_checks_keys=True)


@pytest.mark.parametrize(("header", "calls_per_trace"), [("authorization", 1), ("authorization", 3), ("x-team", 1)])
def test_ids_need_few_checks_and_outlast_an_outage(today, header, calls_per_trace):
    keys = [f"good-{number}" for number in range(3)]
    engine, other = MockEngine(), Gateway(lambda request: request.headers[header] in keys and request.headers["x-next-years-span"])
    router = guarded(today, engine, other)

    def requests(traces):
        for key in keys * traces:
            trace = {header: key, "x-next-years-trace": uuid.uuid4().hex}
            yield from (traced(trace) for _ in range(calls_per_trace))

    def strangers():
        return map(traced, [{}, {header: "bad"}, {header: "bad"}, {header: uuid.uuid4().hex}])

    assert statuses(router, requests(3)) == {200} and statuses(router, strangers()) == {401}
    began, before = time.monotonic(), total(router, "key_checks_total")
    assert statuses(router, requests(20)) == {200}
    # Each key has a check every two seconds, and so has the caller with a made-up key.
    assert total(router, "key_checks_total") - before <= (len(keys) + 1) * (2 + (time.monotonic() - began) / 2)
    other.respond = lambda _: CUT
    assert statuses(router, requests(2)) == {200} and statuses(router, strangers()) == {502}


def test_ids_outlast_an_outage_in_pass_through(today):
    engine, other = MockEngine(), Gateway()
    router = today.router([engine], policy=PASS, pass_through_url=other.url)

    def is_served_in_an_outage():
        other.respond = other.serve
        assert statuses(router, (traced(GOOD) for _ in range(5))) == {200}
        other.respond = lambda _: CUT
        return statuses(router, [traced(GOOD)]) == {200}

    wait_until("Cairn takes over", is_served_in_an_outage)
    assert statuses(router, [traced({})]) == {502}
    other.respond, other.admits = other.serve, lambda _: False
    assert statuses(router, [traced(GOOD)]) == {401}
    other.respond = lambda _: CUT
    assert statuses(router, [traced(GOOD)]) == {502}


@pytest.mark.parametrize("header", ["authorization", "x-team"])
def test_revoked_key_stops_working_despite_ids(today, header):
    keys = {f"good-{number}" for number in range(4)}
    # Keys are optional, so a check without the header would prove nothing.
    other = Gateway(lambda request: request.headers[header] in {None, *keys})
    router = guarded(today, MockEngine(), other)
    assert statuses(router, (traced({header: key}) for key in [*keys] * 3)) == {200}
    assert statuses(router, [traced({header: "bad"})]) == {401}
    keys.remove("good-0")
    wait_until("the key is rejected", lambda: statuses(router, [traced({header: "good-0"})]) == {401})
    for _ in range(5):
        assert [statuses(router, [traced({header: key})]) for key in ("good-1", "good-0")] == [{200}, {401}]


def test_blocked_user_of_a_shared_key_is_rejected(today):
    blocked = set()
    router = guarded(today, MockEngine(), Gateway(lambda request: request.headers["x-user"] not in blocked))
    users = [{**GOOD, "x-user": str(number)} for number in range(5)]
    assert statuses(router, map(traced, users * 2)) == {200}
    blocked.add("4")
    wait_until("the user is rejected", lambda: statuses(router, map(traced, users)) == {200, 401})
    assert [statuses(router, [traced(user)]) for user in users[3:] * 2] == [{200}, {401}] * 2


@pytest.mark.parametrize("status", [429, 403])
def test_few_denials_do_not_end_cairns_turn(today, status):
    engine, other = MockEngine(), Gateway(lambda _: False, rejection(status))
    router = today.router([engine], policy=PASS, pass_through_url=other.url)
    assert statuses(router, [GOOD] * 3) == {status}
    other.admits = lambda _: True
    Trial(today, [router], other.url, *LONG, "--accept-changes")
    until_cairn_routes(router, engine, GOOD)


def test_report_names_the_waits_for_key_checks(today):
    numbers, other = itertools.count(), Gateway(lambda _: True)
    other.respond = answer_after(0.05)
    router = today.router([MockEngine()], policy=PASS, pass_through_url=other.url)
    trial = Trial(today, [router], other.url, *LONG)

    def is_named():
        assert statuses(router, [{"authorization": f"Bearer {next(numbers)}"}]) == {200}
        return "waited for a key check" in str(trial.report().get("warnings"))

    wait_until("the report names key checks", is_named)


def test_advice_for_tenants_keeps_the_measured_cache(today):
    engine = MockEngine()
    router = switched(today, engine, Gateway())
    until_cairn_routes(router, engine, GOOD)
    assert "separate caches" in finding(router, "switch_keys")["change"] and "same secret_file" in finding(router, "switch_keys")["change"]
    keys, secret = [digit * 32 for digit in "123"], key_file(today, "s" * 32)
    tenants = [{"name": key, "api_key_file": key_file(today, key)} for key in keys]
    router = today.router([engine], tenant=[*({**tenant, "secret_file": secret} for tenant in tenants[:2]), tenants[2]])
    assert statuses(router, ({"authorization": f"Bearer {key}"} for key in keys)) == {200}
    first, second, third = (each.json()["cache_salt"] for each in engine.completions()[-3:])
    assert first == second != third
