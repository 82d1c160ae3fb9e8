"""Gives the same applications a fleet of each program, and compares what each application gets.

The applications send text, media or uploads, with or without streams, and directly or through Envoy. The engines are of any family.
Their steps are slow, so the input mostly waits. Only counts and large ratios matter, because other work on the machine slows the roles.
"""

import multiprocessing
import random
import statistics
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass

import client
import gateways
import pickers
from contents import TOKENIZER, prose
from difference import Case, Difference, Loss, Programs, facts_of
from families import CHAT, FAMILIES, GENERIC, VLLM, Family, Size, start_engine
from gateways import GATEWAYS, ROUTE_TIMEOUT_S, GatewaySite
from senders import AGENTS, CATALOGUE, CHATS, MAIN_KINDS, TABLE_TOKENS, UPLOADS, Sender, draw_main_sender, draw_other_senders
from testkit import tool, wait_until
from users import Results, Users

SECONDS = 20
# The lowest `max_silent_wait_ms` after which a held request gets a keep-alive by default.
SILENT_WAIT_S = 20
# Until a router has seen some prompts, it guesses the engines' speed.
WARM_UP_REQUESTS = 12
WARM_UP_TOKENS = 300, 2_000
CONTEXT_TOKENS = 4_096
# A deadline would reject the requests that agents make the router hold.
DEADLINES_MS = {CATALOGUE: [0, 3_000, 3_000], AGENTS: [0]}

# A sender is worse off beyond these limits. A count must also differ by this number of requests.
SERVED_RATIO_MIN = 0.6
ERRORS_RATIO_MAX = 2
ERROR_SHARE_MARGIN = 0.2
REQUESTS_MARGIN = 3
LATENCY_RATIO_MAX = 3
LATENCY_MARGIN_S = 3


@dataclass(frozen=True)
class Deployment:
    family: Family
    engines: int
    size: Size
    # Whether the agent's settings name the slots of engines that don't report them.
    are_slots_known: bool
    gateway: str
    deadline_ms: int
    body_timeout_ms: int
    # The first one sets the load.
    senders: list[Sender]

    def seconds(self) -> float:
        """Agents fill the working set, so the last user may be held until the gateway's timeout."""
        last_begin_s = max(sender.begin_s[1] for sender in self.senders)
        return last_begin_s + ROUTE_TIMEOUT_S + 2 if self.senders[0].kind == AGENTS else SECONDS


