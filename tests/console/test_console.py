"""Opens the console of a live cluster in Chromium, and `cairn top` in a terminal."""

import json
import os
import pty
import re
import select
import struct
import subprocess
import termios
import threading
from collections.abc import Callable
from contextlib import suppress
from fcntl import ioctl
from http.client import HTTPException
from pathlib import Path
from typing import Any
from urllib.request import Request, urlopen

import pyte
import pytest
from client import get, post
from cluster import LOG, chat, engine
from made_up import fleet, history, queue
from playwright.sync_api import Browser, Locator, Route, expect
from testkit import HANG_SECONDS, ROOT, Role, cairn_binary, wait_until
from watched import CANARY, TOKEN, Watched, row

# Routers rightly call an engine slow if it gets too little CPU on a busy machine.
SERVES = re.compile("Ready|Slow")
# Time that a picture's charts cover.
PICTURE_S = 280


class Terminal:
    """A `cairn` command in a terminal."""

    def __init__(self, columns: int, *arguments: str) -> None:
        self.screen = pyte.Screen(columns, 30)
        self.stream = pyte.ByteStream(self.screen)
        self.terminal, child = pty.openpty()
        ioctl(self.terminal, termios.TIOCSWINSZ, struct.pack("HHHH", self.screen.lines, columns, 0, 0))
        environment = {**os.environ, "TERM": "xterm-256color"}
        self.process = subprocess.Popen([cairn_binary(), *arguments], stdin=child, stdout=child, stderr=child, env=environment)
        os.close(child)

    def __enter__(self) -> "Terminal":
        return self

    def __exit__(self, *_: object) -> None:
        if self.process.poll() is None:
            self.process.kill()
            self.process.wait()
        os.close(self.terminal)

    def look(self) -> str:
        while select.select([self.terminal], [], [], 0)[0]:
            self.stream.feed(os.read(self.terminal, 1 << 16))
        return "\n".join(self.screen.display)

    def wait(self, pattern: str) -> None:
        wait_until(pattern, lambda: re.search(pattern, self.look()) is not None)

    def press(self, keys: bytes) -> None:
        os.write(self.terminal, keys)


def talk(router: str, end: threading.Event, number: int) -> None:
    """Holds conversations with a common system prompt."""
    system = {"role": "system", "content": f"{CANARY} You are a patient guide to the mountains. " * 40}
    question = 0
    while not end.is_set():
        messages = [system]
        for turn in range(4):
            question += 1
            messages.append({"role": "user", "content": f"Question {question} of guest {number}, turn {turn}: how far is the next hut?"})
            # One engine is killed while it responds.
            with suppress(OSError, HTTPException):
                chat(router, messages)
            messages.append({"role": "assistant", "content": "It is a walk of two hours."})
            if end.wait(0.2):
                return


@pytest.fixture(scope="module")
def engines(start, tmp_path_factory):
    return [start(engine(tmp_path_factory.mktemp("engine"), f"engine-{number}")) for number in range(4)]


@pytest.fixture(scope="module")
def up(start, engines, tmp_path_factory, pytestconfig):
    """A cluster with six guests. For pictures, its router has SLOs."""
    folder = tmp_path_factory.mktemp("cluster")
    options = [f"--engine={one.ready['http']}" for one in engines]
    if pytestconfig.option.pictures:
        (folder / "router.toml").write_text("queue = { target_ttft_ms = 500, target_tpot_ms = 25 }")
        options += ["--router-config", folder / "router.toml"]
    cluster = start(Role("up", "--port", "0", "--routers", "1", "--data", folder / "up", *options))
    end = threading.Event()
    for number in range(6):
        threading.Thread(target=talk, args=(cluster.ready["routers"][0], end, number)).start()
    yield cluster
    end.set()


