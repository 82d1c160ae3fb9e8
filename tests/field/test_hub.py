"""Routers download tokenizers from a hub."""

import json
import socket
import threading

import pytest
from mock_engine import MockEngine, Reply
from testkit import HANG_SECONDS, ROOT, wait_until

ASSETS = ROOT / "crates" / "tokens" / "assets"
NAME, COMMIT = "owner/model", "c" * 40


@pytest.fixture
def hub(monkeypatch, tmp_path):
    """A hub that redirects to another server for `tokenizer.json`, and that server."""
    files = MockEngine(routes={"/file": lambda _: Reply(200, (ASSETS / "tokenizer.json").read_text())})
    moved = Reply(302, "", {"location": f"{files.url}/file", "x-repo-commit": COMMIT})
    server = MockEngine()
    for revision in ("main", "v1", COMMIT):
        server.routes[f"/{NAME}/resolve/{revision}/tokenizer.json"] = lambda _: moved
    for name in ("tokenizer_config.json", "chat_template.jinja"):
        server.routes[f"/{NAME}/resolve/{COMMIT}/{name}"] = lambda request: Reply(200, (ASSETS / request.path.split("/")[-1]).read_text())
    for name, value in {"HF_ENDPOINT": server.url, "HF_HUB_CACHE": tmp_path / "hub", "HF_TOKEN": "secret", "HF_HUB_OFFLINE": 0}.items():
        monkeypatch.setenv(name, str(value))
    return server, files


def wait_for_tokenizer(router, text):
    wait_until(f"the router's status has {text!r}", lambda: text in router.status()["pools"][0]["tokenizer"])


def test_doctor_warns_only_when_loading_has_failed(today, hub):
    _, files = hub
    released = threading.Event()
    files.routes["/file"] = lambda _: released.wait(HANG_SECONDS) and Reply(200, "no tokenizer")
    router = today.router([MockEngine(NAME)])

    def found():
        findings = json.loads(today.run("doctor", "--json", "--index", today.nowhere, "--router", router.url))["findings"]
        [own] = [each for each in findings if each["check"] == "router_tokenizer"]
        return own

    assert found()["severity"] == "note" and "still loading" in found()["problem"]
    released.set()
    wait_until("loading has ended", lambda: not router.status()["pools"][0]["tokenizer_loading"])
    assert found()["severity"] == "warning" and "tokenizer.json" in found()["problem"]


def test_tokenizer_is_downloaded_once_and_delays_no_request(today, hub, tmp_path):
    server, files = hub
    released, serve = threading.Event(), files.routes["/file"]
    files.routes["/file"] = lambda request: released.wait(HANG_SECONDS) and serve(request)
    engine = MockEngine(NAME)
    router = today.router([engine], tokenize_budget_ms=5_000)
    wait_for_tokenizer(router, f"downloading the tokenizer of {NAME}@main")
    assert router.complete({"model": NAME, "prompt": "a"}).status == 200
    released.set()
    wait_for_tokenizer(router, str(tmp_path / "hub"))
    assert router.explain({"model": NAME, "messages": [{"role": "user", "content": "a"}]})["key_source"] == "exact"
    assert {request.headers["authorization"] for request in server.seen} == {"Bearer secret"}
    assert [request.headers["authorization"] for request in files.seen] == [None], "a store signs its URLs only for GET"
    assert (tmp_path / "hub" / "models--owner--model" / "refs" / "main").read_text() == COMMIT
    wait_for_tokenizer(today.router([engine]), "local model cache")
    assert len(files.seen) == 1


@pytest.mark.parametrize("names", [["tokenizer.json"], ["tokenizer.json", "tokenizer_config.json"]])
def test_files_that_the_cache_lacks_are_downloaded(today, hub, tmp_path, names):
    snapshot = tmp_path / "hub" / "models--owner--model" / "snapshots" / COMMIT
    snapshot.mkdir(parents=True)
    for name in names:
        (snapshot / name).write_bytes((ASSETS / name).read_bytes())
    settings = {"tokenizer": f"hf://{NAME}@{COMMIT}", "tokenize_budget_ms": 5_000}
    wait_for_tokenizer(today.router([MockEngine()], download_tokenizers=False, **settings), "which may lack files")
    wait_for_tokenizer(router := today.router([MockEngine()], **settings), "downloaded to")
    assert router.explain({"messages": [{"role": "user", "content": "a"}]})["key_source"] == "exact"


@pytest.mark.parametrize("has_listing", [True, False])
def test_named_templates_are_downloaded(today, hub, tmp_path, has_listing):
    server, path = hub[0], "additional_chat_templates/tool_use.jinja"
    server.routes[f"/{NAME}/resolve/{COMMIT}/{path}"] = lambda _: Reply(200, "{{ tools | tojson }}")
    if has_listing:
        listing = [{"path": path}, {"path": "additional_chat_templates/../../outside.jinja"}]
        server.routes[f"/api/models/{NAME}/tree/{COMMIT}/additional_chat_templates"] = lambda _: Reply(200, listing)
    router = today.router([MockEngine(NAME)])
    wait_for_tokenizer(router, str(tmp_path / "hub"))
    tools = [{"type": "function", "function": {"name": "look", "description": "stone " * 200}}]
    assert router.explain({"model": NAME, "messages": [{"role": "user", "content": "a"}], "tools": tools})["tokens"] > 200
    assert not any("outside" in request.path for request in server.seen)


