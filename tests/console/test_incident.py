"""What the console shows when engines, the index or the router fail, and what an operator then does in it."""

import json
import os
import re
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest
from client import get, post
from cluster import LOG, engine
from made_up import fleet, history
from playwright.sync_api import Browser, Page, expect
from testkit import Port, Role, cairn_binary, wait_until
from watched import TOKEN, Watched, row

BODY = {"prompt": "a", "max_tokens": 2}


@pytest.fixture
def own():
    """`own(role)` returns its argument, and stops it after the test."""
    with ExitStack() as stack:

        def register(role: Role) -> Role:
            stack.callback(role.stop)
            return role

        yield register


@pytest.fixture(scope="module")
def engine_url(start, tmp_path_factory) -> str:
    return start(engine(tmp_path_factory.mktemp("engine"), "engine")).ready["http"]


@pytest.fixture(scope="module")
def url(start, engine_url: str, tmp_path_factory) -> str:
    """A router that no test harms."""
    return start(router(tmp_path_factory.mktemp("router"), engine_url)).ready["http"]


def router(folder: Path, engine_url: str, settings: str = "", listen: str = "127.0.0.1:0") -> Role:
    config = folder / "router.toml"
    config.write_text(f'listen = "{listen}"\nname = "router-1"\ndata_dir = "{folder}/router"\n{settings}\n{LOG}')
    role = Role("router", "--config", config, "--engine", engine_url)
    wait_until("the router is ready", lambda: get(f"{role.ready['http']}/readyz").status == 200)
    return role


def answer(page: Page, path: str, body: object) -> None:
    """Replaces the router's response at a path below /cairn/."""
    page.route(re.compile(rf"/cairn/{path}(\?|$)"), lambda route: route.fulfill(body=json.dumps(body), content_type="application/json"))


def tile(page: Page, name: str):
    return page.locator(".tiles > div", has_text=name).locator("dd")


@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "hung"])
def test_failed_engine_shows_the_remedy_of_doctor(browser: Browser, own, tmp_path: Path, fault: signal.Signals) -> None:
    victim = own(engine(tmp_path, "engine"))
    url = own(router(tmp_path, victim.ready["http"])).ready["http"]
    watched = Watched(browser, url)
    page = watched.open()
    victim.process.send_signal(fault)
    try:
        finding = page.locator("body > .alert", has_text=victim.ready["http"])
        expect(finding).to_be_visible()
        shown = finding.locator(".remedy").inner_text().removeprefix("Remedy").strip()
    finally:
        victim.process.kill()
    printed = subprocess.run([cairn_binary(), "doctor", "--router", url], capture_output=True, text=True).stdout
    assert f"change: {shown}\n" in printed, printed
    row(page, "Failing").click()
    expect(page.get_by_role("complementary", name="Worker")).to_contain_text(shown)
    watched.check()


def test_every_remedy_can_be_read_as_text(browser: Browser, url: str) -> None:
    finding = {"check": "slow", "severity": "error", "pool": "qwen", "worker": "", "problem": "a problem"}
    watched = Watched(browser, url)
    answer(watched.page, "fleet", fleet(8) | {"findings": [finding | {"change": f"<i>remedy {at}</i>"} for at in range(30)]})
    page = watched.open()
    expect(page.get_by_text("<i>remedy 0</i>")).to_be_visible()
    page.get_by_text("27 more").click()
    expect(page.get_by_text("<i>remedy 29</i>")).to_be_visible()
    watched.check()

    assert post(f"{url}/v1/completions", BODY, {"x-request-id": "missed"}).status == 200
    reason = json.loads(get(f"{url}/cairn/decisions?id=missed").body)["decisions"][0]["candidates"][0]["why_zero"][0]
    row(watched.open("#decisions"), "missed").click()
    expect(page.locator(".advice").first).to_contain_text(reason["advice"])


