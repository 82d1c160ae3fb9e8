"""The commands of an engineer on call: they cover all routers, and explain slow requests, revisions and tiers."""

import itertools
import json
import signal
import subprocess
import time

import client
import pytest
from faulty_engine import FaultyEngine, error
from mock_engine import MockEngine, Reply
from test_directories import Fleet, body, cached, credit
from test_model import LOADS, STEPS, request, served, users
from test_trial import cluster
from testkit import HANG_SECONDS, Port, wait_until

PROMPT = {"model": "m", "prompt": list(range(100, 200)), "max_tokens": 1}


def said(bed, *arguments):
    """Both outputs of a command."""
    done = subprocess.run([bed.program, *arguments], capture_output=True, text=True, timeout=HANG_SECONDS, check=False)
    return done.stdout + done.stderr


def parsed(bed, *arguments):
    return json.loads(bed.run(*arguments, "--json"))


def two_routers(bed, engines):
    index, routers = cluster(bed, engines, 2)
    for router in routers:
        listed = f"{router.url}/cairn/routers"
        wait_until("it knows the other", lambda listed=listed: any(other["url"] for other in client.get(listed).json()["routers"]))
    return index, routers


def test_one_router_names_the_others(today):
    index, (first, second) = two_routers(today, [MockEngine()])
    one = "--router", first.url
    recorder = today.start("record", ["record", *one, "--json", "-o", str(today.folder / "trace")])
    wait_until("the recording runs", lambda: "recording for" in recorder.text())
    for name, router in [("a", first), ("b", second), ("c", second)]:
        assert router.complete(PROMPT, {"x-request-id": name}).status == 200
    wait_until("all are counted", lambda: parsed(today, "report", *one)["accounts"][0]["requests"] == 3)
    recorder.signal(signal.SIGINT)
    assert json.loads(recorder.first_line())["requests"] == 3

    twice = f"{first.url},{first.url.replace('127.0.0.1', 'localhost')}"
    assert parsed(today, "report", "--router", twice)["accounts"][0]["requests"] == 3
    assert "by 2 routers" in today.run("report", *one)
    assert parsed(today, "explain", "--request", "b", *one)["router"] == second.url
    assert parsed(today, "explain", "--last", *one)["request_id"] == "c"
    assert "(1 of 2 routers)" in today.run("top", "--once", *one)
    nowhere = Port()
    for named in (first.url, f"http://{nowhere}"):
        assert parsed(today, "doctor", "--index", index, "--router", named)["checked"]["routers"] == 2


def savings_page(router, **counts):
    """Has one account, with these `counts`."""
    names = "requests prompt_tokens saved_tokens assumed_tokens saved_seconds prefill_seconds output_tokens".split()
    account = {"pool": "m", "tenant": "", "computed": [], "saved_tokens_by_tier": {}} | dict.fromkeys(names, 0) | counts
    return {"router": router, "since_unix_s": 0, "seconds": 1, "accounts": [account], "engines": [], "peers": []}


def fake_router(name, others, own_url=None, responder=None):
    """Has served one request. `responder` is the router whose savings come, as from a load balancer."""
    listed = [{"name": other, "url": url} for other, url in others.items()]
    savings = savings_page(responder or name, requests=1)
    routes = {
        "/livez": lambda _: Reply(200, "live\n"),
        "/cairn/routers": lambda _: Reply(200, {"router": name, "url": own_url, "has_index": True, "routers": listed}),
        "/cairn/savings": lambda _: Reply(200, savings),
        "/cairn/traffic": lambda _: Reply(200, {"router": responder or name, "seconds": 1, "rows": []}),
    }
    return MockEngine(routes=routes)


