"""Compares the router's token ids with vLLM's render server, for generated conversations of all three APIs.

One router has the tokenizer, and another one requests its ids from the server. Ids must be equal, or the router must say that they aren't.
CAIRN_SEED selects other conversations. CAIRN_VLLM_SOURCE names a directory with another version of the package `vllm`.
"""

import collections
import json
import os
import random
import shutil

import processes
import pytest
from processes import MODEL, START_SECONDS, VLLM_DIR, Process, call, call_json, free_ports, wait_until
from prompts import TEXTS

CONVERSATIONS = 150
NUMBERS = [0.21291890726713458, 1e-05, 10**20, -(2**63) - 1, 1e16, 2.0, -0.0, 5e-324, 7]
# Shows values in each way that public templates do.
TEMPLATE = """
{%- for tool in tools or [] %}{{ tool | tojson }}{{ tool.function.parameters }}{% endfor %}
{%- for m in messages %}<|im_start|>{{ m.role }} {{ m.reasoning or '' }} {{ m.content or '' }}
{%- for call in m.tool_calls or [] %}{{ call.function.name }}{{ call.function.arguments | tojson }}
{%- for name, value in call.function.arguments | items %}{{ name }}={{ value | string }};{{ value }}{% endfor %}
{%- endfor %}<|im_end|>{% endfor %}
{%- if add_generation_prompt %}<|im_start|>assistant {{ reasoning_effort or '' }}{% if enable_thinking is false %}<no>{% endif %}{% endif %}
"""


def value(rng, depth=0):
    kind = rng.randrange(7 if depth < 2 else 5)
    if kind == 5:
        return [value(rng, depth + 1) for _ in range(rng.randrange(3))]
    if kind == 6:
        return {f"k{n}": value(rng, depth + 1) for n in range(rng.randrange(3))}
    return [rng.choice(NUMBERS), rng.random() * 10 ** rng.randrange(-9, 22), rng.choice(TEXTS)[:40], rng.random() < 0.5, None][kind]


def generate(rng):
    """One conversation as a body of each API."""
    schemas = [
        {"type": "object", "properties": {"a": {"type": "number", "minimum": rng.choice(NUMBERS), "default": value(rng)}}}
        for _ in range(rng.randrange(1, 3))
    ]
    tools = [({"name": f"f{n}", "description": rng.choice(TEXTS)}, schema) for n, schema in enumerate(schemas)]
    system, question = rng.choice(TEXTS), {"role": "user", "content": rng.choice(TEXTS)}
    chat, messages, items = [{"role": "system", "content": system}, question], [question], [question]
    for turn in range(rng.randrange(4)):
        name, arguments, result, thought = f"c{turn}", {"b": value(rng), "a": value(rng)}, rng.choice(TEXTS), rng.choice(["", *TEXTS])
        function = {"name": "f0", "arguments": json.dumps(arguments)}
        chat.append(
            {
                "role": "assistant",
                "content": None,
                "reasoning": thought,
                "tool_calls": [{"id": name, "type": "function", "function": function}],
            }
        )
        chat.append({"role": "tool", "tool_call_id": name, "content": result})
        thinking = [{"type": "thinking", "thinking": thought, "signature": "s"}] if thought else []
        messages.append({"role": "assistant", "content": [*thinking, {"type": "tool_use", "id": name, "name": "f0", "input": arguments}]})
        messages.append({"role": "user", "content": [{"type": "tool_result", "tool_use_id": name, "content": result}]})
        if thought:
            items.append({"type": "reasoning", "id": f"r{turn}", "summary": [], "content": [{"type": "reasoning_text", "text": thought}]})
        output = [{"type": "input_text", "text": result}] if rng.random() < 0.2 else result
        items += [
            {"type": "function_call", "call_id": name, **function},
            {"type": "function_call_output", "call_id": name, "output": output},
        ]
    bodies = {
        "chat": {"messages": chat, "tools": [{"type": "function", "function": {**tool, "parameters": schema}} for tool, schema in tools]},
        "messages": {
            "system": system,
            "messages": messages,
            "max_tokens": 9,
            "tools": [{**tool, "input_schema": schema} for tool, schema in tools],
        },
        "responses": {
            "instructions": system,
            "input": items,
            "tools": [{"type": "function", **tool, "parameters": schema} for tool, schema in tools],
        },
    }
    if effort := rng.choice([None, "low", "high"]):
        bodies["chat"]["reasoning_effort"] = effort
        bodies["messages"]["output_config"] = {"effort": effort}
        bodies["responses"]["reasoning"] = {"effort": effort}
    return {api: {"model": MODEL, **body} for api, body in bodies.items()}


