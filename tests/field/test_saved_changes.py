"""Operators edit the configuration of a running role. A change takes effect, or is reported."""

import json
import signal
import socket
import tomllib
from pathlib import Path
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


def change(router, **settings):
    """An empty list removes a setting."""
    file = router.role.log.with_suffix(".toml")
    written = file.with_suffix(".new")
    written.write_text(toml({key: value for key, value in (tomllib.loads(file.read_text()) | settings).items() if value != []}))
    written.replace(file)
    router.role.signal(signal.SIGHUP)


def test_tenants_come_and_go_without_a_restart(today):
    router = today.router([MockEngine()], operator_token_file=today.operator_token_file)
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
    wait_until("the finding", lambda: "the last tenant was removed" in problems(router, "unapplied_change"))
    await_statuses(401, 401, 401)
    add(router, sections[0])
    await_statuses(200, 401, 401)
    wait_until("no finding", lambda: not problems(router, "unapplied_change") + problems(router, "credentials"))


def test_tenants_move_into_a_file_that_is_saved_later(today):
    (moved, moved_key), (new, new_key), file = tenant(today, "a"), tenant(today, "b"), today.folder / "tenants.toml"
    router = today.router([MockEngine()], tenant=[moved])
    change(router, tenant=[], tenants_file=str(file))
    wait_until("the finding", lambda: "tenants.toml" in problems(router, "credentials"))
    assert ask(router, "m", moved_key).status == 200
    file.write_text(toml({"tenant": [moved, new]}))
    wait_until("the new tenant works", lambda: ask(router, "m", new_key).status == 200)
    assert ask(router, "m", moved_key).status == 200
    assert not problems(router, "unapplied_change") + problems(router, "credentials")


def test_aliases_and_tenants_wait_for_a_setting_that_needs_a_restart(today):
    (team, key), (gone, gone_key), file = tenant(today, "a", models=["gpt"]), tenant(today, "b"), today.folder / "aliases.toml"
    router = today.router([MockEngine()], tenant=[team, gone], pool=[{"name": "m", "aliases": ["gpt"]}])
    file.write_text(toml({"pool": [{"name": "m", "aliases": ["new"]}]}))
    change(router, aliases_file=str(file), pool=[], tenant=[team | {"models": ["new"]}])
    wait_until("the finding", lambda: "because aliases_file has changed" in problems(router, "unapplied_change"))
    assert [ask(router, "gpt", each).status for each in (key, gone_key)] == [200, 401]


def test_first_tenant_ends_the_other_routers_key_check(today):
    (team, key), other = tenant(today, "a"), MockEngine()
    router = today.router([MockEngine()], policy="pass-through", pass_through_url=other.url)
    change(router, tenant=[team])
    wait_until("a key is needed", lambda: ask(router, "m").status == 401)
    assert ask(router, "m", key).status == 200
    assert "authorization" not in [request for request in other.seen if request.path == "/v1/completions"][-1].headers


def test_other_change_is_a_finding_until_it_is_undone(today):
    index, engine = today.index(), MockEngine()
    today.agent(index, [{"url": engine.url}])
    router, setting = today.router_of(index, [engine]), "[picker]\nmax_streams = 5\n"
    add(router, setting)
    wait_until("the finding", lambda: "picker.max_streams" in problems(router, "unapplied_change"))
    file = next(today.folder.glob("index-*.toml"))
    file.write_text("max_connections_typo = 1\n" + file.read_text())

    def said():
        return today.run("doctor", "--index", index, "--router", router.url)

    wait_until("doctor names the index node's file", lambda: f"{file.name} is invalid" in said(), pause=0.5)
    assert f"router {router.url} on {socket.gethostname()}" in said()
    assert said().count("picker.max_streams") == 1
    remove(router, setting)
    wait_until("the finding ends", lambda: not problems(router, "unapplied_change"))


def test_pool_with_a_missing_file_or_another_router_is_held(today):
    pool = {"name": "m", "aliases": ["gpt"]}
    router = today.router([MockEngine()], pool=[pool])
    for more, cause in [({"tokenizer": str(today.folder / "absent")}, "doesn't exist"), ({"pass_through_url": "http://a"}, "pass_through")]:
        change(router, pool=[pool | {"aliases": ["new"]} | more])
        wait_until("the finding", lambda cause=cause: cause in problems(router, "unapplied_change"))
        assert [ask(router, name).status for name in ("gpt", "new")] == [200, 404]