def test_token_goes_only_to_routers_and_the_rest_is_named(today):
    stranger, port, token = MockEngine(), Port(), today.folder / "token"
    token.write_text("'the-token-of-the-operators'")
    first = fake_router("a", {"b": stranger.url, "c": f"http://{port}", "d": ""})
    options = "report", "--router", first.url, "--operator-token-file", str(token)
    assert parsed(today, *options)["missing_routers"] == [stranger.url, f"http://{port}", "d"]
    assert "by 1 of 4 routers, without the requests of" in today.run(*options)
    assert stranger.seen and not any("authorization" in each.headers for each in stranger.seen)


@pytest.mark.parametrize(("is_reachable", "requests", "missing"), [(True, 2, []), (False, 1, ["a"])])
def test_load_balancer_makes_no_router_count_twice(today, is_reachable, requests, missing):
    first, second, port = fake_router("a", {}), fake_router("b", {}), Port()
    balancer = fake_router("a", {"b": second.url}, first.url if is_reachable else f"http://{port}", responder="b")
    report = parsed(today, "report", "--router", balancer.url)
    assert (report["accounts"][0]["requests"], report["missing_routers"]) == (requests, missing)


def test_causes_of_all_routers_are_added(today):
    cause = {"cause": "evicted", "tokens": 400, "seconds": 2.0, "text": "it was evicted", "remedy": "add a tier"}
    counts = {"prompt_tokens": 1_000, "saved_tokens": 600, "output_tokens": 1, "computed": [cause]}
    second = fake_router("b", {})
    first = fake_router("a", {"b": second.url})
    first.routes["/cairn/savings"] = lambda _: Reply(200, savings_page("a", **counts))
    second.routes["/cairn/savings"] = lambda _: Reply(200, savings_page("b", **counts))
    text = " ".join(today.run("report", "--router", first.url).split())
    assert "m - it was evicted 800 40.0 % 4.0 s it was evicted: add a tier" in text, text

    real = today.router([MockEngine()])
    assert real.complete(PROMPT).status == 200
    page = client.get(f"{real.url}/cairn/decisions").json()
    page["decisions"][0]["computed"] = [cause]
    page["decisions"][0]["candidates"][0]["prefill_ms"] = 50.0
    second.routes["/cairn/decisions"] = lambda _: Reply(200, page)
    text = today.run("explain", "--router", first.url, "--request", "x")
    assert "computed 400 tokens (about 50 ms): it was evicted; add a tier" in text, text


def test_failed_attempt_is_explained_after_many_requests(today):
    failed = []

    def fail_once(engine, generation):
        if generation.headers["x-test"] != "slow" or failed:
            return None
        failed.append(f"{engine.url}#0")
        time.sleep(0.5)
        return error(500)

    # More workers than a kept decision has candidates.
    router = today.router([FaultyEngine(fail_once) for _ in range(10)])
    assert router.complete(PROMPT | {"stream": True}, {"x-request-id": "slow", "x-test": "slow"}).status == 200
    with users(router, 4, lambda: PROMPT):
        latest = f"{router.url}/cairn/decisions?summary=true&limit=1024"
        wait_until("it is no recent decision", lambda: '"slow"' not in client.get(latest).body.decode(), pause=0.5)

    options = "explain", "--router", router.url, "--request", "slow"
    decision = parsed(today, *options)
    first, last = decision["request"]["attempts"]
    assert (first["worker"], first["failure"], last["worker"], last["failure"]) == (failed[0], "error", decision["chosen"], None)
    assert decision["request"]["ttft_ms"] >= last["after_ms"] >= 500
    assert (len(decision["candidates"]), decision["workers"], decision["earlier"]) == (8, 10, [])
    text = today.run(*options)
    assert "client: status 200, TTFT " in text and "2 attempts" in text and failed[0] in text, text
    assert "1 router had no such decision" in said(today, "explain", "--router", router.url, "--request", "unknown")


def test_request_without_a_worker_is_explained(today):
    engine = FaultyEngine()
    router = today.router([engine], queue={"wait_for_engine_ms": 0})
    engine.close_port()
    wait_until("the engine is down", lambda: not router.reaches([engine]))
    assert router.complete(PROMPT, {"x-request-id": "lost"}).status == 503
    text = today.run("explain", "--router", router.url, "--request", "lost")
    assert "client: status 503" in text and "chose no worker" in text, text


