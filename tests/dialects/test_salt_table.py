"""Compares the routers' table of salts with the Python and the Rust front end of each release in releases.txt.

Each request goes to the engine alone, which shows whether it obeys the salt. Then it goes through a router with two tenants. There it
must be rejected, or reach the scheduler with its tenant's salt. What the engine obeys must not be rejected.
`--full` tries more values of each field.
"""

import collections
import contextlib
import hashlib
import http.client
import json
from dataclasses import dataclass, field
from pathlib import Path

import pytest
import testkit
from front_ends import RELEASES, running
from model_folders import edit, write_text_model
from processes import MODEL, VLLM_DIR, Process, call, call_json, free_ports, operators, wait_until
from salt_cases import BODIES, CHAT, COMPLETIONS, MESSAGES, RESPONSES, Case, field_cases, listed_cases

pytestmark = pytest.mark.soak

TENANTS = "a", "b"
VALUES, MORE_VALUES = [None, True], [False, 0, 2, 0.5, "", "a", [], [1], {}, {"a": 1}]
SGLANG = "--model-path {folder} --device cpu --attention-backend torch_native --grammar-backend none --skip-server-warmup"
# The flags of each front end's servers. SGLang's Rust front end selects its code for chats by the parsers too.
SERVERS = {
    "vllm": {
        "text": "--model {folder} --max-model-len 32000 --enable-scale-out --enable-auto-tool-choice --tool-call-parser hermes",
        "embedding": "--model {folder} --max-model-len 32000 --runner pooling --convert embed",
        "classifier": "--model {folder} --max-model-len 32000 --runner pooling --convert classify",
    },
    "vllm_rust": {"text": "{folder} --data-parallel-rpc-port {other_port} --enable-scale-out --tool-call-parser hermes"},
    "sglang": {"text": f"{SGLANG} --tool-call-parser qwen", "embedding": f"{SGLANG} --is-embedding"},
    "sglang_rust": {
        "text": f"{SGLANG} --tool-call-parser qwen3_coder --reasoning-parser qwen3",
        "other-tool-parser": f"{SGLANG} --tool-call-parser qwen",
        "other-reasoning-parser": f"{SGLANG} --reasoning-parser deepseek-r1",
    },
}
# Paths that routers distrust although the front end obeys the salt in some requests.
DISTRUSTED = {"sglang_rust": {RESPONSES}}
# The least that every release serves, so that the tests can't pass with an engine that refuses everything.
SERVED = {
    "vllm": {CHAT, COMPLETIONS, RESPONSES, MESSAGES, "/inference/v1/generate", "/v1/embeddings", "/pooling", "/v1/score", "/v1/rerank"},
    "vllm_rust": {CHAT, COMPLETIONS, "/inference/v1/generate"},
    "sglang": {CHAT, COMPLETIONS, RESPONSES},
    "sglang_rust": {CHAT},
}


@dataclass
class Server:
    front_end: str
    name: str
    folder: Path
    port: int
    other_port: int
    router: str = ""
    variables: dict[str, str] = field(default_factory=dict)

    @property
    def url(self):
        return f"http://127.0.0.1:{self.port}"

    @property
    def arrivals(self):
        return self.folder.with_suffix(".jsonl")

    def write_model(self):
        write_text_model(VLLM_DIR / "model", self.folder)
        # vLLM makes decisions only with some architectures, and scores only with one label.
        changes = {"architectures": ["Qwen3ForCausalLM"], "model_type": "qwen3", "num_labels": 1}
        edit(self.folder / "config.json", lambda config: config | changes)

    def arguments(self):
        flags = f"{SERVERS[self.front_end][self.name]} --served-model-name {MODEL} --host 127.0.0.1 --port {self.port}"
        return [flag.format(folder=self.folder, other_port=self.other_port) for flag in flags.split()]

    def send(self, case, tenant=None):
        """The salts that reach the scheduler, and the response. Without a tenant, the request goes to the engine with a salt of its own."""
        url, body, headers = self.router, {"model": MODEL} | case.body, case.headers
        if tenant:
            headers = headers | {"authorization": f"Bearer {key_of(tenant)}"}
        else:
            url, body = self.url, body | {"cache_salt": "own"}
        known = self.arrivals.stat().st_size
        try:
            status, _, answer = call(url + case.path, body, headers)
        except http.client.IncompleteRead as cut:
            # Some streams have begun when the server notices that it has no model.
            status, answer = 200, cut.partial
        with self.arrivals.open() as file:
            file.seek(known)
            return {each["salt"] for each in map(json.loads, file) if not is_probe(each)}, status, answer.decode(errors="replace")


