"""`cairn trial` on running routers. Errors decide these trials, not times, so that a busy machine gives the same verdicts."""

import contextlib
import itertools
import json
import signal
import subprocess
import time

import client
import pytest
from mock_engine import CUT, MockEngine, Reply
from other_router import OtherRouter, pool_of, steady_clients
from test_groups import Vllm
from test_hand_over import TIMING
from test_model import series
from testkit import HANG_SECONDS, Port, wait_until

SLOS = "--slo-ttft", "50s", "--slo-tpot", "10s"
ERROR = Reply(400, {"error": {"message": "no", "code": 400}})
# With this seed, Cairn has the first slice.
CAIRN_FIRST = "--seed", "1"
LONG = "--duration", "1h", "--slice", "10m", *CAIRN_FIRST


class Trial:
    """`against` is the rival, or the trial that this standby run follows."""

    def __init__(self, bed, routers, against, *options, slos=SLOS):
        self.file = bed.folder / f"trial-{time.monotonic_ns()}.json"
        urls = ",".join(router.url for router in routers)
        step = ("--standby", str(against.file)) if isinstance(against, Trial) else ("--against", against, *slos)
        self.process = bed.start(self.file.stem, ["trial", "--router", urls, *step, "-o", str(self.file), *options])

    def report(self):
        # The command first creates an empty file and removes it, to see whether it can write there.
        try:
            return json.loads(self.file.read_text() or "{}")
        except FileNotFoundError:
            return {}

    def wait_for_slices(self):
        wait_until("the slices have begun", lambda: self.report().get("elapsed_ms"))

    def finish(self, status=0):
        assert self.process.wait() == status, self.process.text()
        return self.report()

    def reasons(self):
        return " ".join(each["reason"] for each in self.report().get("excluded", []))


def cluster(bed, engines, routers=1, **settings):
    index = bed.index()
    bed.agent(index, [{"url": engine.url} for engine in engines])
    return index, [bed.router_of(index, engines, **settings) for _ in range(routers)]


def by_name(count):
    """Engines in the order in which the trial uses them, so the last ones are spare."""
    return sorted((MockEngine() for _ in range(count)), key=lambda engine: engine.url)


def error_of(bed, router, *options):
    command = [bed.today, "trial", "--router", router.url, *options]
    done = subprocess.run(command, capture_output=True, text=True, timeout=HANG_SECONDS, cwd=bed.folder, check=False)
    assert done.returncode != 0 and not list(bed.folder.glob("trial-??????????.json*"))
    return done.stderr


def test_cairn_beats_a_failing_router_and_then_serves_alone(today):
    engines, numbers, other = by_name(3), itertools.count(), OtherRouter()
    other.respond = lambda request: other.complete(request) if next(numbers) % 2 else Reply(503)
    _, routers = cluster(today, engines, 2, pass_through_url=other.url, policy="pass-through", pass_through_checks_keys=False)
    html = today.folder / "trial.html"
    with steady_clients([router.url for router in routers] * 2):
        # The first router names the second one.
        options = "--spare", "1", "--duration", "24s", "--slice", "2s", "--html", str(html), "--gpu-price", "$2", "--gpus-per-engine", "8"
        trial = Trial(today, routers[:1], other.url, *options)
        report = trial.finish()
    assert "on 2 routers" in trial.process.text()
    assert report["verdict"] == "better" and report["difference"]["low"] < 0.5 < report["difference"]["high"], report
    assert report["sentence"].startswith("On 2 of your 3 engines, Cairn met the SLOs for 100")
    assert report["saving"] is None and "11,680" not in html.read_text() and f"--standby {trial.file}" in trial.process.text()
    for options, remedy in [(("--duration", "20s"), "from 24 s to 7 days"), (("-o", str(trial.file)), "would overwrite")]:
        assert remedy in error_of(today, routers[0], "--standby", str(trial.file), *options)
    assert "is no JSON report" in error_of(today, routers[0], "--standby", str(html))

    # Twice the clients reach the trial's load on a busy machine too.
    with steady_clients([router.url for router in routers] * 4):
        report = Trial(today, routers[:1], trial, "--duration", "24s", "--html", str(html)).finish()
        assert report["saving"] == {"engines": 1, "gpus": 8, "monthly": 11_680}, report["conclusion"]
        assert "$11,680" in html.read_text() and f"on standby: {engines[2].url}" in html.read_text()
        assert engines[0].completions() and not engines[2].completions()

        # A stop returns the spare engine at once, also to the requests that have just arrived in Cairn's turn.
        during_the_run = []

        def after_the_stop(request):
            if all(pool_of(router)["in_trial"] for router in routers):
                during_the_run.append(request)
            return engines[2].complete(request)

        engines[2].routes["/v1/completions"] = after_the_stop
        for engine in engines[:2]:
            engine.routes["/v1/completions"] = lambda _: ERROR
        report = Trial(today, routers[:1], trial).finish(1)
    assert (report["verdict"], report["saving"], report["standby"]["duration_ms"]) == ("stopped", None, 86_400_000)
    assert not during_the_run
    assert not any(pool_of(router)["in_trial"] for router in routers)