def test_routers_of_up_follow_the_users_file(today):
    file, (kept, kept_key), (removed, removed_key) = today.folder / "router.toml", tenant(today, "a"), tenant(today, "b")
    file.write_text(toml({"tenant": [kept, removed]}))
    engine = MockEngine()
    arguments = ["up", "--engine", engine.url, "--router-config", str(file), "--port", "0", "--json"]
    ready = json.loads(today.start("up", arguments).first_line())
    routers = [Router(SimpleNamespace(ready={"http": url})) for url in ready["routers"]]
    file.write_text(toml({"access_log": True, "tenant": [kept]}))
    for router in routers:
        today.act_as_operator(router.url, Path(ready["operator_token_file"]).read_text().strip())
        wait_until("the key ends", lambda router=router: [ask(router, "m", key).status for key in (kept_key, removed_key)] == [200, 401])
        wait_until("the finding", lambda router=router: problems(router, "unapplied_change").endswith("effect: access_log"))


@pytest.mark.parametrize("text", ["", "# revoked\n"])
def test_router_starts_with_emptied_key_files(today, text):
    (kept, kept_key), (emptied, emptied_key) = tenant(today, "a"), tenant(today, "b")
    (today.folder / "b").write_text(text)
    router = today.router([MockEngine()], tenant=[kept, emptied], engine_api_key_file=emptied["api_key_file"])
    assert [ask(router, "m", key).status for key in (kept_key, emptied_key, {})] == [200, 401, 401]
    assert "tenant b" in problems(router, "credentials") and "engine_api_key_file" in str(router.status()["config_warnings"])


def test_invalid_lines_admit_nobody_and_are_named_by_number(today):
    (team, _), key, url = tenant(today, "a"), "f1" * 32, "https://llm.example.com/v1"
    (today.folder / "a").write_text(f'\nResearch\nBASE_URL={url}\nAPI_KEY={key}\nAPI_KEY_OLD="<no value>"\n')
    (today.folder / "token").write_text(f"{'e1' * 32}\nBASE_URL={url}\n")
    router = today.router([MockEngine()], tenant=[team], security={"metrics_token_file": str(today.folder / "token")})
    sent = key, "Research", url, "<no value>"
    assert [ask(router, "m", {"authorization": f"Bearer {each}"}).status for each in sent] == [200, 401, 401, 401]
    report = today.run("doctor", "--router", router.url, "--index", today.index())
    assert report.count("lines 3, 5 admit nobody") == 1 and report.count("line 2 admits nobody") == 2, report
    assert not [each for each in sent if each in report + router.role.log.read_text()]
    for name in ("a", "token"):
        (today.folder / name).write_text(key)
    wait_until("the findings end", lambda: not problems(router, "credentials"))


def test_up_and_commands_read_settings_as_the_router_does(today):
    file, token, unused, tenants = (today.folder / name for name in ("router.toml", "token", "unused", "tenants.toml"))
    token.write_text(f"BASE_URL=https://llm.example.com/v1\nAPI_KEY={'e1' * 32}")
    unused.write_text("f1" * 32)
    tenants.touch()
    file.write_text(toml({"tenants_file": str(tenants), "security": {"operator_token_file": str(token)}}))
    arguments = ["up", "--engines", "sim:1", "--routers", "1", "--index-nodes", "1", "--tier-gib", "0.1", "--port", "0", "--json"]
    [url] = json.loads(today.start("up", [*arguments, "--router-config", str(file)]).first_line())["routers"]
    both = {"operator_token_file": str(token), "security": {"operator_token_file": str(unused)}}
    own = today.folder / "own.toml"
    own.write_text(toml({"listen": url.removeprefix("http://"), **both}))
    assert today.run("report", "--config", str(own))


def test_engine_gets_the_key_without_its_name_and_comment(today):
    engine, file, (team, key) = MockEngine(), today.folder / "engine.env", tenant(today, "a")
    file.write_text('# vLLM\r\nexport API_KEY="engine-key"  # since May\r\n', "utf-16")
    index = today.index()
    today.agent(index, [{"url": engine.url, "api_key_file": str(file)}])
    router = today.router_of(index, [engine], tenant=[team], engine_api_key_file=str(file))
    assert ask(router, "m", key).status == 200
    assert {request.headers["authorization"] for request in engine.seen if request.path.startswith("/v1/")} == {"Bearer engine-key"}