def test_sign_in(browser: Browser, start, tmp_path: Path, engines: list[Role]) -> None:
    engine_url = engines[1].ready["http"]
    (tmp_path / "token").write_text(TOKEN)
    config = tmp_path / "router.toml"
    files = f'operator_token_file = "{tmp_path}/token"\ndata_dir = "{tmp_path}/router"'
    config.write_text(f'listen = "127.0.0.1:0"\n{files}\n[[engine]]\nurl = "{engine_url}"\n{LOG}')
    router = start(Role("router", "--config", config))
    watched = Watched(browser, router.ready["http"])
    page = watched.open()
    token = page.get_by_label("Operator token")
    token.fill("a-wrong-token")
    page.keyboard.press("Enter")
    expect(page.get_by_text("doesn't accept this token")).to_be_visible()
    token.fill(TOKEN)
    page.keyboard.press("Enter")
    expect(page.locator("tbody tr")).to_have_count(1)
    # The browser itself reports the answers with status 401.
    assert all("401" in problem for problem in watched.problems), watched.problems
    watched.problems.clear()
    watched.check()
    assert page.evaluate("JSON.stringify(localStorage)").find(TOKEN) < 0
    page.get_by_role("button", name="Sign out").click()
    expect(token).to_be_visible()
    assert page.evaluate("sessionStorage.length") == 0


def test_several_models_have_a_row_each(browser: Browser, start, tmp_path: Path, engines: list[Role]) -> None:
    (tmp_path / "engine.toml").write_text('listen = "127.0.0.1:0"\nmodel = "embed"')
    encoder = start(Role("engine", "--config", tmp_path / "engine.toml"))
    (tmp_path / "router.toml").write_text('listen = "127.0.0.1:0"\nqueue = { target_ttft_ms = 600000, target_tpot_ms = 60000 }')
    options = [f"--engine={one.ready['http']}" for one in (encoder, engines[1])]
    url = start(Role("router", "--config", tmp_path / "router.toml", *options)).ready["http"]
    watched = Watched(browser, url)
    page = watched.open()
    models = page.get_by_role("table", name="Models").locator("tbody tr")
    expect(models).to_have_count(2)
    assert post(f"{url}/v1/embeddings", {"model": "embed", "input": CANARY}).status == 200
    expect(models.filter(has_text="embed").locator("td")).to_have_text(["embed", "1", "100 %", "\N{EN DASH}", "1", "1"])
    watched.check()
    watched.open("#decisions")
    decision = page.get_by_role("grid", name="Decisions").locator("tbody tr")
    expect(decision).to_contain_text("embed")
    expect(decision).not_to_contain_text("%")
    decision.click()
    expect(page.get_by_text("Not read; routed by load")).to_be_visible()


def test_share_within_targets_is_the_first_figure(browser: Browser, start, tmp_path: Path, engines: list[Role]) -> None:
    (tmp_path / "router.toml").write_text('listen = "127.0.0.1:0"\nqueue = { target_ttft_ms = 600000, target_tpot_ms = 60000 }')
    url = start(Role("router", "--config", tmp_path / "router.toml", "--engine", engines[1].ready["http"])).ready["http"]
    assert post(f"{url}/v1/completions", {"prompt": "a", "max_tokens": 2}).status == 200
    watched = Watched(browser, url)
    expect(watched.open().locator(".tiles > div").first).to_contain_text(re.compile(r"SLO attainment\s*100"))
    watched.check()


def test_small_class_that_misses_its_slo_is_the_first_row(browser: Browser, start, tmp_path: Path, engines: list[Role]) -> None:
    classes = "trust_headers = true, classes = { voice = 10, batch = -10 }, class_targets.voice.target_ttft_ms = 1"
    (tmp_path / "router.toml").write_text(f'listen = "127.0.0.1:0"\nqueue = {{ {classes} }}')
    url = start(Role("router", "--config", tmp_path / "router.toml", "--engine", engines[1].ready["http"])).ready["http"]
    wait_until("the router knows the model", lambda: b"cairn-demo" in get(f"{url}/v1/models").body)
    body = {"prompt": "a", "max_tokens": 7, "ignore_eos": True, "stream": True}
    for name in ["batch", "batch", "voice"]:
        assert post(f"{url}/v1/completions", body, {"x-cairn-class": name}).status == 200
    watched = Watched(browser, url)
    page = watched.open("#traffic")
    expect(page.locator("tbody tr")).to_contain_text([re.compile(r"voice10\s*0 %.*7$"), re.compile(r"batch20.*14$")])
    expect(page.get_by_text("TTFT without batch classes")).to_be_visible()
    watched.check()


