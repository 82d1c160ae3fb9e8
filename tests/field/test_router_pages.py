"""Commands read the pages of this release's routers and the last one's, and name a page that they can't read."""

import json

import client
import pytest
from mock_engine import MockEngine, Reply
from test_on_call import PROMPT, fake_router, parsed, said
from testkit import wait_until


@pytest.mark.parametrize(("of_router", "of_command"), [("today", "today"), ("released", "today"), ("today", "released")])
def test_commands_read_the_router(request, of_router, of_command):
    cluster, bed = request.getfixturevalue(of_router), request.getfixturevalue(of_command)
    engine, index = cluster.engine(), cluster.index()
    cluster.agent(index, [{"url": engine.url}])
    router = cluster.router_of(index, [engine], queue={"target_ttft_ms": 60_000})
    assert router.complete(PROMPT, {"x-request-id": "one"}).status == 200
    wait_until("a sample", lambda: client.get(f"{router.url}/cairn/history").json()["samples"])
    (bed.folder / "body").write_text(json.dumps(PROMPT))

    for command, expected in [
        (["status", "--index", index], "The fleet is serving"),
        (["doctor", "--index", index], "1 index node, 1 router"),
        (["top", "--once"], "1 of 1 workers ready"),
        (["report"], "Work and latency of"),
        (["explain", "--body", str(bed.folder / "body")], f"chosen: worker {engine.url}#0"),
        (["explain", "--last"], "SLOs: TTFT 60000 ms"),
        (["drain", engine.url, "--index", index, "--wait", "--force", "--timeout", "4s"], "may stop"),
    ]:
        text = said(bed, *command, "--router", router.url)
        assert expected in text and "format" not in text, text


def shape(value):
    """The keys and types of a JSON value."""
    if isinstance(value, dict):
        return {key: shape(inner) for key, inner in value.items()}
    return [shape(inner) for inner in value] if isinstance(value, list) else type(value)


@pytest.mark.parametrize("queue", [{"target_ttft_ms": 60_000}, {"enabled": False}])
def test_explain_prints_every_field_of_the_router(today, queue):
    router = today.router([MockEngine(), MockEngine()], queue=queue)
    assert router.complete(PROMPT).status == 200
    url = f"{router.url}/cairn/decisions"
    [decision] = wait_until("its end", lambda: [one for one in client.get(url).json()["decisions"] if one["request"]["status"]])
    assert shape(parsed(today, "explain", "--router", router.url, "--last")) == shape(decision | {"router": "", "earlier": []})

    (today.folder / "body").write_text(json.dumps(PROMPT))
    dry_run = parsed(today, "explain", "--router", router.url, "--body", str(today.folder / "body"), "--token-ids")
    assert shape(dry_run) == shape(router.explain(PROMPT, "token_ids=true"))


@pytest.mark.parametrize(
    ("command", "page"),
    [("report", "savings"), ("report", "keys"), ("report", "routers"), ("top --once", "fleet"), ("explain --last", "decisions")],
)
def test_page_of_another_format_is_named(today, command, page):
    router = fake_router("a", {})
    router.routes[f"/cairn/{page}"] = lambda _: Reply(200, {"router": "a"})
    text = said(today, *command.split(), "--router", router.url)
    assert f"{router.url}/cairn/{page}" in text and "returned an unknown format (missing field `" in text, text
