"""Each name of a model leads to its pool: in requests, settings, commands, metrics and waits."""

import json
import re
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import client
import pytest
from mock_engine import MockEngine, Reply
from roles import toml
from testkit import HANG_SECONDS, wait_until

WAITS = {"wait_for_engine_ms": 300_000, "max_silent_wait_ms": 300_000}
AUDIO = "/v1/audio/transcriptions"


def ask(router, model, headers=None, **more):
    return router.complete({"model": model, "prompt": "a", "max_tokens": 1, **more}, headers)


def values(router, metric, label):
    page = client.get(f"{router.url}/metrics").body.decode()
    return [float(value) for value in re.findall(rf"(?m)^cairn_router_{metric}{{.*{label}.* (\S+)$", page)]


def listed(router, headers=None):
    return {card["id"] for card in client.get(f"{router.url}/v1/models", headers).json()["data"]}


def last_targets(router):
    return client.get(f"{router.url}/cairn/decisions?limit=1").json()["decisions"][0]["targets"]


def problems(router, check):
    return " ".join(each["problem"] for each in router.status()["findings"] if each["check"] == check)


def await_waiting(router, count):
    wait_until("the requests wait", lambda: sum(values(router, "queue_requests", "no_engine")) == count)


def rewrite(router, old, new):
    file = router.role.log.with_suffix(".toml")
    file.write_text(file.read_text().replace(old, new))
    router.role.signal(signal.SIGHUP)


def tenant(bed, name, **settings):
    """A tenant's section, and the header with its key."""
    (bed.folder / name).write_text(f"key-of-{name:0>32}")
    return {"name": name, "api_key_file": str(bed.folder / name), **settings}, {"authorization": f"Bearer key-of-{name:0>32}"}


def with_adapter(*names):
    engine = MockEngine(*names)
    engine.add_adapter("sql", names[0])
    return engine


@pytest.fixture
def clients():
    pool = ThreadPoolExecutor(8)
    yield pool
    pool.shutdown(wait=False)


def test_settings_and_signal_work_under_a_second_name(today):
    section = {"name": "chat", "target_ttft_ms": 7_000, "policy": "round-robin"}
    router = today.router([MockEngine("m", "chat"), MockEngine("other")], pool=[section])
    for name in ("m", "chat"):
        assert ask(router, name).status == 200 and last_targets(router)["ttft_ms"] == 7_000
        assert router.explain({"model": name, "prompt": "a"})["policy"] == "round-robin"
        assert max(values(router, "engines_needed", f'pool="{name}"')) >= 1
    assert ask(router, "other").status == 200 and last_targets(router) is None
    assert not problems(router, "unmatched_setting") + problems(router, "no_engine")


def test_policy_command_takes_any_name(today):
    index, engine = today.index(), today.engine(other_names=["chat"])
    today.agent(index, [{"url": engine.url}])
    router = today.router_of(index, [engine], pool=[{"name": "m", "aliases": ["old"]}])
    wait_until("the second name", lambda: "chat" in listed(router))
    for name in ("chat", "old"):
        assert json.loads(today.run("policy", name, "random", "--json", "--index", index, "--router", router.url))["pool"] == "m"


def test_each_setting_that_matches_nothing_is_named(today):
    sections = [
        {"name": "m", "target_ttft_ms": 1, "aliases": ["other"], "adapters": ["sqk"]},
        {"name": "chat", "target_ttft_ms": 2},
        {"name": "sql", "policy": "random"},
        {"name": "typo"},
    ]
    team, _ = tenant(today, "a", models=["lost"], **{"class": "gold"})
    router = today.router([with_adapter("m", "chat"), MockEngine("other")], pool=sections, tenant=[team])
    found = problems(router, "unmatched_setting")
    for words in ("alias other", "has sqk", "chat contradicts", "sql names an adapter", "typo matches no", "model lost", "class gold"):
        assert words in found