def compared(bed, index):
    """The rows of `cairn status` by revision, and the problems of its findings about them."""
    status = parsed(bed, "status", "--index", index)
    rows = {row["revision"].split(",")[0].split()[-1]: row for row in status["comparison"]["revisions"]}
    return rows, [found["problem"] for found in status["findings"] if found["check"] == "revision_worse"]


def severity(router):
    """Of the finding about a worse revision."""
    return next((found["severity"] for found in router.status()["findings"] if found["check"] == "revision_worse"), None)


def rollout(bed, engines, routers, **settings):
    index = bed.index()
    named = zip(engines, ["old", "new"], strict=True)
    bed.agent(index, [{"url": each.url, "revision": name, "revision_only": True} for each, name in named])
    return index, [bed.router_of(index, engines, policy="round-robin", **settings) for _ in range(routers)]


def test_failing_revision_is_named(today):
    numbers = itertools.count()
    engines = [FaultyEngine(), FaultyEngine(lambda *_: error(500) if next(numbers) % 8 == 0 else None)]
    index, (first, second) = rollout(today, engines, 2)
    assert second.complete(PROMPT).status == 200
    with users(first, 1, lambda: request(9, 1, stream=False)):
        wait_until("the router says so", lambda: severity(first) == "warning", pause=0.5)

    def has_all():
        rows, problems = compared(today, index)
        pages = [client.get(f"{router.url}/cairn/revisions").json()["revisions"] for router in (first, second)]
        counts = [sum(row["requests"] for row in page) for page in pages]
        return problems and all(counts) and rows["old"]["requests"] + rows["new"]["requests"] == sum(counts) and (rows, problems)

    rows, (problem,) = wait_until("status has the requests of both routers", has_all)
    assert rows["old"]["failures"] == 0 < rows["new"]["failures"] and rows["new"]["time_factor"] is None
    assert "new` is worse than" in problem and "failed" in problem
    assert "by 2 routers" in today.run("status", "--index", index, "--router", first.url)


def with_steps(bed, *seconds):
    return [bed.engine(timing={"custom": STEPS | LOADS | {"step_base_s": step}}) for step in seconds]


@pytest.mark.parametrize(
    ("tpot_ms", "expected"),
    [(0, "note"), (5_000, "note"), (40, "warning"), (10, "note")],
    ids=["no SLO", "SLO met", "SLO missed", "both miss the SLO"],
)
def test_slower_revision_alerts_only_if_slos_are_missed(today, tpot_ms, expected):
    index, (router,) = rollout(today, with_steps(today, 0.03, 0.05), 1, learn_speeds=True, queue={"target_tpot_ms": tpot_ms})
    with users(router, 6, lambda: request(100, 24)):
        assert wait_until("the router says so", lambda: severity(router), pause=0.5) == expected
        rows, (problem,) = wait_until("the index knows", lambda: (found := compared(today, index))[1] and found)
    assert rows["old"]["time_factor"] == 1 and 1.2 <= rows["new"]["time_factor"] < 2.2
    assert "new` is worse than" in problem and "times as long" in problem


def test_slower_revision_alerts_once_it_replaces_engines(today):
    *old, new = with_steps(today, 0.03, 0.03, 0.05)
    index = today.index()
    today.agent(index, [{"url": each.url, "revision": "old"} for each in old])
    router = today.router_of(index, old, policy="round-robin", learn_speeds=True)
    with users(router, 6, lambda: request(100, 24)):
        # The router samples its revisions every 2 s.
        wait_until("the old revision has served alone", lambda: served(router) >= 36)
        today.agent(index, [{"url": new.url, "revision": "new"}])
        assert wait_until("the router compares them", lambda: severity(router), pause=0.5) == "note"
        today.run("drain", old[0].url, "--index", index)
        wait_until("it is a rollout", lambda: severity(router) == "warning", pause=0.5)