def test_spare_engines_are_whole_groups_and_the_signal_keeps_them(today):
    engines, index = [Vllm(0, 1) for _ in range(3)], today.index()
    today.agent(index, [{"url": engine.url, "lockstep": True} for engine in engines])
    router = today.router_of(index, engines, policy="random")
    wait_until("three groups", lambda: len([worker for worker in router.status()["workers"] if worker["group"]]) == 6)

    def decided(policy):
        decisions = client.get(f"{router.url}/cairn/decisions?limit=1000").json()["decisions"]
        return [each["chosen"].partition("#")[0] for each in decisions if each["policy"] == policy]

    with steady_clients([router.url] * 4, lambda: {"model": "m", "prompt": [7], "max_tokens": 2, "stream": True}, 0.2) as statuses:
        trial = Trial(today, [router], "round-robin", "--spare", "1", "--duration", "8s", "--slice", "2s")
        trial.wait_for_slices()
        assert max(series(router, "cairn_router_engines_needed").values()) >= 3
        report = trial.finish()
    assert set(statuses) == {200} and (report["verdict"], report["obstacle"]) == ("undecided", "few_pairs")
    urls = sorted(engine.url for engine in engines)
    assert decided("kv") and urls[2] not in decided("kv") and set(decided("round-robin")) == set(urls)


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP, signal.SIGHUP])
def test_routers_return_to_their_configuration_if_the_command_dies(today, number):
    engines, other = by_name(2), OtherRouter()
    router = today.router(engines, pass_through_url=other.url, policy="pass-through")
    with steady_clients([router.url]) as statuses:
        trial = Trial(today, [router], "pass-through", "--spare", "1", *LONG)
        trial.wait_for_slices()
        wait_until("Cairn's slice", lambda: len(engines[0].completions()) > 5)
        trial.process.signal(number)
        passed = len(other.seen)
        wait_until("the configuration holds again", lambda: len(other.seen) > passed + 5)
        trial.process.signal(signal.SIGKILL if number == signal.SIGSTOP else 0)
    trial.process.wait()
    assert set(statuses) == {200} and not pool_of(router)["in_trial"]
    assert trial.report()["verdict"] == "undecided" and trial.report()["pairs"][0]["first"] == "cairn"


def test_trial_stops_below_its_floor(today):
    engines, other = by_name(2), OtherRouter()
    engines[0].routes["/v1/completions"] = lambda _: ERROR
    router = today.router(engines, pass_through_url=other.url, policy="pass-through")
    with steady_clients([router.url] * 2):
        trial = Trial(today, [router], other.url, "--spare", "1", "--floor", "90%", *LONG)
        report = trial.finish(1)
    assert report["verdict"] == "stopped" and report["elapsed_ms"] < 30_000 and report["ending"]["cause"]["kind"] == "failures"
    assert "The floor was 90" in trial.process.text() and router.complete({"model": "m", "prompt": "a"}).status == 200