@pytest.mark.soak
def test_ids_are_equal_or_flagged(start, tmp_path):
    processes.need_vllm()
    model = shutil.copytree(VLLM_DIR / "model", tmp_path / "model")
    (model / "chat_template.jinja").write_text(TEMPLATE)
    environment = os.environ | {"LD_LIBRARY_PATH": str(VLLM_DIR / "stubs"), "HF_HUB_OFFLINE": "1", "VLLM_TARGET_DEVICE": "cpu"}
    environment["PYTHONPATH"] = os.environ.get("CAIRN_VLLM_SOURCE", "")
    port, *ports = free_ports(3)
    url = f"http://127.0.0.1:{port}"
    command = [VLLM_DIR / "venv" / "bin" / "python", "-m", "vllm.entrypoints.launchers.render.entry", "--model", model, "--port", port]
    command += ["--served-model-name", MODEL, "--host", "127.0.0.1", "--enable-auto-tool-choice", "--tool-call-parser", "pythonic"]
    server = start(Process("render", command, tmp_path, environment))
    wait_until("the render server", lambda: not server.alive() or call(url + "/v1/models", timeout=2)[0] == 200, START_SECONDS)
    assert server.alive(), server.tail()
    routers = {}
    for name, tokenizer, state, own_port in (
        ("local", model, "token ids match", ports[0]),
        ("engine", tmp_path, "tokenizer.json", ports[1]),
    ):
        config = tmp_path / f"{name}.toml"
        settings = f'listen = "127.0.0.1:{own_port}"\ntokenizer = "{tokenizer}"\ntokenize_budget_ms = 10000\n'
        config.write_text(settings + f'[[engine]]\nurl = "{url}"\n')
        start(Process(name, [processes.cairn_binary(), "router", "--config", config], tmp_path))
        routers[name] = f"http://127.0.0.1:{own_port}"
        wait_until(state, lambda name=name, state=state: state in str(call_json(routers[name] + "/cairn/status")["pools"]))
    rng = random.Random(int(os.environ.get("CAIRN_SEED", "1")))
    counts: collections.Counter[str] = collections.Counter()
    for _ in range(CONVERSATIONS):
        for api, body in generate(rng).items():
            theirs = call_json(f"{url}/v1/{'chat/completions' if api == 'chat' else api}/render", body)["token_ids"]
            for name, router in routers.items():
                ours = call_json(f"{router}/cairn/explain?token_ids=true&endpoint={api}", body)
                result = "flagged" if ours["degraded"] else "equal" if ours["token_ids"] == [theirs] else "wrong"
                counts[f"{api}, {name}: {result}"] += 1
                if result == "wrong":
                    at = len(os.path.commonprefix([theirs, ours["token_ids"][0]]))
                    for ids in (theirs, ours["token_ids"][0]):
                        print(api, name, call_json(url + "/detokenize", {"model": MODEL, "tokens": ids[max(at - 12, 0) : at + 12]}))
    print(sorted(counts.items()))
    assert not [name for name in counts if name.endswith("wrong")]
    assert sum(count for name, count in counts.items() if name.endswith("equal")) >= 0.9 * counts.total()
