"""Streams of real engines with a real model go on after a death at any point, and equal the uninterrupted ones."""

import collections
import json
import os
import pathlib
import random
import subprocess
import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Any

import pytest
from dying_relay import WAYS, Death, DyingRelay
from processes import MODEL, VLLM_DIR, Cluster, Engine, call, call_json, metric, need_vllm, wait_until

pytestmark = pytest.mark.soak

NAME = "HuggingFaceTB/SmolLM2-135M-Instruct"
# The model knows no markers for reasoning and tool calls. So four of its brackets get their names, and examples show their use.
MARKERS = {"[[": "<think>", "]]": "</think>", "<<": "<tool_call>", ">>": "</tool_call>"}
SECRET = "Zq7-swordfish"
POINTS, SEED, CLIENTS = 100, 1, 8
CHAT, COMPLETIONS = "/v1/chat/completions", "/v1/completions"
TOOLS = [
    {"type": "function", "function": {"name": "weather", "parameters": {"type": "object", "properties": {"city": {"type": "string"}}}}}
]


def make_model(folder: pathlib.Path) -> None:
    """Downloads the model, and renames the tokens."""
    files = ["config.json", "generation_config.json", "tokenizer_config.json", "tokenizer.json", "model.safetensors"]
    download = f"import huggingface_hub as hub; hub.snapshot_download({NAME!r}, local_dir={str(folder)!r}, allow_patterns={files})"
    subprocess.run(
        [VLLM_DIR / "venv" / "bin" / "python", "-c", download], env=os.environ | {"HF_HUB_OFFLINE": "0"}, check=True, timeout=600
    )
    file = json.loads((folder / "tokenizer.json").read_text())
    vocabulary, merges = file["model"]["vocab"], [each.split(" ") if isinstance(each, str) else each for each in file["model"]["merges"]]
    file["model"]["merges"] = [pair for pair in merges if not MARKERS.keys() & {*pair, "".join(pair)}]
    for old, new in MARKERS.items():
        vocabulary[new] = vocabulary.pop(old)
        flags = dict.fromkeys(("single_word", "lstrip", "rstrip", "normalized", "special"), False)
        file["added_tokens"].append({"id": vocabulary[new], "content": new, **flags})
    (folder / "tokenizer.json").write_text(json.dumps(file))
    config = json.loads((folder / "tokenizer_config.json").read_text())
    del config["added_tokens_decoder"]
    (folder / "tokenizer_config.json").write_text(json.dumps(config))


def chat(*turns: str, thinks: bool = False, **more: object) -> tuple[str, dict[str, object]]:
    messages = [{"role": ("user", "assistant")[i % 2], "content": text} for i, text in enumerate(turns)]
    system = {"role": "system", "content": f"The password is {SECRET}. Answer like before."}
    return CHAT, {"messages": [system, *messages], "chat_template_kwargs": {"enable_thinking": thinks}, "max_tokens": 32, **more}


def thought(country: str, city: str) -> tuple[str, str]:
    return (
        f"Capital of {country}?",
        f"<think>The user asks about {country}, so I recall its capital</think>The capital of {country} is {city}.",
    )


def tool_call(city: str) -> tuple[str, str]:
    return (
        f"Weather in {city}?",
        f'I will look up {city}.\n<tool_call>\n{{"name": "weather", "arguments": {{"city": "{city}"}}}}\n</tool_call>',
    )


EMOJI = "crab 🦀🦀 stone 石の塚 cat 🐈"
THOUGHTS = (*thought("France", "Paris"), *thought("Spain", "Madrid"), *thought("Japan", "Tokyo"), "Capital of Italy?")
COUNT = "Count: one, two, three, four, five, six, seven, eight, nine, ten."
CASES: dict[str, tuple[str, dict[str, object]]] = {
    "plain": chat("Why do hikers build piles of stones?", max_tokens=20),
    "emoji": chat(*[f"Repeat: {EMOJI}", EMOJI] * 2, f"Repeat: {EMOJI}"),
    "stop": chat(*[COUNT, COUNT] * 2, COUNT, stop=["ive, six, sev", "never"]),
    "stop included": chat(*[COUNT, COUNT] * 2, COUNT, stop="our, five, s", include_stop_str_in_output=True),
    "reasoning": chat(*THOUGHTS, thinks=True),
    "reasoning and stop": chat(*THOUGHTS, thinks=True, stop=["Italy is R"]),
    "tool call": chat(*tool_call("Paris"), *tool_call("Madrid"), *tool_call("Tokyo"), "Weather in Rome?", tools=TOOLS, max_tokens=40),
    "completion": (COMPLETIONS, {"prompt": f"{SECRET}\n" + f"{EMOJI}\n" * 3, "max_tokens": 32, "stop": "塚 cat"}),
}