@pytest.mark.parametrize(("more", "words"), [({}, "300 s, or 45 s without a stream"), ({"deadline_ms": 5_000}, "status 429")])
def test_finding_has_the_real_wait_for_an_engine(today, more, words):
    router = today.router([MockEngine()], pool=[{"name": "cold"}], queue={"wait_for_engine_ms": 300_000, **more})
    assert words in problems(router, "no_engine")


@pytest.mark.parametrize(
    "sections", [[{"name": "m"}, {"name": "chat"}, {"name": "sql"}], [{"name": "chat", "aliases": ["m"], "adapters": ["sql"]}]]
)
def test_first_engine_serves_those_who_wait_under_any_name(today, clients, sections):
    index, names = today.index(), {"m", "chat", "sql"}
    router = today.router_of(index, [], pool=sections, queue=WAITS)
    wait_until("the configured names", lambda: listed(router) == names)
    responses = clients.map(lambda name: ask(router, name).status, names)
    await_waiting(router, 3)
    today.agent(index, [{"url": today.engine(other_names=["chat"], adapters=[{"name": "sql", "path": "/sql"}]).url}])
    assert list(responses) == [200] * 3


def test_restarted_router_remembers_names_and_adapters(today):
    other, data = MockEngine("other"), today.folder / "router"
    first = today.router([with_adapter("m", "chat"), other], data_dir=str(data))
    wait_until("the names are saved", lambda: any("sql" in file.read_text() for file in data.glob("memory.json")))
    first.role.stop()
    router = today.router([other], data_dir=str(data), index=[today.index()])
    assert [ask(router, name).status for name in ("chat", "sql", "m:sql", "never")] == [503, 503, 503, 404]
    wait_until("the signal", lambda: values(router, "engines_needed", 'pool="m"'))
    assert max(values(router, "engines_needed", 'pool="m"')) == 1


@pytest.mark.parametrize("size", [10, 300_000], ids=["whole", "streamed"])
def test_alias_is_replaced_in_a_form(today, size):
    def form(name):
        part = '--b\r\nContent-Disposition: form-data; name="{}"\r\n\r\n{}\r\n'.format
        return (part("model", name) + part("file", "x" * size) + "--b--\r\n").encode()

    engine = MockEngine(routes={AUDIO: lambda request: Reply(200, {"is_exact": request.body == form("m")})})
    router = today.router([engine, MockEngine("other")], pool=[{"name": "m", "aliases": ["whisper-1"]}])
    assert client.post(router.url + AUDIO, form("whisper-1"), {"content-type": "multipart/form-data; boundary=b"}).json()["is_exact"]


def test_alias_moves_while_requests_run(today, clients):
    old, new, release = MockEngine("old"), MockEngine("new"), threading.Event()
    old.routes["/v1/completions"] = lambda request: release.wait(HANG_SECONDS) and old.complete(request)
    router = today.router([old, new], pool=[{"name": "old", "aliases": ["gpt"]}])
    responses = clients.map(lambda number: ask(router, "gpt", prompt=[number] * 20_000), range(4))
    wait_until("one runs, and one is queued", lambda: old.completions() and sum(values(router, "queue_requests", "old")))
    rewrite(router, 'name = "old"', 'name = "new"')
    wait_until("the alias moves", lambda: client.get(f"{router.url}/v1/models/gpt").json()["root"] == "new")
    assert ask(router, "gpt").json()["model"] == "gpt" and new.completions()
    release.set()
    assert [each.json()["model"] for each in responses] == ["gpt"] * 4
    assert {each.json()["model"] for each in old.completions()} == {"old"}


def test_request_without_an_engine_follows_its_alias(today, clients):
    file = today.folder / "aliases.toml"
    file.write_text(toml({"pool": [{"name": "cold", "aliases": ["gpt"]}]}))
    router = today.router([MockEngine()], aliases_file=str(file), queue=WAITS)
    waiting = clients.submit(ask, router, "gpt")
    await_waiting(router, 1)
    file.write_text(file.read_text().replace("cold", "m"))
    router.role.signal(signal.SIGHUP)
    assert waiting.result().status == 200