def test_reported_and_predicted_cover_the_same_requests(browser: Browser, up: Role) -> None:
    samples = history()
    samples["samples"][-1] |= {"prompt_tokens": 1_000, "predicted_tokens": 760, "reported_prompt_tokens": 100}
    samples["samples"][-1] |= {"reported_cached_tokens": 38, "reported_predicted_tokens": 38}
    watched = Watched(browser, up.ready["routers"][0])
    watched.page.route(re.compile("/cairn/history"), lambda route: route.fulfill(body=json.dumps(samples), content_type="application/json"))
    expect(watched.open().get_by_role("img", name=re.compile("reported 38 %, predicted 38 %"))).to_be_visible()


def test_savings_show_tiers_and_causes(browser: Browser, up: Role) -> None:
    cause = {"cause": "system_prompt", "tokens": 300, "seconds": 1.5, "text": "the client changed its system prompt", "remedy": "fix it"}
    computed = [cause, {"cause": "new", "tokens": 100, "seconds": 0.5, "text": "new text", "remedy": ""}]
    account = {"pool": "m", "requests": 1, "prompt_tokens": 500, "saved_tokens": 100, "saved_seconds": 0.5}
    account |= {"prefill_seconds": 2, "computed": computed}
    accounts = [account | {"tenant": tenant, "saved_tokens_by_tier": {"gpu": 60, "shared": 40}} for tenant in "ab"]
    body = json.dumps({"seconds": 60, "accounts": accounts})
    watched = Watched(browser, up.ready["routers"][0])
    watched.page.route(re.compile(r"/cairn/savings(\?|$)"), lambda route: route.fulfill(body=body, content_type="application/json"))
    tiers, causes = (watched.open("#savings").locator(".shares").nth(at) for at in range(2))
    expect(tiers).to_contain_text(re.compile(r"GPU\s*60 %, 120 tokens\s*Shared tier\s*40 %, 80 tokens"))
    expect(causes).to_contain_text(re.compile(r"system prompt\s*75 %, 600 tokens, 3.00 s\s*Remedy: fix it\s*new text\s*25 %"))
    watched.check()


def test_decisions_show_targets_and_outcomes(browser: Browser, start, tmp_path: Path) -> None:
    own = start(engine(tmp_path, "engine"))
    queue = "queue = { trust_headers = true, wait_for_engine_ms = 60000, classes = { voice = 10, batch = -10 } }"
    (tmp_path / "router.toml").write_text(f'listen = "127.0.0.1:0"\n{queue}')
    url = start(Role("router", "--config", tmp_path / "router.toml", "--engine", own.ready["http"])).ready["http"]
    body = {"prompt": "a", "max_tokens": 2}
    watched = Watched(browser, url)
    assert post(f"{url}/v1/completions", body, {"x-request-id": "plain"}).status == 200
    page = watched.open("#decisions")
    expect(row(page, "plain")).to_be_visible()
    expect(page.get_by_role("button", name="Outcome")).to_have_count(0)

    voice = {"x-cairn-class": "voice", "x-llm-d-slo-ttft-ms": "600000", "x-llm-d-slo-tpot-ms": "60000"}
    assert post(f"{url}/v1/completions", body, voice | {"x-request-id": "met"}).status == 200
    expect(row(page, "met")).to_contain_text(re.compile(r"voice \(10\)\s*10 min\s*60.0 s\s*Met SLOs"))
    endless = json.dumps(body | {"max_tokens": 30_000, "ignore_eos": True, "stream": True}).encode()
    headers = voice | {"content-type": "application/json", "x-request-id": "endless"}
    with urlopen(Request(f"{url}/v1/completions", endless, headers), timeout=HANG_SECONDS):
        row(page, "endless").click()
        expect(page.locator(".facts")).to_contain_text(re.compile(r"TTFT 10 min, TPOT 60.0 s\s*Outcome\s*Running"))
    # The open decision follows its request, whose client has now left.
    expect(page.locator(".facts")).to_contain_text("Not judged")
    watched.check()

    # A class that is shed doesn't wait for an engine.
    own.process.kill()
    wait_until("the router has no engine", lambda: get(f"{url}/readyz").status != 200)
    batch = {"x-request-id": "shed", "x-cairn-class": "batch", "x-llm-d-slo-ttft-ms": "1"}
    assert post(f"{url}/v1/completions", body, batch).status == 429
    page.keyboard.press("Escape")
    expect(row(page, "shed")).to_contain_text(re.compile(r"429 deadline.*batch \(-10\).*Unserved"))
    watched.check()
    row(page, "shed").click()
    expect(page.locator(".facts")).to_contain_text(re.compile(r"Unserved\s*Ended with\s*429 deadline"))
    watched.check()


