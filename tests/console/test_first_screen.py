"""What needs an operator's attention shows on the first screen, and stays readable on small ones."""

import json
import os
import re
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from threading import Event

import pytest
from client import get, post
from cluster import engine
from playwright.sync_api import Browser, expect
from test_incident import router, tile
from testkit import HANG_SECONDS, Role, cairn_binary, wait_until
from watched import Watched, row

STREAM = {"prompt": "a", "max_tokens": 3, "stream": True}
# It lasts until its engine or its router ends.
ENDLESS = STREAM | {"max_tokens": 30_000, "ignore_eos": True}


@pytest.fixture
def stack():
    with ExitStack() as processes:
        yield processes


def started(stack: ExitStack, role: Role) -> Role:
    stack.callback(role.stop)
    return role


def cairn(*arguments: object) -> str:
    command = [cairn_binary(), *map(str, arguments)]
    return subprocess.run(command, capture_output=True, text=True, timeout=HANG_SECONDS, check=False).stdout


def remedy(page, check: str) -> str:
    finding = page.locator("body > .alert", has_text=f"[{check}]")
    expect(finding).to_be_in_viewport()
    return finding.locator(".remedy").inner_text().removeprefix("Remedy").strip()


@contextmanager
def clients(count: int, send):
    stop = Event()

    def repeat(number: int) -> None:
        turn = 0
        while not stop.is_set():
            send(number + count * (turn := turn + 1))

    with ThreadPoolExecutor(count) as pool:
        try:
            yield [pool.submit(repeat, number) for number in range(count)]
        finally:
            stop.set()


def test_dead_agent_and_index_node_have_the_remedies_of_doctor(browser: Browser, stack) -> None:
    cluster = started(stack, Role("up", "--port", "0", "--engines", "sim:2")).ready
    watched = Watched(browser, cluster["routers"][0])
    page = watched.open()
    expect(page.get_by_text("none failing")).to_be_visible()
    # `cairn up` would start killed processes again.
    for role in "agent", "index":
        pid = cluster["pids"][max(name for name in cluster["pids"] if name.startswith(role))]
        os.kill(pid, signal.SIGSTOP)
        stack.callback(os.kill, pid, signal.SIGCONT)

    shown = [remedy(page, check) for check in ("agent_silent", "index_member")]
    printed = cairn("doctor", "--router", cluster["routers"][0], "--index", cluster["index"][0])
    assert all(f"change: {text}" in printed for text in shown), printed
    watched.check()


def test_tighter_slos_show_with_a_mark_an_event_and_a_finding(browser: Browser, stack, tmp_path: Path) -> None:
    engine_url = started(stack, engine(tmp_path, "engine")).ready["http"]
    url = started(stack, router(tmp_path, engine_url, "queue = { target_ttft_ms = 60000, target_tpot_ms = 900 }")).ready["http"]
    watched = Watched(browser, url, width=1280)
    page = watched.open()
    expect(page.locator(".slos")).to_have_text("TTFT 60 s, TPOT 900 ms")

    config = tmp_path / "router.toml"
    config.write_text(config.read_text().replace("60000", "1"))
    expect(page.locator(".slos")).to_have_text("TTFT 1 ms, TPOT 900 ms")
    for _ in range(12):
        assert post(f"{url}/v1/completions", STREAM).status == 200
    assert remedy(page, "slos_missed")
    for name, latest in ("SLO attainment", "met 0 %"), ("Time per output token", r"p50 \d"):
        chart = page.get_by_role("img", name=name)
        expect(chart).to_have_attribute("title", re.compile(r"\d\d:\d\d:\d\d TTFT 1 ms"))
        with clients(1, lambda _: post(f"{url}/v1/completions", STREAM)):
            expect(chart).to_have_attribute("aria-label", re.compile(latest))
    watched.check()
    expect(row(watched.open("#events"), "SLOs changed")).to_contain_text("TTFT 1 ms")

    # No column is cut off.
    outcome = row(watched.open("#decisions"), "Missed TTFT").first.locator("td").last
    expect(outcome).to_be_in_viewport(ratio=1)