def test_invalid_file_keeps_the_aliases_and_is_named(today):
    router = today.router([MockEngine()], pool=[{"name": "m", "aliases": ["gpt"]}])
    for wrong in ('["gpt"', '["gpt", "gpt"]'):
        rewrite(router, '["gpt"]', wrong)
        wait_until("the warning", lambda: "is invalid" in problems(router, "unapplied_change"))
        assert ask(router, "gpt").status == 200
        rewrite(router, wrong, '["gpt"]')
        wait_until("the warning ends", lambda: not problems(router, "unapplied_change"))


def test_key_decides_the_class_and_its_slos(today):
    team, key = tenant(today, "a", **{"class": "mid"})
    slos = {"high": {"target_ttft_ms": 1_000}, "mid": {"target_ttft_ms": 2_000}, "low": {"target_ttft_ms": 3_000}}
    queue = {"classes": {"high": 9, "mid": 5, "low": -5}, "class_targets": slos, "trust_headers": True}
    router = today.router([MockEngine()], tenant=[team], queue=queue)
    for sent, name in [
        ({}, "mid"),
        ({"x-cairn-class": "high"}, "mid"),
        ({"x-llm-d-slo-ttft-ms": "5"}, "mid"),
        ({"x-cairn-class": "low"}, "low"),
    ]:
        assert ask(router, "m", key | sent).status == 200
        got = last_targets(router)
        assert (got["class_name"], got["class"], got["ttft_ms"]) == (name, queue["classes"][name], slos[name]["target_ttft_ms"])


@pytest.mark.parametrize(("models", "allowed"), [(["gpt"], {"m", "chat", "gpt", "sql"}), (["sql"], {"sql"}), ([], set())])
def test_tenant_sees_and_reaches_only_its_models(today, models, allowed):
    (team, key), other = tenant(today, "a", models=models), MockEngine("other")
    sections = [{"name": "m", "aliases": ["gpt"]}, {"name": "cold"}]
    router = today.router([with_adapter("m", "chat"), other], tenant=[team], pool=sections, queue=WAITS)
    assert listed(router, key) == allowed and client.get(f"{router.url}/v1/models").status == 401
    for name in ("m", "chat", "gpt", "sql", "other", "cold"):
        status = 200 if name in allowed else 403
        assert ask(router, name, key).status == client.get(f"{router.url}/v1/models/{name}", key).status == status, name
    assert client.post(f"{router.url}/rerank", {"model": "other"}, key).status == 403
    assert ask(router, "unknown", key).status == 404 and not other.completions()
    assert max(values(router, "engines_needed", 'pool="cold"')) == 0


def test_missing_or_emptied_file_keeps_the_aliases(today):
    file, sections = today.folder / "aliases.toml", [{"name": "m", "aliases": ["gpt"]}]
    router = today.router([MockEngine()], aliases_file=str(file), pool=sections)
    wait_until("the first warning", lambda: "is missing" in str(router.status()))
    file.write_text(toml({"pool": sections}))
    wait_until("the warning ends", lambda: "is missing" not in str(router.status()))
    file.write_text("")
    wait_until("the second warning", lambda: "is empty" in str(router.status()))
    assert ask(router, "gpt").status == 200


def test_other_router_gets_no_form_of_a_limited_tenant(today):
    team, key = tenant(today, "a", models=["m"])
    engine, other = (MockEngine(routes={AUDIO: lambda _, name=name: Reply(200, {"by": name})}) for name in ("engine", "other"))
    router = today.router([engine], tenant=[team], policy="pass-through", pass_through_url=other.url)
    form = "".join(f'--b\r\nContent-Disposition: form-data; name="model"\r\n\r\n{name}\r\n' for name in ("m", "secret")) + "--b--\r\n"
    response = client.post(router.url + AUDIO, form.encode(), key | {"content-type": "multipart/form-data; boundary=b"})
    assert response.json() == {"by": "engine"}
    assert ask(router, "m", key).status == 200 and other.completions()