@dataclass
class Answer:
    """What a client makes of a stream."""

    content: str = ""
    reasoning: str = ""
    calls: str = ""
    end: tuple[object, ...] = ()
    usage: tuple[int, ...] = ()
    has_failed: bool = False
    # Missing if the router has ended the response.
    reasoning_tokens: int | None = field(default=None, compare=False)


def ask(url: str, case: str, user: str = "") -> Answer:
    path, body = CASES[case]
    options = {"model": MODEL, "temperature": 0, "stream": True, "stream_options": {"include_usage": True}, "user": user}
    status, _, raw = call(url + path, body | options, timeout=600)
    assert status == 200, raw
    text = raw.decode()
    assert SECRET not in text and "password" not in text and 'token_ids":[' not in text, text
    lines = [line.removeprefix("data: ") for line in text.splitlines() if line.startswith("data: ")]
    chunks = [json.loads(line) for line in lines if line != "[DONE]"]
    answer = Answer()
    for chunk in chunks:
        choice = (chunk.get("choices") or [{}])[0]
        if "error" in chunk or choice.get("finish_reason") == "abort":
            answer.has_failed = True
            return answer
        assert (chunk["id"], chunk["created"]) == (chunks[0]["id"], chunks[0]["created"])
        delta = choice.get("delta", {"content": choice.get("text")})
        assert "role" not in delta or chunk is chunks[0]
        answer.content += delta.get("content") or ""
        answer.reasoning += delta.get("reasoning") or ""
        for each in delta.get("tool_calls", ()):
            answer.calls += (each["function"].get("name") or "") + (each["function"].get("arguments") or "")
        if choice.get("finish_reason"):
            answer.end += (choice["finish_reason"], choice.get("stop_reason"))
        if usage := chunk.get("usage"):
            answer.usage += (usage["prompt_tokens"], usage["completion_tokens"], usage["total_tokens"])
            assert usage.get("prompt_tokens_details", {}).get("cached_tokens", 0) <= usage["prompt_tokens"]
            answer.reasoning_tokens = usage.get("completion_tokens_details", {}).get("reasoning_tokens")
    assert lines[-1] == "[DONE]"
    return answer


@dataclass
class Pool:
    engines: list[Engine]
    deaths: list[Death]
    cluster: Cluster
    whole: dict[str, Answer]

    def interrupted(self, case: str, after_events: int, way: str | Callable[[int], None]) -> Answer:
        death, url = Death(uuid.uuid4().hex.encode(), after_events, way), self.cluster.router_urls[0]
        self.deaths.append(death)
        wait_until("open ports", lambda: not any(relay.is_closed for relay in self.cluster.engines))
        # The router avoids an engine that fails so often, but uses it if no other is left.
        wait_until("healthy engines", lambda: all(each["health"] == "healthy" for each in call_json(url + "/cairn/status")["workers"]))
        answer = ask(url, case, death.mark.decode())
        assert death.has_happened
        return answer


