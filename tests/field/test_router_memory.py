"""A router's memory stays below the formula in docs/scale.md, whatever the number of cores and models."""

import json
import random
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import client
import pytest
from measured_role import MeasuredRole
from mock_engine import MockEngine, Reply
from testkit import cairn_binary, wait_until

ENTRIES = 150_000
LETTERS = "etaoinshrdlcumwfgypbvkjxqz"
TEMPLATE = "{% for m in messages %}<|start|>{{ m.role }}\n{{ m.content }}<|end|>\n{% endfor %}<|start|>assistant\n"
CACHE_MIB = 32
BODIES_MIB = 32
CLIENTS = 32


def planned_mib(cores: int, tokenizers: int) -> float:
    """The formula, with all memory for bodies in use."""
    encoding_threads = 8 + min(cores, 4)
    return 32 + cores + tokenizers * (200 + 16 * encoding_threads) + CACHE_MIB + 1.5 * BODIES_MIB


def write_tokenizer(directory: Path, letters: str = LETTERS, entries: int = ENTRIES) -> list[str]:
    """Writes a byte-level BPE, by default of the size of Qwen 3's. Returns its words."""
    shown = [*range(33, 127), *range(161, 173), *range(174, 256)]
    vocabulary = {chr(code): at for at, code in enumerate([*shown, *range(256, 512 - len(shown))])}
    merges, stems = [], ["\u0120"]
    for stem in stems:
        for letter in letters[: entries - len(vocabulary)]:
            vocabulary[stem + letter] = len(vocabulary)
            merges.append(f"{stem} {letter}")
            stems.append(stem + letter)

    plain = dict.fromkeys(("single_word", "lstrip", "rstrip", "normalized"), False)
    added = [{"id": entries + at, "content": text, "special": True, **plain} for at, text in enumerate(("<|start|>", "<|end|>"))]
    level = {"type": "ByteLevel", "add_prefix_space": False, "trim_offsets": True, "use_regex": True}
    model = {"type": "BPE", "vocab": vocabulary, "merges": merges}
    tokenizer = {"version": "1.0", "added_tokens": added, "pre_tokenizer": level, "decoder": level, "model": model}
    directory.mkdir()
    (directory / "tokenizer.json").write_text(json.dumps(tokenizer))
    (directory / "tokenizer_config.json").write_text(json.dumps({"chat_template": TEMPLATE}))
    return [stem[1:] for stem in stems[1:]]


@pytest.mark.parametrize(("cores", "models", "tokenizers"), [(2, 1, 1), (64, 4, 2)])
def test_router_memory_follows_the_formula(start, tmp_path, cores, models, tokenizers):
    """Each model has its own copy of a tokenizer's files. The conversations don't fit into `prompt_cache_bytes`."""
    names = [f"m{at}" for at in range(models)]
    for at, name in enumerate(names):
        words = write_tokenizer(tmp_path / name, LETTERS[at % tokenizers :] + LETTERS[: at % tokenizers])
    answer = Reply(200, {"choices": [{"index": 0, "message": {"role": "assistant", "content": "hello"}, "finish_reason": "stop"}]})
    engines = [MockEngine(name, routes={"/v1/chat/completions": lambda _: answer}) for name in names]
    settings = {
        "listen": "127.0.0.1:0",
        "metrics_listen": "127.0.0.1:0",
        "io_threads": cores,
        "tokenize_budget_ms": 30_000,
        "prompt_cache_bytes": CACHE_MIB << 20,
        "body_memory_bytes": BODIES_MIB << 20,
        "max_body_bytes": 1 << 20,
        "engine": [{"url": engine.url} for engine in engines],
        "pool": [{"name": name, "tokenizer": str(tmp_path / name)} for name in names],
    }
    router = start(MeasuredRole(cairn_binary(), "router", "router", settings, tmp_path))
    url = router.ready["http"]

    def loaded() -> int:
        return sum(pool["tokenizer_loaded"] for pool in client.get(f"{url}/cairn/status").json()["pools"])

    wait_until("the router has all tokenizers", lambda: loaded() == models)

    def converse(number: int) -> int:
        """Returns the highest memory after a turn."""
        rng, messages, peak = random.Random(number), [], 0
        # I/O threads encode the short messages, and other threads the long ones.
        for count in (200, 10_000, 200, 10_000, 200):
            messages.append({"role": "user", "content": " ".join(rng.choices(words, k=count))})
            assert client.post(f"{url}/v1/chat/completions", {"model": names[number % models], "messages": messages}).status == 200
            messages.append({"role": "assistant", "content": "hello"})
            engines[number % models].seen.clear()
            peak = max(peak, router.mib())
        return peak

    with ThreadPoolExecutor(CLIENTS) as clients:
        peak = max(clients.map(converse, range(3 * CLIENTS)))
    print(f"{cores} cores, {models} models, {tokenizers} tokenizers: {peak} MiB")
    assert router.metric("cairn_router_tokenize_degraded_total") == 0
    assert peak <= planned_mib(cores, tokenizers)