def test_long_model_name_and_all_columns_fit(browser: Browser, start, tmp_path: Path) -> None:
    model = "meta-llama/Llama-3.3-70B-Instruct"
    (tmp_path / "engine.toml").write_text(f'listen = "127.0.0.1:0"\nmodel = "{model}"\n{LOG}')
    own = start(Role("engine", "--config", tmp_path / "engine.toml"))
    (tmp_path / "router.toml").write_text('listen = "127.0.0.1:0"\nqueue = { target_ttft_ms = 600000, target_tpot_ms = 60000 }')
    url = start(Role("router", "--config", tmp_path / "router.toml", "--engine", own.ready["http"])).ready["http"]
    wait_until("the router knows the model", lambda: model.encode() in get(f"{url}/v1/models").body)
    assert post(f"{url}/v1/completions", {"model": model, "prompt": "a", "max_tokens": 2}).status == 200
    watched = Watched(browser, url)

    def expect_to_fit(element: Locator) -> None:
        wait_until(f"{element} shows all of its content", lambda: element.evaluate("(it) => it.scrollWidth <= it.clientWidth"))

    for view in ["Workers", "Savings", "Decisions"]:
        page = watched.open(f"#{view.lower()}")
        expect_to_fit(page.locator(f"table[aria-label={view}] td", has_text=model))
        expect_to_fit(page.locator(".scroll"))
        expect(page.get_by_role("button", name="CPU cache")).to_have_count(0)
    row(page, model).click()
    expect(row(page, "Chosen")).to_be_visible()
    expect_to_fit(page.locator(".scroll"))
    expect_to_fit(page.locator(".facts dd", has_text=model))
    for theme in ["Light", "Dark"]:
        page.get_by_label("Theme").select_option(theme)
        colours = page.locator(".keys .swatch").evaluate_all("(all) => all.map((it) => getComputedStyle(it).backgroundColor)")
        assert len(set(colours)) == len(colours) == 9
    watched.check()


def test_thousand_workers(browser: Browser, up: Role, pytestconfig) -> None:
    pages = {"fleet": json.dumps(fleet(1_000)), "history": json.dumps(history())}

    def answer(name: str) -> Callable[[Route], None]:
        return lambda route: route.fulfill(body=pages[name], content_type="application/json")

    for scheme in ("dark", "light"):
        watched = Watched(browser, up.ready["routers"][0], scheme)
        for name in pages:
            watched.page.route(re.compile(f"/cairn/{name}"), answer(name))
        page = watched.open()
        expect(row(page, "gpu-").first).to_be_visible()
        assert page.locator("tbody tr").count() < 100, "the table renders rows that aren't in sight"
        watched.check()
    if pytestconfig.option.pictures:
        watched.picture("1000-workers")

    # The keyboard reaches the last row, opens it and closes it.
    grid = page.get_by_role("grid", name="Workers")
    assert grid.get_attribute("aria-rowcount") == "1001"
    grid.focus()
    page.keyboard.press("End")
    expect(page.locator("tr[aria-selected=true]")).to_contain_text("gpu-124")
    page.keyboard.press("Enter")
    expect(page.get_by_role("complementary", name="Worker")).to_contain_text("cairn drain http://gpu-124")
    watched.check()
    page.keyboard.press("Escape")
    page.keyboard.press("/")
    page.keyboard.type("gpu-007 qwen")
    expect(page.get_by_text("of 1,000 shown")).to_be_visible()
    assert all("gpu-007" in text for text in page.locator("tbody tr").all_inner_texts())
    page.set_viewport_size({"width": 400, "height": 800})
    watched.check()
    assert page.evaluate("document.documentElement.scrollWidth") <= 400, "the page scrolls sideways in a narrow window"


