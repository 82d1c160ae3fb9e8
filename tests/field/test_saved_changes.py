"""Operators edit the configuration of a running role. A change takes effect, or is reported."""

import json
import signal
from types import SimpleNamespace

import pytest
from mock_engine import MockEngine
from roles import toml
from test_names import ask, problems, tenant
from testbed import Router
from testkit import wait_until


def add(router, text):
    with router.role.log.with_suffix(".toml").open("a") as file:
        file.write(f"\n{text}")
    router.role.signal(signal.SIGHUP)


def remove(router, text):
    file = router.role.log.with_suffix(".toml")
    # The previous signal may still be pending. The router would then take a half-written file for the whole one.
    written = file.with_suffix(".new")
    written.write_text(file.read_text().replace(text, ""))
    written.replace(file)
    router.role.signal(signal.SIGHUP)


def test_tenants_come_and_go_without_a_restart(today):
    router = today.router([MockEngine()])
    (first, first_key), (second, second_key) = tenant(today, "a"), tenant(today, "b")
    sections = [toml({"tenant": [section]}) for section in (first, second)]

    def await_statuses(*expected):
        keys = first_key, second_key, {}
        wait_until(f"the statuses {expected}", lambda: tuple(ask(router, "m", key).status for key in keys) == expected)

    await_statuses(200, 200, 200)
    add(router, sections[0])
    await_statuses(200, 401, 401)
    add(router, sections[1])
    await_statuses(200, 200, 401)
    add(router, "[[pool")
    remove(router, sections[0])
    await_statuses(401, 200, 401)
    assert "line" in problems(router, "credentials")
    remove(router, "[[pool")
    remove(router, sections[1])
    await_statuses(401, 401, 401)
    assert "would need no key" in str(router.status()["config_warnings"])
    wait_until("no finding", lambda: not problems(router, "unapplied_change") + problems(router, "credentials"))


def test_other_change_is_a_finding_until_it_is_undone(today):
    index, engine = today.index(), MockEngine()
    today.agent(index, [{"url": engine.url}])
    router, change = today.router_of(index, [engine]), "[queue]\ntarget_ttft_ms = 5\n"
    add(router, change)
    wait_until("the finding", lambda: "queue.target_ttft_ms" in problems(router, "unapplied_change"))
    file = next(today.folder.glob("index-*.toml"))
    file.write_text("max_connections_typo = 1\n" + file.read_text())

    def said():
        return today.run("doctor", "--index", index, "--router", router.url)

    wait_until("doctor names the index node's file", lambda: f"{file.name} is invalid" in said(), pause=0.5)
    assert said().count("queue.target_ttft_ms") == 1
    remove(router, change)
    wait_until("the finding ends", lambda: not problems(router, "unapplied_change"))


def test_routers_of_up_follow_the_users_file(today):
    file, (kept, kept_key), (removed, removed_key) = today.folder / "router.toml", tenant(today, "a"), tenant(today, "b")
    file.write_text(toml({"tenant": [kept, removed]}))
    engine = MockEngine()
    arguments = ["up", "--engine", engine.url, "--router-config", str(file), "--port", "0", "--json"]
    routers = [Router(SimpleNamespace(ready={"http": url})) for url in json.loads(today.start("up", arguments).first_line())["routers"]]
    file.write_text(toml({"access_log": True, "tenant": [kept]}))
    for router in routers:
        wait_until("the key ends", lambda router=router: [ask(router, "m", key).status for key in (kept_key, removed_key)] == [200, 401])
        wait_until("the finding", lambda router=router: problems(router, "unapplied_change").endswith("effect: access_log"))


@pytest.mark.parametrize("text", ["", "# revoked\n"])
def test_router_starts_with_emptied_key_files(today, text):
    (kept, kept_key), (emptied, emptied_key) = tenant(today, "a"), tenant(today, "b")
    (today.folder / "b").write_text(text)
    router = today.router([MockEngine()], tenant=[kept, emptied], engine_api_key_file=emptied["api_key_file"])
    assert [ask(router, "m", key).status for key in (kept_key, emptied_key, {})] == [200, 401, 401]
    assert "tenant b" in problems(router, "credentials") and "engine_api_key_file" in str(router.status()["config_warnings"])


def test_label_that_counts_as_a_key_is_a_warning(today):
    team, _ = tenant(today, "a")
    (today.folder / "a").write_text(f"Research\n{'f' * 64}\n")
    assert "looks like a label" in str(today.router([MockEngine()], tenant=[team]).status()["config_warnings"])


def test_engine_gets_the_key_without_its_name_and_comment(today):
    engine, file, (team, key) = MockEngine(), today.folder / "engine.env", tenant(today, "a")
    file.write_text('# vLLM\r\nexport VLLM_API_KEY="engine-key"  # since May\r\n', "utf-16")
    index = today.index()
    today.agent(index, [{"url": engine.url, "api_key_file": str(file)}])
    router = today.router_of(index, [engine], tenant=[team], engine_api_key_file=str(file))
    assert ask(router, "m", key).status == 200
    assert {request.headers["authorization"] for request in engine.seen if request.path.startswith("/v1/")} == {"Bearer engine-key"}