def test_status_and_report_show_what_a_directory_does(today):
    fleet = Fleet(today, today.folder / "tier")
    writer, reader, remote = engines = [fleet.engine() for _ in range(3)]
    fleet.agent("a", {writer: "v1", reader: "v1"})
    today.agent(fleet.index, [{"url": remote.url, "revision": "v1"}])
    router = today.router_of(fleet.index, engines)
    writer.complete(body(1))
    wait_until("the files count", lambda: credit(router, body(1), reader) == 1_024)
    shared = {each["engine_url"]: each["blocks"]["shared"] for each in today.workers(fleet.index)}
    assert shared == {writer.url: 64, reader.url: 64, remote.url: 0}

    for engine in (writer, remote):
        today.run("drain", engine.url, "--index", fleet.index)
    wait_until("only the reader serves", lambda: sum(worker["eligible"] for worker in router.status()["workers"]) == 1)
    assert cached(router.complete(body(1))) == 1_024
    options = "report", "--router", router.url
    report = wait_until("it is counted", lambda: (found := parsed(today, *options))["accounts"][0]["requests"] and found)
    assert report["tiers"][0]["saved_tokens"]["shared"] == 1_024 and report["tiers"][0]["tier_seconds"] > 0
    comparison = wait_until("the engine has counted it too", lambda: parsed(today, *options)["comparison"])
    assert [pool["unexplained"] for pool in comparison] == [0]
    assert "1,024 (99.1 %)" in today.run(*options)


def test_report_has_work_and_latency_of_all_routers(today):
    _, routers = two_routers(today, [today.engine()])
    for router in routers:
        assert router.complete(request(100, 5)).status == 200
    options = "report", "--router", routers[0].url
    wait_until("both are counted", lambda: parsed(today, *options)["traffic"]["by_pool"][0]["requests"] == 2)
    (row,) = parsed(today, *options)["traffic"]["by_pool"]
    assert (row["input_tokens"], row["output_tokens"]) == (200, 10) and row["ttft_p95_ms"] >= row["ttft_p50_ms"] > 0
    assert "TTFT p95" in today.run(*options)


def test_stopped_engine_is_no_fault_while_it_drains(today):
    engines = [today.engine(), today.engine()]
    index, (router,) = cluster(today, engines)
    today.run("drain", engines[1].url, "--index", index)
    engines[1].role.kill()
    wait_until("the index knows", lambda: any(worker["reason"] for worker in today.workers(index) if worker["draining"]))
    report = parsed(today, "doctor", "--index", index, "--router", router.url)
    assert not [found for found in report["findings"] if engines[1].url in " ".join(found["where"]) and found["severity"] != "note"]
    assert [each["reason"] for each in report["not_checked"]] == ["it is drained, and doesn't respond"]


def test_status_and_console_show_the_lent_engine(today):
    queue = {"target_ttft_ms": 2_000, "classes": {"batch": -1}, "class_targets": {"batch": {"target_ttft_ms": 0}}, "trust_headers": True}
    index, (first, second) = cluster(today, [today.engine() for _ in range(2)], 2, queue=queue)

    def lent():
        return [worker["worker"] for worker in parsed(today, "status", "--index", index)["workers"] if worker["lent"]]

    assert lent() == []
    with users(first, 1, lambda: request(100, 50)), users(second, 1, lambda: request(100, 50), {"x-cairn-class": "batch"}):
        wait_until("one engine is lent", lambda: len(lent()) == 1)
        wait_until("the table says so", lambda: today.run("status", "--index", index).count(", lent") == 1)
        for router in (first, second):
            page = f"{router.url}/cairn/fleet"
            wait_until("the console knows", lambda page=page: [row["lent"] for row in client.get(page).json()["workers"]] == [False, True])