@pytest.fixture(scope="module")
def cluster(start, engine_url: str) -> Role:
    """Three index nodes and two routers."""
    return start(Role("up", "--port", "0", "--engine", engine_url))


@pytest.mark.parametrize("stopped", [3, 2], ids=["all_nodes", "majority"])
def test_lost_index_has_a_banner_and_no_exact_cache(browser: Browser, cluster: Role, stopped: int) -> None:
    watched = Watched(browser, cluster.ready["routers"][0])
    page = watched.open()
    banner = page.get_by_role("alert")
    expect(row(page, "Exact")).to_have_count(1)
    expect(banner).to_have_count(0)

    nodes = [pid for name, pid in cluster.ready["pids"].items() if name.startswith("index")][:stopped]
    for pid in nodes:
        os.kill(pid, signal.SIGSTOP)
    try:
        expect(banner).to_contain_text(re.compile("lost the index.*Remedy"))
        expect(row(page, "Outdated")).to_have_count(1)
        expect(tile(page, "Workers ready").last).to_have_text("list is outdated")
        watched.check()
    finally:
        for pid in nodes:
            os.kill(pid, signal.SIGCONT)
    expect(banner).to_have_count(0)
    expect(row(page, "Exact")).to_have_count(1)


def test_only_a_router_with_an_index_can_miss_it(browser: Browser, url: str) -> None:
    page = Watched(browser, url).open()
    expect(page.get_by_text("none failing")).to_be_visible()
    expect(page.get_by_role("alert")).to_have_count(0)
    answer(page, "fleet", fleet(0) | {"view": {"state": "absent", "node": "", "applied_index": 0, "age_ms": 60_000}})
    expect(page.get_by_role("alert")).to_contain_text("hasn't reached the index")


def test_restarted_router_shows_none_of_the_old_traffic(browser: Browser, own, tmp_path: Path, engine_url: str) -> None:
    port = Port()
    first = own(router(tmp_path, engine_url, listen=str(port)))
    url = first.ready["http"]
    for _ in range(5):
        assert post(f"{url}/v1/completions", BODY).status == 200
    page = Watched(browser, url).open("#queue")
    rate = tile(page, "Requests / s").first
    expect(rate).to_have_text(re.compile("[1-9]"))

    first.stop()
    expect(page.get_by_role("alert")).to_contain_text(re.compile(r"doesn't respond.*data of .*\d\d:\d\d"))
    own(router(tmp_path, engine_url, listen=str(port)))
    expect(page.get_by_role("alert")).to_have_count(0)
    # The old samples would also leave the last minute by themselves.
    assert not re.search("[1-9]", rate.inner_text())
    expect(rate).to_have_text("0.0")
    expect(tile(page, "Tokens reused").last).to_have_text("of 0 a minute")


def test_last_minute_is_measured_by_the_clock(browser: Browser, url: str) -> None:
    workers, samples = fleet(8), history()
    sample = samples["samples"][-1] | {"requests": 100, "failures": 1}
    samples["samples"] = [sample | {"at_ms": workers["at_ms"] - 1_000 * age} for age in (300, 295, 70, 45, 20)]
    watched = Watched(browser, url)
    answer(watched.page, "fleet", workers)
    answer(watched.page, "history", samples)
    page = watched.open()
    expect(tile(page, "Requests / s").first).to_have_text("4.0")
    expect(tile(page, "Failed requests").first).to_have_text("2")


def test_any_wrong_token_brings_the_form_back(browser: Browser, own, tmp_path: Path, engine_url: str) -> None:
    beyond_ascii = "pässwörd-\N{SNOWMAN}-0123456789"
    (tmp_path / "token").write_text(f'{TOKEN}\n"{beyond_ascii}"\n')
    url = own(router(tmp_path, engine_url, f'operator_token_file = "{tmp_path}/token"')).ready["http"]
    page = Watched(browser, url).open()
    field = page.get_by_label("Operator token")
    for wrong in [f"\u201c{TOKEN}\u201d", TOKEN.replace("-", "\N{EN DASH}"), "\N{KEY}", "a\x01b", " ", "x" * 100_000]:
        field.fill(wrong)
        field.press("Enter")
        expect(page.get_by_role("alert")).to_contain_text("token")
        expect(field).to_be_focused()
        assert page.evaluate("sessionStorage.length") == 0
        page.reload()
        expect(field).to_be_focused()
    field.fill(beyond_ascii)
    field.press("Enter")
    expect(page.locator("tbody tr")).to_have_count(1)