def test_withheld_token_is_not_sent(today, hub, tmp_path, monkeypatch):
    monkeypatch.setenv("HF_HUB_DISABLE_IMPLICIT_TOKEN", "1")
    wait_for_tokenizer(today.router([MockEngine(NAME)]), str(tmp_path / "hub"))
    assert {request.headers["authorization"] for request in hub[0].seen} == {None}


def test_only_files_that_the_commit_lacks_are_marked_absent(today, hub, tmp_path):
    lacks = {"x-error-code": "EntryNotFound"}
    hub[0].routes[f"/{NAME}/resolve/{COMMIT}/config.json"] = lambda _: Reply(404, "", lacks | {"x-repo-commit": COMMIT})
    hub[0].routes[f"/{NAME}/resolve/{COMMIT}/chat_template.json"] = lambda _: Reply(404, "", lacks)
    wait_for_tokenizer(today.router([MockEngine(NAME)]), str(tmp_path / "hub"))
    marks = tmp_path / "hub" / "models--owner--model" / ".no_exist" / COMMIT
    assert [mark.name for mark in marks.iterdir()] == ["config.json"]


def test_404_about_the_revision_fails_the_download(today, hub, tmp_path):
    hub[0].routes[f"/{NAME}/resolve/{COMMIT}/chat_template.jinja"] = lambda _: Reply(404, "", {"x-error-code": "RevisionNotFound"})
    wait_for_tokenizer(today.router([MockEngine(NAME)]), "the hub answers 404 for chat_template.jinja")
    assert not (tmp_path / "hub").exists()


def test_proxy_gets_the_requests_unless_the_host_is_excluded(today, hub, tmp_path, monkeypatch):
    server, proxy = hub[0], MockEngine()
    monkeypatch.setenv("HTTP_PROXY", proxy.url.replace("//", "//user:word@"))
    monkeypatch.setenv("NO_PROXY", "")
    wait_for_tokenizer(today.router([MockEngine(NAME)]), "the hub answers 404")
    assert [request.headers["proxy-authorization"] for request in proxy.seen] == ["Basic dXNlcjp3b3Jk"]
    assert not server.seen
    monkeypatch.setenv("NO_PROXY", "localhost,127.0.0.0/8")
    wait_for_tokenizer(today.router([MockEngine(NAME)]), str(tmp_path / "hub"))
    assert len(proxy.seen) == 1


def test_proxy_gets_only_the_host_of_a_hub_with_tls(today, hub, monkeypatch):
    with socket.create_server(("127.0.0.1", 0)) as proxy:
        proxy.settimeout(HANG_SECONDS)
        monkeypatch.setenv("HTTPS_PROXY", f"http://127.0.0.1:{proxy.getsockname()[1]}")
        monkeypatch.setenv("NO_PROXY", "")
        monkeypatch.setenv("HF_ENDPOINT", hub[0].url.replace("http:", "https:"))
        today.router([MockEngine(NAME)])
        with proxy.accept()[0] as tunnel:
            head = tunnel.recv(4096)
            assert head.startswith(b"CONNECT 127.0.0.1:") and b"secret" not in head
            tunnel.sendall(b"HTTP/1.1 200 OK\r\n\r\n")
            assert tunnel.recv(1) == b"\x16", "the start of a TLS handshake"


def test_pinned_revision_goes_to_the_data_directory_if_the_cache_is_read_only(today, hub, tmp_path):
    (tmp_path / "hub").write_text("not a directory")
    router = today.router([MockEngine("m")], tokenizer=f"hf://{NAME}@v1", data_dir=str(tmp_path / "data"))
    wait_for_tokenizer(router, f"{tmp_path}/data/hub")
    assert "/v1/" in hub[0].seen[0].path


def test_status_says_why_nothing_is_downloaded(today, hub, monkeypatch):
    wait_for_tokenizer(today.router([MockEngine(NAME)], download_tokenizers=False), "`download_tokenizers` turns downloads off")
    with monkeypatch.context() as changed:
        changed.setenv("HF_HUB_OFFLINE", "1")
        wait_for_tokenizer(today.router([MockEngine(NAME)]), "HF_HUB_OFFLINE turns downloads off")
    assert not hub[0].seen
    wait_for_tokenizer(today.router([MockEngine("owner/other")]), "the hub answers 404")


def test_file_decides_if_the_engine_ignores_the_tokenizer_class(today, tmp_path):
    file, config = (json.loads((ASSETS / name).read_text()) for name in ("tokenizer.json", "tokenizer_config.json"))
    file["pre_tokenizer"] = {"type": "ByteLevel", "add_prefix_space": True, "trim_offsets": True, "use_regex": True}
    for name, kind in (("engine", "PreTrainedTokenizerFast"), ("router", "GPT2Tokenizer")):
        (tmp_path / name).mkdir()
        (tmp_path / name / "tokenizer.json").write_text(json.dumps(file))
        (tmp_path / name / "tokenizer_config.json").write_text(json.dumps({**config, "tokenizer_class": kind}))
        (tmp_path / name / "chat_template.jinja").write_text((ASSETS / "chat_template.jinja").read_text())
    router = today.router([today.engine(tokenizer=str(tmp_path / "engine"))], tokenizer=str(tmp_path / "router"))
    wait_for_tokenizer(router, "its token ids match")