def test_findings_have_the_colour_of_their_severity(browser: Browser, up: Role) -> None:
    severities = ["error", "warning", "note", "note"]
    finding = {"check": "slow", "pool": "qwen", "worker": "", "problem": "a problem", "change": "a remedy"}
    findings = [finding | {"severity": each} for each in severities]
    body = json.dumps(fleet(8) | {"findings": findings})
    for scheme in ("dark", "light"):
        watched = Watched(browser, up.ready["routers"][0], scheme)
        watched.page.route(re.compile("/cairn/fleet"), lambda route: route.fulfill(body=body, content_type="application/json"))
        lines = watched.open().locator(".alert:visible")
        expect(lines).to_contain_text(["Error", "Warning", "Note", "1 more"])
        error, warning, note, rest = lines.evaluate_all("(all) => all.map((it) => getComputedStyle(it).backgroundColor)")
        assert len({error, warning, note}) == 3 and rest == note
        watched.check()


def test_queue(browser: Browser, up: Role) -> None:
    watched = Watched(browser, up.ready["routers"][0])
    page = watched.open("#queue")
    expect(page.get_by_text("No request waits.")).to_be_visible()
    page.route(re.compile(r"/cairn/queue\?"), lambda route: route.fulfill(body=json.dumps(queue()), content_type="application/json"))
    page.reload()
    expect(row(page, "Working set full")).to_contain_text("80")
    expect(page.get_by_text("has 4, and its demand needs 7 more")).to_be_visible()
    expect(page.get_by_role("img", name=re.compile("Working set over time.*limit 220K"))).to_be_visible()
    page.get_by_role("group", name="Lines").get_by_role("button", name="Tenant").click()
    expect(page.get_by_role("img", name=re.compile("Waiting requests over time.*<b>support<.b> 1, agents 80"))).to_be_visible()
    watched.check()


def test_top(up: Role) -> None:
    router, engine_url = up.ready["routers"][0], up.ready["engines"][1]
    printed = subprocess.run([cairn_binary(), "top", "--once", "--router", router], check=True, capture_output=True, text=True).stdout
    assert "CACHE DATA" in printed and engine_url in printed, printed

    def data() -> dict[str, Any]:
        printed = subprocess.run([cairn_binary(), "top", "--json", "--router", router], check=True, capture_output=True).stdout
        return dict(json.loads(printed))

    wait_until("the first sample", lambda: data()["last_minute"]["requests_per_s"] > 0)
    assert len(data()["workers"]) == 4
    piped = subprocess.run([cairn_binary(), "top", "--router", router], capture_output=True, text=True)
    assert piped.returncode == 1 and "--once" in piped.stderr, piped

    # A narrow terminal shows fewer columns, but names the workers and has the whole summary.
    with Terminal(78, "top", "--router", router) as terminal:
        terminal.wait(f"{re.escape(engine_url)}#0 +(ready|slow)")
        terminal.wait(r"TTFT\s+p95\s+[0-9]+\s+ms")
        terminal.press(b"w")
        terminal.wait("POOL +ENGINES +MISSING")
        terminal.press(b"w/nothing-has-this-name")
        terminal.wait("filter: nothing-has-this-name")
        terminal.press(b"\r")
        terminal.wait("0 shown")
        terminal.press(b"q")
        assert terminal.process.wait(HANG_SECONDS) == 0