def test_overloaded_prefill_engine_is_named(browser: Browser, stack) -> None:
    roles = [f"--role={role}" for role in ("prefill", "decode", "decode", "decode")]
    url = started(stack, Role("up", "--port", "0", "--engines", "sim:4", "--load", *roles)).ready["routers"][0]
    watched = Watched(browser, url)
    page = watched.open()

    def send(number: int) -> None:
        post(f"{url}/v1/completions", STREAM | {"model": "cairn-demo", "prompt": [number + 5] * 12_000})

    with clients(12, send):
        expect(page.locator("body > .alert .remedy", has_text="add prefill engines: the pool has 1").first).to_be_visible()
        by_role = page.get_by_role("table", name="Roles").locator("tbody tr")
        expect(by_role).to_have_text([re.compile(r"prefill\s*1\s*\d"), re.compile(r"decode\s*3\s*\d")])
        expect(by_role.first.locator(".badge.warn")).to_be_visible()
        workers = page.get_by_role("grid", name="Workers").locator("tbody tr")

        def bars(role: str) -> list[float]:
            return workers.filter(has_text=role).evaluate_all(
                "rows => rows.map(row => parseFloat(row.querySelector('.meter i').style.width))"
            )

        wait_until("the prefill engine has the longest bar", lambda: bars("prefill")[0] > max(bars("decode")))
        watched.check()


def test_running_request_gets_its_end_and_a_stopping_router_says_so(browser: Browser, stack, tmp_path: Path) -> None:
    first = started(stack, engine(tmp_path, "engine"))
    role = started(stack, router(tmp_path, first.ready["http"], "queue = { target_ttft_ms = 60000 }"))
    url = role.ready["http"]
    page = Watched(browser, url).open("#decisions/long")
    with ThreadPoolExecutor(2) as pool:
        first.process.send_signal(signal.SIGSTOP)
        waiting = pool.submit(post, f"{url}/v1/completions", STREAM, {"x-request-id": "long"})
        try:
            expect(row(page, "long")).to_contain_text("Running")
        finally:
            first.process.send_signal(signal.SIGCONT)
        waiting.result()
        expect(row(page, "long")).not_to_contain_text("Running")

        pool.submit(post, f"{url}/v1/completions", ENDLESS, {"x-request-id": "endless"})
        try:
            wait_until("the stream runs", lambda: json.loads(get(f"{url}/cairn/decisions?id=endless").body)["decisions"])
            role.process.terminate()
            expect(page.locator("body > .alert")).to_contain_text(["Stopping"])
            for _ in range(9):
                post(f"{url}/v1/completions", STREAM)
            expect(tile(page, "This router").first).to_have_text("Stopping")
            assert "failed_requests" not in get(f"{url}/cairn/status").body.decode()
        finally:
            first.process.kill()


def test_each_view_names_its_own_age_and_every_tab_is_in_sight(browser: Browser, stack, tmp_path: Path) -> None:
    role = started(stack, router(tmp_path, started(stack, engine(tmp_path, "engine")).ready["http"]))
    watched = Watched(browser, role.ready["http"], width=390)
    page = watched.open("#prefixes")
    expect(page.get_by_text("No prefix was reused yet.")).to_be_attached()
    for tab in page.locator("nav a").all():
        expect(tab).to_be_in_viewport(ratio=1)
    # The router renews its page twice a second.
    for _ in range(2):
        with page.expect_response(re.compile("/cairn/events")):
            watched.open("#events")
    expect(page.get_by_text("Nothing has changed")).to_be_attached()

    role.stop()
    alert = page.get_by_role("alert")
    expect(alert).to_contain_text("The page shows its data of")
    watched.open("#prefixes")
    expect(alert).to_contain_text("This view has its data of")
    watched.open("#traffic")
    expect(alert).to_contain_text("This view has no data")