# Whether each chart has pixels in the colour that the page gives to its secondary text. The axes' labels have it.
CHARTS_FOLLOW_THE_PAGE = """() => {
    const wanted = getComputedStyle(document.querySelector(".key")).color.match(/\\d+/g).map(Number);
    return [...document.querySelectorAll(".plot canvas")].every((canvas) => {
        const { data } = canvas.getContext("2d").getImageData(0, 0, canvas.width, canvas.height);
        return data.some((_, at) => at % 4 === 0 && data[at + 3] > 128 && wanted.every((one, part) => Math.abs(data[at + part] - one) < 4));
    });
}"""


def test_charts_follow_each_change_of_the_theme(browser: Browser, url: str) -> None:
    page = Watched(browser, url).open("#queue")
    expect(page.locator(".plot canvas")).to_have_count(5)
    for theme in ["Dark", "Light", "Dark", "System"]:
        page.get_by_label("Theme").select_option(theme)
        wait_until(f"the charts are in the theme {theme}", lambda: page.evaluate(CHARTS_FOLLOW_THE_PAGE))
    page.emulate_media(color_scheme="dark")
    wait_until("the charts follow the system", lambda: page.evaluate(CHARTS_FOLLOW_THE_PAGE))


def test_cost_is_the_sum_of_its_columns(browser: Browser, url: str) -> None:
    assert post(f"{url}/v1/completions", BODY, {"x-request-id": "costly"}).status == 200
    found = json.loads(get(f"{url}/cairn/decisions?id=costly").body)
    decision = found["decisions"][0]
    real = decision["candidates"][0]
    # A term that the router gains must get a column too.
    terms = [key for key in real if key.endswith("_ms") and key not in ("cost_ms", "tpot_ms", "paid_ms")]
    for number, (each, credit) in enumerate([(1.04, 0), (1234.56, 100.07), (2, 500)], 100):
        cost = {"paid_ms": credit, "cost_ms": max(0, each * len(terms) - credit)}
        decision["candidates"].append(real | dict.fromkeys(terms, each) | cost | {"id": number, "worker": f"worker-{number}"})
    watched = Watched(browser, url)
    answer(watched.page, "decisions", found)
    page = watched.open(f"#decisions/{decision['trace_id']}/{decision['at_ms']}")
    expect(page.locator("tbody tr")).to_have_count(4)
    for candidate in decision["candidates"]:
        cells = row(page, candidate["worker"].removeprefix("http://")).locator("td").all_inner_texts()
        cost, *parts = (float(text.replace(",", "").replace("\N{EN DASH}", "0")) for text in cells[2:-4])
        assert cost == pytest.approx(sum(parts)) and cost == pytest.approx(candidate["cost_ms"], abs=0.1), cells
    watched.check()


@pytest.mark.parametrize(("met", "shown"), [(99_999, "99.9 %"), (99_600, "99.6 %"), (1, "0.1 %"), (100_000, "100 %"), (0, "0 %")])
def test_rounding_hides_no_request(browser: Browser, url: str, met: int, shown: str) -> None:
    samples = history()
    samples["samples"] = [sample | {"requests": 0, "target_requests": 0, "requests_in_time": 0} for sample in samples["samples"]]
    samples["samples"][-1] |= {"requests": 1, "target_requests": 100_000, "requests_in_time": met}
    watched = Watched(browser, url)
    answer(watched.page, "fleet", fleet(8))
    answer(watched.page, "history", samples)
    page = watched.open()
    expect(tile(page, "SLO attainment")).to_contain_text([re.compile(f"^{shown}$"), f"{100_000 - met:,} missed"])
    expect(tile(page, "Requests / s").first).to_have_text("0.02")