def is_probe(arrival):
    return arrival["max_tokens"] in (0, 1) and len(arrival["ids"]) < 40


def key_of(tenant):
    return hashlib.sha256(tenant.encode()).hexdigest()


@contextlib.contextmanager
def router_of(server):
    directory = server.folder.with_name(f"{server.name}-router")
    directory.mkdir()
    [port] = free_ports(1)
    settings = f'listen = "127.0.0.1:{port}"\ntokenizer = "{server.folder}"\n{operators(directory)}[[engine]]\nurl = "{server.url}"\n'
    for tenant in TENANTS:
        (directory / tenant).write_text(key_of(tenant))
        settings += f'[[tenant]]\nname = "{tenant}"\napi_key_file = "{directory / tenant}"\n'
    (directory / "router.toml").write_text(settings)
    process = Process("router", [testkit.cairn_binary(), "router", "--config", directory / "router.toml"], directory)
    try:
        server.router = f"http://127.0.0.1:{port}"
        wait_until("the engine is in its pool", lambda: any(each["pool"] for each in call_json(server.router + "/cairn/status")["workers"]))
        wait_until("the router has read the settings", lambda: server.send(Case(CHAT, "plain", BODIES[CHAT]), "a")[1] != 503)
        yield
    finally:
        process.kill()


@pytest.fixture(scope="module", params=RELEASES)
def release(request):
    return request.param


@contextlib.contextmanager
def servers_of(release, front_end, directory):
    servers = {name: Server(front_end, name, directory / name, *free_ports(2)) for name in SERVERS[front_end]}
    with running(release, front_end, list(servers.values()), directory), contextlib.ExitStack() as stack:
        for server in servers.values():
            stack.enter_context(router_of(server))
        yield servers


@pytest.fixture(scope="module")
def python(release, tmp_path_factory):
    with servers_of(release, release.partition("-")[0], tmp_path_factory.mktemp(f"{release}-python")) as servers:
        yield servers


@pytest.fixture(scope="module")
def rust(release, tmp_path_factory):
    with servers_of(release, release.partition("-")[0] + "_rust", tmp_path_factory.mktemp(f"{release}-rust")) as servers:
        yield servers


@pytest.fixture(params=["python", "rust"])
def servers(request, release):
    return list(request.getfixturevalue(request.param).values())


def verdict(server, case):
    """What happens to a request. Faults are in capitals."""
    alone = server.send(case)[0]
    if not alone:
        return "the engine refuses it"
    (first, status, answer), (second, _, _) = (server.send(case, tenant) for tenant in TENANTS)
    if first or second:
        return "kept apart" if first and second and all(first | second) and first.isdisjoint(second) else "SHARED"
    if status == 400 and "salt_ignored" in answer:
        if alone != {"own"}:
            return "rejected"
        return "distrusted" if case.path in DISTRUSTED.get(server.front_end, ()) else "REJECTED WITHOUT A CAUSE"
    return "not routed" if status == 404 else f"OTHER RESPONSE {status} {answer[:200]}"


def check(servers, cases_of):
    verdicts = collections.defaultdict(list)
    for server in servers:
        for case in cases_of(server):
            verdicts[verdict(server, case)].append((server.name, case))
    paths = {name: {case.path for _, case in cases} for name, cases in verdicts.items()}
    for name, cases in verdicts.items():
        print(f"{name}: {len(cases)} at {sorted(paths[name])}")
    faults = {name: [f"{at}: {case}" for at, case in cases[:20]] for name, cases in verdicts.items() if name.split()[0].isupper()}
    assert not faults, json.dumps(faults, indent=1)
    assert paths["kept apart"] >= SERVED[servers[0].front_end]


def test_each_path_keeps_tenants_apart_or_is_rejected(servers):
    check(servers, lambda _: listed_cases())


def test_no_field_sheds_the_salt(servers, python, pytestconfig):
    values = VALUES + (MORE_VALUES if pytestconfig.getoption("full") else [])
    # A Rust front end doesn't describe itself. It imitates the Python one.
    described = {name: call_json(server.url + "/openapi.json") for name, server in python.items()}

    def cases_of(server):
        paths = [path for path, body in BODIES.items() if server.send(Case(path, "plain", body))[0]]
        return [case for path in paths for case in field_cases(described.get(server.name, described["text"]), path, values)]

    check(servers, cases_of)
