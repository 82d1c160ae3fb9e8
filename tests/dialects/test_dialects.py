"""Sends generated requests through a router to the real API servers of each release in releases.txt.

The router must know the token ids that reach the scheduler, or say that it doesn't. The tenant's salt and class must arrive, or the router
must say that they don't. CAIRN_SEED selects other requests, and `--full` sends ten times as many.
"""

import collections
import contextlib
import hashlib
import json
import os
from dataclasses import dataclass
from pathlib import Path

import pytest
import testkit
from front_ends import RELEASES, running
from generated_bodies import PIXELS, Generator
from model_folders import write_text_model, write_vision_model
from processes import MODEL, VLLM_DIR, Process, call, call_json, free_ports, operators, wait_until
from testbed import Testbed

pytestmark = pytest.mark.soak

MODELS = {"text": write_text_model, "vision": write_vision_model}
APIS = {"chat": ("/v1/chat/completions", "max_tokens"), "messages": ("/v1/messages", "max_tokens")}
APIS["responses"] = ("/v1/responses", "max_output_tokens")
REQUESTS = 40
# The least share of the requests that an engine accepts, and of those without images whose ids the router knows.
ACCEPTED_MIN, EXACT_MIN = 0.6, 0.9
CLASSES = {"interactive": 10, "batch": -10}
HEADER_VARIABLE = "SGLANG_ENABLE_REQUEST_HEADER_OVERRIDES"


@dataclass
class Family:
    flags: str
    flags_of_model: dict[str, str]
    # Whether the lower priority goes first.
    low_first: bool
    # The releases that `cairn engine` simulates, from the oldest to the newest.
    simulated: list[str]
    # Whether `/tokenize` shows a tool's missing fields in other places than a chat does.
    tokenize_moves_nulls: bool = False


FAMILIES = {
    "vllm": Family(
        "--model {folder} --enable-auto-tool-choice --tool-call-parser hermes --scheduling-policy priority --max-model-len 32000",
        {"text": "--enable-scale-out", "vision": "--limit-mm-per-prompt.video 0 --mm-processor-cache-gb 0"},
        low_first=True,
        simulated=["0.32", "0.33"],
    ),
    "sglang": Family(
        "--model-path {folder} --device cpu --attention-backend torch_native --grammar-backend none --skip-server-warmup"
        " --enable-metrics --enable-priority-scheduling",
        {"text": "--reasoning-parser qwen3", "vision": ""},
        low_first=False,
        simulated=["0.5.23", "1.0.1"],
        tokenize_moves_nulls=True,
    ),
}


@dataclass
class Server:
    release: str
    model: str
    folder: Path
    port: int

    @property
    def url(self):
        return f"http://127.0.0.1:{self.port}"

    @property
    def family(self):
        return FAMILIES[self.release.partition("-")[0]]

    @property
    def arrivals(self):
        return self.folder.with_suffix(".jsonl")

    @property
    def variables(self):
        """Only one of the servers has the variable."""
        return {HEADER_VARIABLE: "1"} if self.model == "vision" else {}

    def write_model(self):
        MODELS[self.model](VLLM_DIR / "model", self.folder)

    def arguments(self):
        flags = f"{self.family.flags} {self.family.flags_of_model[self.model]} --served-model-name {MODEL} --host 127.0.0.1"
        return [flag.format(folder=self.folder) for flag in flags.split()] + ["--port", str(self.port)]


@contextlib.contextmanager
def running_servers(release, directory):
    """A release's server for each model."""
    servers = {model: Server(release, model, directory / model, *free_ports(1)) for model in MODELS}
    with running(release, release.partition("-")[0], list(servers.values()), directory):
        yield servers