def draw_size(main: Sender, engines: int, draw: random.Random) -> Size:
    """Agents overfill the caches, and uploads may exceed the slots. Any other load fits."""
    if main.kind == AGENTS:
        return Size(64, main.users * main.prompt_tokens // 2, CONTEXT_TOKENS, 3e-4)
    if main.kind == CATALOGUE:
        return Size(32, 6 * TABLE_TOKENS, 32_768, 2e-4)
    if main.kind == UPLOADS:
        return Size(8, 50_000, CONTEXT_TOKENS, 2e-5)
    needed = main.users * (main.prompt_tokens + main.media_tokens + main.output_tokens)
    return Size(32 // engines, draw.choice([2, 3]) * needed // engines, CONTEXT_TOKENS, 2e-5)


def draw_deployment(seed: int) -> Deployment:
    """The lengths of the three lists have no common factor. So seven seeds in a row have each entry, and 105 have each combination."""
    family = FAMILIES[seed % len(FAMILIES)]
    gateway = GATEWAYS[seed % len(GATEWAYS)]
    kind = MAIN_KINDS[seed % len(MAIN_KINDS)]
    if kind == UPLOADS and not family.transcribes():
        kind = CHATS

    draw = random.Random(seed)
    main = draw_main_sender(kind, draw)
    engines = draw.choice([1, 1, 2]) if main.output_tokens > 8 else 1
    return Deployment(
        family=family,
        engines=engines,
        size=draw_size(main, engines, draw),
        are_slots_known=draw.random() < 0.8,
        gateway=gateway,
        deadline_ms=draw.choice(DEADLINES_MS.get(kind, [0, 0, 0, 10_000])),
        body_timeout_ms=draw.choice([4_000, 4_000, 30_000]),
        senders=[main, *draw_other_senders(main, draw)],
    )


def start(site: GatewaySite, deployment: Deployment) -> str:
    """Returns the URL for clients."""
    family = deployment.family
    engines = [start_engine(site, family, deployment.size) for _ in range(deployment.engines)]
    section = {}
    if deployment.are_slots_known and family.name in (VLLM, GENERIC):
        section["max_num_seqs"] = deployment.size.slots // family.ranks

    settings: dict[str, object] = {
        "tokenizer": str(TOKENIZER),
        "learn_speeds": True,
        "health_check_interval_ms": 2_000,
        "io_threads": 1,
        "drain_grace_ms": 0,
        "body_timeout_ms": deployment.body_timeout_ms,
        "queue": {"deadline_ms": deployment.deadline_ms, "max_silent_wait_ms": 1_000 * SILENT_WAIT_S},
    }
    if deployment.gateway == gateways.PICKER:
        settings["picker"] = pickers.PICKER
    router = site.cluster(engines, [section] * len(engines), **settings)
    wait_until("the router has a tokenizer", lambda: router.status()["pools"][0]["tokenizer_loaded"])
    url = site.entrance(deployment.gateway, router, engines)
    warm_up(url)
    return url


def warm_up(url: str) -> None:
    draw = random.Random(0)

    def is_served() -> bool:
        messages = [{"role": "user", "content": prose(draw.randint(*WARM_UP_TOKENS), draw)}]
        return client.post(url + CHAT, {"model": "m", "messages": messages, "max_tokens": 1, "stream": True}).status == 200

    # On a busy machine, an engine can fail its health checks for a moment.
    for _ in range(WARM_UP_REQUESTS):
        wait_until("an idle engine serves a request", is_served, pause=1)


def losses(new: Results, old: Results) -> Iterator[Loss]:
    served = len(new.served_s)
    old_served = len(old.served_s)
    kept = served / old_served if old_served else 1
    if kept < SERVED_RATIO_MIN and old_served - served >= REQUESTS_MARGIN:
        yield Loss("throughput", f"{served} requests are served, instead of {old_served}", kept)

    # An error is no loss if it only replaces a wait for the end of the input.
    margin = max(REQUESTS_MARGIN, ERROR_SHARE_MARGIN * old_served)
    if len(new.errors) >= ERRORS_RATIO_MAX * len(old.errors) + margin and served < old_served:
        yield Loss("errors", f"{dict(Counter(new.errors))}, instead of {dict(Counter(old.errors))}", kept)

    if min(served, old_served) >= REQUESTS_MARGIN:
        latency_s = statistics.median(new.served_s)
        old_latency_s = statistics.median(old.served_s)
        if latency_s > LATENCY_RATIO_MAX * old_latency_s + LATENCY_MARGIN_S:
            yield Loss("latency", f"the median latency is {latency_s:.1f} s, instead of {old_latency_s:.1f} s", old_latency_s / latency_s)


def facts_about(sender: Sender, deployment: Deployment) -> frozenset[str]:
    main = deployment.senders[0]
    conditions: dict[str, object] = {
        f"next to {main.kind}": sender != main,
        "media": sender.media,
        "no streams": not sender.is_streamed,
        "several ranks": deployment.family.ranks > 1,
        "deadline": deployment.deadline_ms,
    }
    return facts_of(sender.kind, deployment.family.name, deployment.gateway, when=conditions)


def summary(results: Results) -> str:
    return f"{len(results.served_s)} served in {statistics.median(results.served_s or [0]):.1f} s, errors {dict(Counter(results.errors))}"


def compare(programs: Programs, case: Case) -> list[Difference]:
    """Each case gets a process, because the users and fronts of several cases would wait for one interpreter's lock."""
    # A skip must be raised in this process.
    tool("envoy")
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        return pool.submit(compare_here, programs, case).result()


def compare_here(programs: Programs, case: Case) -> list[Difference]:
    deployment = draw_deployment(case.seed)
    (case.folder / "input.txt").write_text(f"{deployment}\n")

    # Both run at the same time, so other work on the machine slows both.
    with ExitStack() as stack, ThreadPoolExecutor(2) as pool:
        sites = []
        for name, program in ("new", programs.new), ("old", programs.old):
            (case.folder / name).mkdir()
            sites.append(stack.enter_context(GatewaySite(program, programs.new, case.folder / name)))
        urls = list(pool.map(lambda site: start(site, deployment), sites))
        new, old = pool.map(lambda url: Users(url, deployment.senders, f"{case.seed} {case.variant}").play(deployment.seconds()), urls)

    lines = [f"{sender}: new {summary(new[sender])}; old {summary(old[sender])}\n" for sender in deployment.senders]
    (case.folder / "results.txt").write_text("".join(lines))
    return [
        loss.of(str(sender), facts_about(sender, deployment)) for sender in deployment.senders for loss in losses(new[sender], old[sender])
    ]
