"""Tests that the router's token ids equal those of a real vLLM, for over 150 chats in six styles of chat templates and for text prompts.

Starts a vLLM engine and a router, and compares `/cairn/explain?token_ids=true` with what the engine makes of the same bodies: for chats its
`/v1/chat/completions/render`, for text prompts its `/tokenize`.
With CAIRN_BLESS=1, it also writes the engine's rendered prompts to crates/tokens/tests/rendered.jsonl, which `cargo test` uses without an engine.
"""

import datetime
import json
import os
import shutil

from processes import MODEL, VLLM_DIR, Cluster, Engine, call, call_json, wait_until
from prompts import TEMPLATES, TEXTS, cases
from testkit import ROOT

EQUAL_MIN = 140
ARGUMENTS = ["--trust-request-chat-template", "--enable-scale-out", "--enable-auto-tool-choice", "--tool-call-parser", "pythonic"]
RECORDED = ROOT / "crates" / "tokens" / "tests" / "rendered.jsonl"
# Let requests name a template, and allow enough time for tokenization on a busy machine.
ROUTER = f'''
tokenize_budget_ms = 10000

[[pool]]
name = "{MODEL}"
trust_request_chat_template = true
'''


def tokenizer_with_templates(folder):
    """The model's tokenizer, with each template under its name. A router renders no template that a request contains."""
    (folder / "additional_chat_templates").mkdir(parents=True)
    for name in ("tokenizer.json", "tokenizer_config.json", "config.json"):
        shutil.copy(VLLM_DIR / "model" / name, folder)
    (folder / "chat_template.jinja").write_text(json.loads((folder / "tokenizer_config.json").read_text())["chat_template"])
    for name, template in TEMPLATES.items():
        (folder / "additional_chat_templates" / f"{name}.jinja").write_text(template)
    return folder


def uses_own_tokenizer(router, model):
    """Whether the router tokenizes by itself. It queries the engine if its own tokenizer is missing or gives different ids."""
    pools = call_json(router + "/cairn/status")["pools"]
    return [pool["pool"] for pool in pools] == [model] and pools[0]["tokenizer"].endswith("its token ids match the engine's")


def routers_ids(router, body):
    """The router's token ids for a body with one prompt. None if it has none, for example because the template rejects the chat."""
    explained = call_json(router + "/cairn/explain?token_ids=true", body)
    return None if explained["degraded"] else explained["token_ids"][0]


def compare(url, router, model=MODEL, chats=None, equal_min=EQUAL_MIN):
    wait_until("the router to use its own tokenizer", lambda: uses_own_tokenizer(router, model))
    record = os.environ.get("CAIRN_BLESS") and chats is None
    chats = chats or cases()
    plain = [("plain", {"model": model, "prompt": text}) for text in TEXTS] + [
        ("bare", {"model": model, "prompt": text, "add_special_tokens": False}) for text in TEXTS]
    everything = chats + plain
    today = datetime.date.today()
    equal, rejected, wrong, recorded = 0, 0, [], []
    for name, body in everything:
        mine = routers_ids(router, body | {"chat_template": name} if "chat_template" in body else body)
        status, _, response = call(url + ("/v1/chat/completions/render" if "messages" in body else "/tokenize"), body)
        theirs = json.loads(response)
        ids = theirs.get("token_ids") or theirs.get("tokens")
        if status != 200:
            rejected += mine is None
            if mine is not None:
                wrong.append((name, body, "rejected only by the engine: " + json.dumps(theirs)[:300]))
        elif mine == ids:
            equal += 1
            if "messages" in body:
                text = call_json(url + "/detokenize", {"model": model, "tokens": ids})["prompt"]
                recorded.append({"template": name, "body": {k: v for k, v in body.items() if k not in ("chat_template", "model")}, "text": text})
        else:
            wrong.append((name, body, f"ours: {mine and len(mine)}, theirs: {len(ids)} tokens"))
    for name, body, reason in wrong:
        print(f"DIFFERENT: {name}: {reason}\n  {json.dumps({k: v for k, v in body.items() if k != 'chat_template'})[:600]}")
    chat_equal = equal - len(plain)
    print(f"{chat_equal} chats and {len(plain)} text prompts equal, {rejected} rejected by both, {len(wrong)} different; {len(TEMPLATES)} templates")
    if record:
        assert today == datetime.date.today(), "the date changed during the recording, and templates render the date; run again"
        head = {"recorded_on": today.isoformat()}
        RECORDED.write_text("".join(json.dumps(line, ensure_ascii=False) + "\n" for line in [head, *recorded]))
    assert not wrong and chat_equal >= equal_min


def test_token_ids_equal_vllms(start, tmp_path):
    tokenizer = tokenizer_with_templates(tmp_path / "tokenizer")
    engine = start(Engine("engine", tmp_path, kv_mib=32, seqs=2, arguments=[*ARGUMENTS, "--tokenizer", str(tokenizer)])).wait()
    settings = f'{ROUTER}tokenizer = "{tokenizer}"\n'
    cluster = start(Cluster([engine], index=1, routers=1, router_extra=settings)).wait()
    compare(engine.url, cluster.router_urls[0])