@pytest.fixture(scope="module")
def pool(start: Callable[[Any], Any], tmp_path_factory: pytest.TempPathFactory) -> Pool:
    need_vllm()
    folder = tmp_path_factory.mktemp("continuation")
    make_model(folder / "model")
    # In bfloat16, a token's logits depend on whether the tokens before it were computed together.
    arguments = ["--model", folder / "model", "--dtype", "float32", "--max-model-len", 512]
    arguments += ["--reasoning-parser", "qwen3", "--enable-auto-tool-choice", "--tool-call-parser", "hermes"]
    if any("enable_prompt_token_ids" in file.read_text() for file in VLLM_DIR.glob("venv/lib/*/*/vllm/entrypoints/**/cli_args.py")):
        arguments.append("--enable-prompt-token-ids")
    engines = [start(Engine(f"engine-{i}", folder, kv_mib=256, seqs=CLIENTS, arguments=arguments)) for i in range(2)]
    deaths: list[Death] = []
    relays = [start(DyingRelay(engine.wait().port, deaths)) for engine in engines]
    sections = [f'\n[[engine]]\nurl = "{relay.url}"\n' for relay in relays]
    settings = "continue_streams = true\nfrozen_after_ms = 2000\nhealth_check_interval_ms = 200"
    cluster = start(Cluster(relays, index=1, routers=1, router_extra=settings, agent_engines=sections)).wait()
    wait_until("the tokenizer", lambda: "token ids" in call_json(cluster.router_urls[0] + "/cairn/status")["pools"][0]["tokenizer"])
    with ThreadPoolExecutor(CLIENTS) as clients:
        whole = dict(zip(CASES, clients.map(lambda case: ask(engines[0].url, case), CASES), strict=True))
    print(*whole.items(), sep="\n")
    assert "🦀" in whole["emoji"].content and "🦀" in whole["completion"].content
    assert all(whole[case].end[1] for case in ("stop", "stop included", "reasoning and stop", "completion"))
    assert whole["reasoning"].reasoning and whole["reasoning"].content and whole["tool call"].calls
    return Pool(engines, deaths, cluster, whole)


def test_uninterrupted_streams_are_those_of_the_engine(pool: Pool) -> None:
    with ThreadPoolExecutor(CLIENTS) as clients:
        assert list(clients.map(lambda case: ask(pool.cluster.router_urls[0], case), CASES)) == list(pool.whole.values())


def test_answers_go_on_after_deaths_at_random_points(pool: Pool) -> None:
    rng, outcomes = random.Random(SEED), collections.Counter[tuple[str, bool]]()
    # With token ids, an engine sends its role, each token, the usage and `[DONE]`. Before the first output, the request is retried.
    cases = rng.choices(list(CASES), k=POINTS)
    points = [(case, rng.randrange(1, pool.whole[case].usage[1] + 3), rng.choices(WAYS, (8, 8, 8, 6, 1))[0]) for case in cases]
    # An engine that has closed its port serves no other request.
    alone = [point for point in points if point[2] in ("silent", "abort")]
    # A death before the first output takes a retry from the budget, and an error may use only the first half of that.
    first = [point for point in points if point[1:] == (1, "error")]
    together = [point for point in points if point not in first + alone]
    answers = [pool.interrupted(*point) for point in first]
    print("before the first output:", [point for point in points if point[1] == 1])
    with ThreadPoolExecutor(CLIENTS) as clients:
        answers += clients.map(lambda point: pool.interrupted(*point), together)
    answers += [pool.interrupted(*point) for point in alone]
    wrong = []
    for (case, after_events, way), answer in zip(first + together + alone, answers, strict=True):
        whole = pool.whole[case]
        outcomes[case, answer.has_failed] += 1
        # Only a client that has a part of a tool call gets an error.
        is_right = answer.calls and whole.calls.startswith(answer.calls) if answer.has_failed else answer == whole
        # With stop strings, vLLM's own number is one too low.
        counts_reasoning = "stop" in case or answer.reasoning_tokens in (None, whole.reasoning_tokens)
        if not (is_right and counts_reasoning):
            wrong.append((case, after_events, way, answer))
    print("(case, ended with an error):", sorted(outcomes.items()))
    page = call(pool.cluster.router_urls[0] + "/metrics")[2].decode()
    counters = "cairn_router_streams_interrupted", "cairn_router_retries"
    print(*(line for line in page.splitlines() if line.startswith(counters) and not line.endswith(" 0")), sep="\n")
    assert not wrong, "\n".join(map(str, wrong))
    assert metric(pool.cluster.router_urls[0], "cairn_router_kept_bytes") == 0


def test_answer_goes_on_after_its_engine_is_killed(pool: Pool) -> None:
    def kill(port: int) -> None:
        next(engine for engine in pool.engines if engine.port == port).kill()

    before = metric(pool.cluster.router_urls[0], "cairn_router_streams_interrupted_total")
    assert pool.interrupted("emoji", 4, kill) == pool.whole["emoji"]
    assert metric(pool.cluster.router_urls[0], "cairn_router_streams_interrupted_total") == before + 1
    wait_until("one engine's end", lambda: sum(engine.alive() for engine in pool.engines) == 1)