def test_progress() -> None:
    """A narrow terminal has one line of progress, however often it is drawn."""
    with Terminal(60, "replay", "--trace", "synthetic:agent", "--policies", "random", "--seeds", "100", "--threads", "1") as terminal:
        terminal.wait("simulating: +[0-9]+ %")
        first = terminal.look()
        wait_until("an update", lambda: terminal.look() != first)
        assert terminal.look().count("simulating") == 1, terminal.look()


def test_first_command_of_the_readme_fills_the_charts(browser: Browser, pytestconfig) -> None:
    """The README's picture shows this cluster."""
    command = re.findall(r"^cairn (up[^#\n]*)", (ROOT / "README.md").read_text(), re.MULTILINE)[0]
    cluster = Role(*command.split(), "--port", "0")
    try:
        light = Watched(browser, cluster.ready["routers"][0])
        page = light.open()
        for chart in ["Prompt tokens reused.*reported [1-9]", "Time to first token.*p95 [0-9]"]:
            expect(page.get_by_role("img", name=re.compile(chart))).to_be_visible()
        if pytestconfig.option.pictures:
            page.get_by_label("Charts").select_option("5 min")
            page.wait_for_timeout(1_000 * PICTURE_S)
            light.picture("light", height=515)
    finally:
        cluster.stop()


# The last test, because it removes an engine.
def test_live_cluster(browser: Browser, up: Role, engines: list[Role], pytestconfig) -> None:
    router = up.ready["routers"][0]
    urls = [url.removeprefix("http://") for url in up.ready["engines"]]
    light, dark = Watched(browser, router), Watched(browser, router, "dark")
    page = light.open()
    for url in urls:
        expect(row(page, url)).to_contain_text(SERVES)
    expect(page.get_by_role("img", name=re.compile("Time to first token.*p95 [0-9]"))).to_be_visible()
    light.check()
    # One of them has the id 0.
    details = page.get_by_role("complementary", name="Worker")
    for url in urls:
        row(page, url).click()
        expect(details).to_contain_text(f"cairn drain http://{url}")
    page.keyboard.press("Escape")
    expect(details).to_have_count(0)

    page = dark.open("#decisions")
    page.locator("tbody tr").first.click()
    expect(page.get_by_role("heading", name="Decision", exact=True)).to_be_visible()
    expect(page.locator("tbody tr")).to_have_count(len(urls))
    expect(page.locator("tbody tr.marked")).to_contain_text("Chosen")
    dark.check()
    if pytestconfig.option.pictures:
        dark.picture("dark", height=450)
    for view in ["prefixes", "index", "events", "savings", "traffic"]:
        dark.open(f"#{view}")
        if view != "events":
            expect(page.locator("tbody tr")).not_to_have_count(0)
        dark.check()
    dark.page.close()

    # A killed engine is failing. It is gone 70 s after its agent stopped reporting it: that is the lease and the time until the
    # index removes its blocks.
    page = light.open()
    dead = urls[0]
    engines[0].process.kill()
    engines[0].process.wait()
    expect(row(page, dead)).to_contain_text(re.compile("Failing.*Disconnected"))
    config = Path(up.ready["data"]) / "config" / "agent-1.toml"
    tables = config.read_text().split("\n[[engine]]\n")
    config.write_text("\n[[engine]]\n".join(table for table in tables if dead not in table))
    # `cairn up` starts the agent again.
    os.kill(up.ready["pids"]["agent-1"], 15)
    expect(row(page, dead)).to_have_count(0, timeout=180_000)
    expect(row(page, urls[1])).to_contain_text(SERVES)
    light.open("#events")
    expect(page.locator("tbody tr", has=page.get_by_text("Failing", exact=True))).to_contain_text(dead)
    expect(row(page, "Left")).to_contain_text(dead)
    light.check()