def start_router(server, name, tokenizer, state, ignored_salt="accept"):
    """A router whose tenants have the names of their classes."""
    directory = server.folder.with_name(f"{server.model}-{name}")
    directory.mkdir()
    [port] = free_ports(1)
    settings = f'listen = "127.0.0.1:{port}"\ntokenizer = "{tokenizer or directory}"\ntokenize_budget_ms = 10000\n'
    settings += operators(directory)
    settings += f'[[engine]]\nurl = "{server.url}"\n[queue]\nengine_priorities = true\n'
    settings += "".join(f"classes.{tenant} = {number}\n" for tenant, number in CLASSES.items())
    settings += f'[[pool]]\nname = "{MODEL}"\nignored_salt = "{ignored_salt}"\n'
    for tenant in CLASSES:
        (directory / tenant).write_text(key_of(tenant))
        settings += f'[[tenant]]\nname = "{tenant}"\nclass = "{tenant}"\napi_key_file = "{directory / tenant}"\n'
    (directory / "router.toml").write_text(settings)
    process = Process("router", [testkit.cairn_binary(), "router", "--config", directory / "router.toml"], directory)
    url = f"http://127.0.0.1:{port}"
    wait_until(state, lambda: state in str(call_json(url + "/cairn/status")["pools"]))
    return process, url


def key_of(tenant):
    return hashlib.sha256(tenant.encode()).hexdigest()


def signed(tenant):
    return {"authorization": f"Bearer {key_of(tenant)}"}


@pytest.fixture
def today(tmp_path):
    with Testbed(testkit.cairn_binary(), testkit.cairn_binary(), tmp_path) as bed:
        yield bed


@pytest.fixture(scope="module", params=RELEASES)
def servers(request, tmp_path_factory):
    with running_servers(request.param, tmp_path_factory.mktemp(request.param)) as servers:
        yield servers


@pytest.fixture(scope="module")
def all_routers(servers):
    """For each model, one router has the tokenizer, and the other one asks the engine for ids."""
    urls = collections.defaultdict(dict)
    with contextlib.ExitStack() as stack:
        for model, server in servers.items():
            for name, tokenizer, state in ("own", server.folder, "token ids "), ("asking", None, "tokenizer.json"):
                process, urls[model][name] = start_router(server, name, tokenizer, state)
                stack.callback(process.kill)
        yield urls


@pytest.fixture(params=MODELS)
def server(request, servers):
    return servers[request.param]


@pytest.fixture
def routers(server, all_routers):
    return all_routers[server.model]


def send(server, router, api, body, tenant="interactive"):
    """What reaches the scheduler; `None` if the engine refuses the request."""
    path, limit = APIS[api]
    known = server.arrivals.stat().st_size
    status, _, answer = call(router + path, body, signed(tenant))
    with server.arrivals.open() as file:
        file.seek(known)
        # The router's own probes have a much lower limit. SGLang 0.5.23 lowers a response's a little.
        arrived = [arrival for arrival in map(json.loads, file) if arrival["max_tokens"] > body[limit] / 2]
    if not arrived:
        print(f"refused with status {status}: {answer[:300]}")
    return arrived[0] if arrived else None


def complete(api, body):
    return {"model": MODEL, APIS[api][1]: 77} | body


def may_change_the_start(body):
    """Engines move some instructions to the start. Of a body that it can't convert, the router has the ids of an earlier turn."""
    turns = body.get("messages") or body["input"]
    return isinstance(turns, list) and any(turn.get("role") in ("system", "developer") for turn in turns[1:])


def has_tool_without_description(body):
    return any("description" not in tool.get("function", tool) for tool in body.get("tools", []))


def difference(server, ours, theirs):
    """The texts around the first token that differs."""
    at = len(os.path.commonprefix([ours, theirs]))
    around = [{"model": MODEL, "tokens": ids[max(at - 20, 0) : at + 30]} for ids in (ours, theirs)]
    return "Cairn: {}\nengine: {}".format(*(call_json(server.url + "/detokenize", body) for body in around))