def test_each_view_keeps_its_own_sort(browser: Browser, url: str) -> None:
    watched = Watched(browser, url)
    sorted_by = watched.page.locator("th[aria-sort$=ending]")
    defaults = {"decisions": [], "prefixes": ["Tokens saved"], "events": [], "savings": ["Prefill time saved"], "workers": ["Worker"]}
    for view, default in defaults.items():
        page = watched.open(f"#{view}")
        expect(page.get_by_role("heading", name=view)).to_be_visible()
        expect(sorted_by).to_have_text(default)
        page.get_by_role("button", name="Pool", exact=True).click()
    expect(watched.open("#index").get_by_role("heading", name="Index")).to_be_visible()
    expect(sorted_by).to_have_count(0)
    watched.open("#prefixes")
    expect(sorted_by).to_have_text(["Pool"])


def test_escape_returns_the_focus_to_the_row(browser: Browser, url: str) -> None:
    for number in range(40):
        assert post(f"{url}/v1/completions", BODY, {"x-request-id": f"focus-{number:02}"}).status == 200
    watched = Watched(browser, url)
    # With several models, another table comes first.
    answer(watched.page, "fleet", fleet(8) | {"models": [{"pool": "a"}, {"pool": "b"}]})
    page = watched.open()
    selected = page.locator("tr[aria-selected=true]")
    workers = page.get_by_role("grid", name="Workers")
    row(page, "#3").click()
    expect(page.get_by_role("button", name="Close")).to_be_focused()
    page.keyboard.press("Escape")
    expect(workers).to_be_focused()
    page.keyboard.press("ArrowDown")
    expect(selected).to_contain_text("#4")
    page.keyboard.press("/")
    expect(page.get_by_label("Filter workers")).to_be_focused()
    page.keyboard.press("Escape")
    expect(workers).to_be_focused()

    page.keyboard.press("2")
    decisions = page.get_by_role("grid", name="Decisions")
    expect(decisions).to_be_focused()
    expect(row(page, "focus-39")).to_be_visible()
    for _ in range(35):
        page.keyboard.press("ArrowDown")
    expect(selected).to_contain_text("focus-05")
    page.keyboard.press("Enter")
    expect(page.locator(".facts")).to_contain_text("focus-05")
    expect(page.locator(".back")).to_be_focused()
    page.keyboard.press("Escape")
    expect(decisions).to_be_focused()
    expect(selected).to_be_in_viewport()
    page.keyboard.press("ArrowDown")
    expect(selected).to_contain_text("focus-04")


def test_page_says_whose_figures_it_shows(browser: Browser, cluster: Role, url: str) -> None:
    watched = Watched(browser, cluster.ready["routers"][0])
    for view in ["workers", "savings", "traffic"]:
        expect(watched.open(f"#{view}").get_by_text("are only those of this router, 1 of 2.")).to_be_visible()
    # A router without the index can't know of others.
    expect(Watched(browser, url).open().get_by_text("are only those of this router.")).to_be_visible()


def find(page: Page, text: str) -> None:
    page.get_by_label("Find a request").fill(text)
    page.keyboard.press("Enter")