def write_tokenizer_of_lines(directory: Path) -> list[str]:
    """Writes a tokenizer that splits a text only at its lines, as Gemma's does. Returns its words."""
    # Loading a large one leaves free memory, which would hide the growth.
    entries = 8_000
    words = write_tokenizer(directory, entries=entries)
    file = directory / "tokenizer.json"
    tokenizer = json.loads(file.read_text())
    added = tokenizer["added_tokens"]
    added.append(added[0] | {"id": entries + 2, "content": "\n", "special": False})
    further = [token["content"] for token in added] + [f"<0x{byte:02X}>" for byte in range(256)]
    tokenizer["model"]["vocab"] |= {text: entries + at for at, text in enumerate(further)}
    tokenizer["normalizer"] = {"type": "Replace", "pattern": {"String": " "}, "content": "\u0120"}
    tokenizer["pre_tokenizer"] = {"type": "Split", "pattern": {"String": " "}, "behavior": "MergedWithPrevious", "invert": False}
    tokenizer["decoder"] = {"type": "Fuse"}
    tokenizer["model"]["byte_fallback"] = True
    file.write_text(json.dumps(tokenizer))
    return words


def new_words(words: list[str], rng: random.Random) -> str:
    """As in base64, nearly each word is new to the encoder's tables."""
    return " ".join(map(str.__add__, rng.choices(words, k=5_000), rng.choices(words, k=5_000)))


def new_lines(words: list[str], rng: random.Random) -> str:
    return "\n".join(" ".join(rng.choices(words[:500], k=600)) for _ in range(20))


@pytest.mark.parametrize(("write", "text"), [(write_tokenizer, new_words), (write_tokenizer_of_lines, new_lines)], ids=["words", "lines"])
def test_new_text_takes_bounded_memory(start, tmp_path, write, text):
    words, rng, engine = write(tmp_path / "m"), random.Random(1), MockEngine("m")
    settings = {
        "listen": "127.0.0.1:0",
        "tokenize_budget_ms": 30_000,
        "prompt_cache_bytes": 0,
        "engine": [{"url": engine.url}],
        "pool": [{"name": "m", "tokenizer": str(tmp_path / "m")}],
    }
    router = start(MeasuredRole(cairn_binary(), "router", "router", settings, tmp_path))
    url = router.ready["http"]
    status = f"{url}/cairn/status"
    wait_until("the router has the tokenizer", lambda: sum(pool["tokenizer_loaded"] for pool in client.get(status).json()["pools"]))

    def send() -> int:
        prompt = text(words, rng)
        assert client.post(f"{url}/v1/completions", {"model": "m", "prompt": prompt, "max_tokens": 1}).status == 200
        engine.seen.clear()
        return router.mib()

    sizes = [send() for _ in range(400)]
    assert "reference encoder" not in client.get(status).json()["pools"][0]["tokenizer"]
    assert max(sizes) - sizes[10] <= 48, sizes[::40]