@pytest.mark.parametrize("api", APIS)
def test_token_ids_are_equal_or_flagged(server, routers, api, pytestconfig):
    generator = Generator(f"{os.environ.get('CAIRN_SEED', 1)} {server.model} {api}", has_images=server.model == "vision")
    count = REQUESTS * (10 if pytestconfig.getoption("full") else 1)
    results = {name: collections.Counter() for name in routers}
    for _ in range(count):
        body = complete(api, getattr(generator, api)())
        if not (arrived := send(server, routers["own"], api, body)):
            continue
        theirs, has_image = arrived["ids"], "pixmap" in json.dumps(body)
        for name, router in routers.items():
            if name == "asking" and server.family.tokenize_moves_nulls and has_tool_without_description(body):
                continue
            explained = call_json(f"{router}/cairn/explain?token_ids=true&endpoint={api}", body, headers=signed("batch"))
            [ours] = explained["token_ids"] or [[]]
            # The ids of a flagged prompt are those of its start.
            is_right = ours == theirs[: len(ours)] if explained["degraded"] else ours == theirs
            is_right |= explained["degraded"] == "unsupported" and may_change_the_start(body)
            results[name]["wrong" if not is_right else "image" if has_image else explained["degraded"] or "exact"] += 1
            if not is_right:
                print(name, explained["degraded"], json.dumps(body).replace(PIXELS, ""), difference(server, ours, theirs), sep="\n")
    print(server.release, server.model, api, results)
    assert not [name for name, found in results.items() if found["wrong"]], results
    found = results["own"]
    assert found.total() >= ACCEPTED_MIN * count, results
    assert found["exact"] >= EXACT_MIN * (found.total() - found["image"]), results
    [pool] = call_json(routers["own"] + "/cairn/status")["pools"]
    assert not pool["tokens_differ"], "the router took ids from the engine"


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("api", APIS)
def test_salt_and_priority_arrive_or_router_says_so(server, routers, api, stream):
    conversation = {"stream": stream} | ({"input": "Hello"} if api == "responses" else {"messages": [{"role": "user", "content": "Hello"}]})
    first, last = (send(server, routers["own"], api, complete(api, conversation), tenant) for tenant in CLASSES)
    findings = [found for found in call_json(routers["own"] + "/cairn/status")["findings"] if APIS[api][0] in found["problem"]]
    has_salt = bool(first["salt"] and last["salt"] and first["salt"] != last["salt"])
    process, strict = start_router(server, f"{api}-{stream}", server.folder, "token ids ", ignored_salt="reject")
    try:
        answer = call(strict + APIS[api][0], complete(api, conversation), signed("batch"))[2]
    finally:
        process.kill()
    assert has_salt != ("salt_ignored" in str(answer)), answer
    priorities = [arrived["priority"] for arrived in (first, last)]
    has_priority = priorities == [-number if server.family.low_first else number for number in CLASSES.values()]
    lacks_variable = not server.variables and any(HEADER_VARIABLE in found["change"] for found in findings)
    is_ignored = any(found["check"] == "priority_ignored" for found in findings)
    assert has_priority != (lacks_variable or is_ignored), (priorities, findings)


def simulated_release(server):
    """The newest release that `cairn engine` has, up to the server's."""
    family, _, version = server.release.partition("-")

    def number(text):
        return [int(part) for part in text.split(".")[:3]]

    return f"{family}-{[known for known in server.family.simulated if number(known) <= number(version)][-1]}"


def test_simulated_engine_has_the_same_token_ids(server, routers, today):
    engine = today.engine(model=MODEL, tokenizer=str(server.folder), events={"event_format": simulated_release(server)})
    generator = Generator(f"{os.environ.get('CAIRN_SEED', 1)} {server.model}", has_images=False, has_odd_schemas=False)
    compared = 0
    for _ in range(REQUESTS):
        body = complete("chat", generator.chat())
        if arrived := send(server, routers["own"], "chat", body):
            ours = call_json(engine.url + APIS["chat"][0], body | {"return_token_ids": True})["prompt_token_ids"]
            assert ours == arrived["ids"], f"{json.dumps(body)}\n{difference(server, ours, arrived['ids'])}"
            compared += 1
    assert compared >= ACCEPTED_MIN * REQUESTS