@pytest.mark.parametrize("is_streamed", [True, False])
def test_slow_responses_stop_the_trial_before_they_end(today, is_streamed):
    engine = today.engine(timing={"custom": TIMING["custom"] | {"step_base_s": 0.8}})
    _, [router] = cluster(today, [engine], queue={"enabled": False})
    options = "--floor", "90%", "--duration", "1h", "--slice", "12s", *CAIRN_FIRST
    trial = Trial(today, [router], "random", *options, slos=("--slo-ttft", "6s", "--slo-tpot", "200ms"))
    body = json.dumps({"model": "m", "prompt": [7], "max_tokens": 1_000, "ignore_eos": True, "stream": is_streamed})
    with contextlib.ExitStack() as connections:
        for _ in range(250):
            if trial.report().get("verdict") == "stopped":
                break
            connection = connections.enter_context(contextlib.closing(client.connect(router.url)))
            connection.request("POST", "/v1/completions", body, {"content-type": "application/json"})
            time.sleep(0.3)
        report = trial.finish(1)
    # No response is overdue before 100 s.
    assert report["verdict"] == "stopped" and report["elapsed_ms"] < 90_000, report["conclusion"]
    assert report["ending"]["cause"]["kind"] == "attainment"


def test_death_of_the_other_router_ends_the_trial_and_fails_no_request(today):
    other = OtherRouter()
    router = today.router(by_name(2), pass_through_url=other.url)
    with steady_clients([router.url] * 2) as statuses:
        trial = Trial(today, [router], other.url, "--duration", "10m", "--slice", "2s")
        trial.wait_for_slices()
        other.respond = lambda _: CUT
        report = trial.finish(1)
    assert set(statuses) == {200} and report["verdict"] == "undecided" and "didn't respond" in report["ending"]["cause"]


def test_pairs_count_again_after_a_restart_and_a_lost_engine(today):
    engines, port = by_name(3), Port()
    index, [router] = cluster(today, engines)
    second = today.router_of(index, engines, name="second", listen=str(port))
    with steady_clients([router.url]) as statuses:
        trial = Trial(today, [router], "random", "--spare", "1", "--duration", "10m", "--slice", "1s")
        trial.wait_for_slices()
        second.role.kill()
        second = today.router_of(index, engines, name="second", listen=str(port))
        wait_until("it takes part again", lambda: pool_of(second)["in_trial"] and "router second" in trial.reasons())
        today.run("drain", engines[0].url, "--index", index)
        # The spare engine takes the place of the drained one.
        wait_until("most pairs that count have two engines", lambda: trial.report()["design"]["engines"] == 2)
        trial.process.signal(signal.SIGINT)
        report = trial.finish(1)
    assert set(statuses) == {200} and report["sentence"].startswith("On your 2 engines")
    port.release()


def test_trial_ends_once_it_cannot_reach_a_verdict(today):
    report = Trial(today, [today.router(by_name(2))], "random", "--duration", "24s", "--slice", "3s").finish(1)
    assert report["elapsed_ms"] < 24_000 and "a side had no requests" in report["ending"]["cause"]


def test_only_operators_start_a_trial_and_only_against_the_configured_address(today):
    token, other, stranger = today.folder / "token", OtherRouter(), OtherRouter()
    token.write_text("0123456789abcdef" * 2)
    router = today.router(by_name(2), wait=False, pass_through_url=other.url, operator_token_file=str(token))
    wait_until("the router serves", lambda: router.complete({"model": "m", "prompt": "a"}).status == 200)
    assert "--operator-token-file" in error_of(today, router, "--against", other.url, *SLOS)
    with_token = "--operator-token-file", str(token)
    for options, remedy in [
        (("--against", stranger.url, *SLOS), f"only allows passing requests through to {other.url}"),
        (("--against", f"{other.url}@{stranger.url[7:]}", *SLOS), "only allows"),
        (("--against", "old-router:8000", *SLOS), "with its scheme"),
        (("--against", "fastest", *SLOS), "least-requests"),
        (("--against", "random"), "give --slo-ttft"),
        (("--against", "random", "--spare", "2", *SLOS), "at most 1 can be spare"),
        (("--against", "random", "--pool", "x", *SLOS), "--pool with one of: m"),
        (("--against", "random", "--duration", "5s", *SLOS), "--duration is too short"),
        (("--against", "random", "--html", "missing/a.html", *SLOS), "cannot write --html"),
    ]:
        assert remedy in error_of(today, router, *with_token, *options)
    Trial(today, [router], "random", *with_token, *LONG).wait_for_slices()
    assert "another trial runs" in error_of(today, router, *with_token, "--against", "random", *SLOS)
    assert not stranger.seen