def test_search_finds_each_id_and_names_the_tenant(browser: Browser, own, tmp_path: Path, engine_url: str) -> None:
    key = "0123456789abcdef" * 2
    (tmp_path / "key").write_text(key)
    (tmp_path / "token").write_text(TOKEN)
    settings = f'operator_token_file = "{tmp_path}/token"\n[[tenant]]\nname = "team-a"\napi_key_file = "{tmp_path}/key"'
    url = own(router(tmp_path, engine_url, settings)).ready["http"]
    chat = {"model": "cairn-demo", "max_tokens": 2, "messages": [{"role": "user", "content": "a"}]}
    bodies = {"completions": BODY, "chat/completions": chat}
    wanted = {}
    for path, body in bodies.items():
        for stream in (False, True):
            name = f"<b>{path}</b> 100% #{stream}"
            response = post(f"{url}/v1/{path}", body | {"stream": stream}, {"authorization": f"Bearer {key}", "x-request-id": name})
            assert response.status == 200, response.body
            wanted |= {name: name, re.findall(r'"id": ?"([^"]+)"', response.body.decode())[0]: name}

    watched = Watched(browser, url)
    page = watched.open("#decisions")
    page.get_by_label("Operator token").fill(TOKEN)
    page.keyboard.press("Enter")
    rows = page.locator("tbody tr")
    for text, name in wanted.items():
        find(page, "")
        expect(rows).to_have_count(4)
        find(page, f" {text} ")
        expect(rows).to_have_text([re.compile(f"{re.escape(name)}.*team-a")])
    rows.click()
    expect(page.locator(".facts")).to_contain_text(re.compile(r"Tenant\s*team-a.*Client got\s*200"))
    trace = page.locator(".facts div", has_text="Trace").locator("dd").inner_text()
    page.keyboard.press("Escape")
    expect(page.get_by_label("Find a request")).to_have_value(text)
    expect(rows).to_have_count(1)
    watched.problems.clear()
    watched.check()
    watched.open(f"#decisions/{trace}").reload()
    expect(rows).to_contain_text([name])


@pytest.mark.parametrize("slo", [{}, {"x-llm-d-slo-ttft-ms": "60000"}], ids=["plain", "with_slo"])
def test_search_finds_a_request_that_got_no_worker(browser: Browser, own, tmp_path: Path, slo: dict[str, str]) -> None:
    victim = own(engine(tmp_path, "engine"))
    url = own(router(tmp_path, victim.ready["http"], "queue = { trust_headers = true, wait_for_engine_ms = 0 }")).ready["http"]
    victim.process.kill()
    wait_until("the router has no engine", lambda: get(f"{url}/readyz").status != 200)
    status = post(f"{url}/v1/completions", BODY, slo | {"x-request-id": "lost"}).status
    watched = Watched(browser, url)
    page = watched.open("#decisions/lost")
    expect(page.locator("tbody tr")).to_contain_text([str(status)])
    page.locator("tbody tr").click()
    expect(page.locator(".facts")).to_contain_text(re.compile(rf"Ended with\s*{status}"))
    watched.check()


def test_search_finds_a_late_request_after_the_latest_1024(browser: Browser, own, tmp_path: Path, engine_url: str) -> None:
    url = own(router(tmp_path, engine_url, "queue = { trust_headers = true }")).ready["http"]
    late = post(f"{url}/v1/completions", BODY | {"stream": True}, {"x-request-id": "late", "x-llm-d-slo-ttft-ms": "1"})
    with ThreadPoolExecutor(16) as pool:
        assert set(pool.map(lambda _: post(f"{url}/v1/completions", BODY | {"max_tokens": 1}).status, range(1_024))) == {200}
    page = Watched(browser, url).open("#decisions")
    find(page, re.findall(r'"id": ?"([^"]+)"', late.body.decode())[0])
    row(page, "late").click()
    expect(page.locator(".facts")).to_contain_text("Missed TTFT")


def test_search_leads_to_the_router_that_has_the_request(browser: Browser, cluster: Role) -> None:
    first, second = cluster.ready["routers"]
    assert post(f"{second}/v1/completions", BODY, {"x-request-id": "it's elsewhere"}).status == 200
    watched = Watched(browser, first)
    page = watched.open("#decisions")
    find(page, "it's elsewhere")
    expect(page.locator(".empty code")).to_have_text("cairn explain --request 'it'\\''s elsewhere'")
    watched.check()
    page.get_by_role("link", name="router-2").click()
    expect(row(page, "it's elsewhere")).to_be_visible()
