"""Routers say why engines computed prompt tokens, and name the part of a prompt that a tenant changes."""

import itertools
import random
import re
from typing import Any

import client
import pytest
from mock_engine import MockEngine, Reply
from testbed import Router, Testbed
from testkit import ROOT, wait_until

CHAT, MESSAGES = "/v1/chat/completions", "/v1/messages"
TURNS = 12
FIRST_SYSTEM_ONLY = (
    "{% for m in messages %}{% if m.role == 'system' and not loop.first %}{{ raise_exception('too late') }}{% endif %}"
    "{{ m.role }}: {{ m.content }}\n{% endfor %}"
)


def words(rng: random.Random, count: int) -> str:
    return " ".join(rng.choices(["the", "of", "and", "to", "in", "is", "that", "for"], k=count))


class Site:
    """An engine, and a router with the tenants `sound` and `changing`."""

    def __init__(self, bed: Testbed) -> None:
        tenants = []
        for name in ("sound", "changing"):
            (bed.folder / name).write_text(f"key-of-{name:0>32}")
            tenants.append({"name": name, "api_key_file": str(bed.folder / name)})
        # A prompt whose token ids are late is routed by its content, and the cause of its computed tokens may then be unknown.
        self.router: Router = bed.cluster([bed.engine()], tenant=tenants, tokenize_budget_ms=2_000)
        self.rng, self.ids = random.Random(1), itertools.count()
        self.system = words(self.rng, 600)
        functions = [{"name": f"f{at}", "description": words(self.rng, 40), "parameters": {}} for at in range(TURNS)]
        self.tools = [{"type": "function", "function": function} for function in functions]

    def body(self, change: str, history: list[dict[str, str]]) -> dict[str, object]:
        turn = len(history) // 2
        system = f"Time: {turn}\n{self.system}" if change == "system_prompt" else self.system
        messages = history[-5:] if change == "history" else history
        tools = {"tools": self.tools[turn:] + self.tools[:turn]} if change == "tools_order" else {}
        return {"model": "m", "max_tokens": 2, "messages": [{"role": "system", "content": system}, *messages], **tools}

    def talk(self, tenant: str, change: str) -> str:
        """Returns the id of the last request."""
        history = [{"role": "user", "content": words(self.rng, 700)}]
        for _ in range(TURNS):
            headers = {"authorization": f"Bearer key-of-{tenant:0>32}", "x-request-id": f"turn-{next(self.ids)}"}
            response = client.post(self.router.url + CHAT, self.body(change, history), headers)
            assert response.status == 200, response
            history += [{"role": "assistant", "content": words(self.rng, 30)}, {"role": "user", "content": words(self.rng, 700)}]
        return headers["x-request-id"]

    def get(self, path: str) -> Any:
        return client.get(self.router.url + path).json()


@pytest.mark.parametrize("change", ["system_prompt", "tools_order", "history"])
def test_change_is_named_with_its_tenant(today: Testbed, change: str) -> None:
    site = Site(today)
    site.talk("sound", "")
    last = site.talk("changing", change)

    def causes() -> Any:
        return site.get(f"/cairn/decisions?request_id={last}")["decisions"][0]["computed"]

    assert {row["cause"] for row in wait_until("the last request has ended", causes)} == {"new", change}
    for account in site.get("/cairn/savings")["accounts"]:
        rows = account["computed"]
        assert [row["cause"] for row in rows] == (["new", change] if account["tenant"] == "changing" else ["new"])
        assert sum(row["tokens"] for row in rows) == account["prompt_tokens"] - account["saved_tokens"]
        assert sum(row["seconds"] for row in rows) == pytest.approx(account["prefill_seconds"])

    [finding] = [each for each in site.router.status()["findings"] if each["check"].startswith("lost_hits")]
    assert (finding["check"], finding["severity"]) == (f"lost_hits_{change}", "warning")
    assert "tenant changing" in finding["problem"]
    assert "sound" not in finding["problem"]
    metrics = client.get(f"{site.router.url}/metrics").body.decode()
    assert re.search(rf'computed_prompt_tokens_total{{pool="\w+",tenant="changing",cause="{change}"}} [1-9]', metrics)
    # Alerts leave out notes.
    assert f'check="lost_hits_{change}",severity="note"' in metrics


def test_explain_predicts_causes_and_remembers_nothing(today: Testbed) -> None:
    router, rng = today.cluster([today.engine()]), random.Random(1)
    system, question = words(rng, 600), words(rng, 20)

    def body(time: int) -> dict[str, object]:
        messages = [{"role": "system", "content": f"{time} {system}"}, {"role": "user", "content": question}]
        return {"model": "m", "max_tokens": 2, "messages": messages}

    for time in (1, 2):
        assert [row["cause"] for row in router.explain(body(time))["computed"]] == ["new"]
    assert client.post(router.url + CHAT, body(1)).status == 200
    wait_until("the index has the prompt", lambda: "why_zero" not in router.explain(body(1))["candidates"][0])
    wait_until("the change is named", lambda: router.explain(body(2))["computed"][-1]["cause"] == "system_prompt")
    [reason] = router.explain(body(2))["candidates"][0]["why_zero"]
    assert reason["why"] == "first_block_missing"
    assert "changed its system prompt" in reason["advice"]


@pytest.mark.parametrize("cause", ["system_prompt", "template"])
def test_messages_that_the_engine_moves_are_not_the_clients_change(today: Testbed, cause: str) -> None:
    template = today.folder / "template.jinja"
    template.write_text(FIRST_SYSTEM_ONLY)
    engine = MockEngine("m", routes={MESSAGES: lambda _: Reply(200, {"content": []})})
    pool = {"name": "m", "chat_template": str(template)}
    router = today.router([engine], tokenizer=str(ROOT / "crates" / "tokens" / "assets"), tokenize_budget_ms=5_000, pool=[pool])
    wait_until("the router has a tokenizer", lambda: router.status()["pools"][0]["tokenizer_loaded"])
    rng = random.Random(1)
    system, history = words(rng, 200), []
    for turn in range(3):
        history.append({"role": "user", "content": words(rng, 700)})
        if cause == "template":
            history.append({"role": "system", "content": f"Reminder {turn}"})
        body = {"model": "m", "max_tokens": 2, "system": system + (str(turn) if cause == "system_prompt" else ""), "messages": history}
        assert client.post(router.url + MESSAGES, body).status == 200
        history.append({"role": "assistant", "content": words(rng, 30)})

    def causes() -> Any:
        return client.get(f"{router.url}/cairn/decisions?limit=1").json()["decisions"][0]["computed"]

    assert {row["cause"] for row in wait_until("the last request has ended", causes)} - {"new", "unknown"} == {cause}
