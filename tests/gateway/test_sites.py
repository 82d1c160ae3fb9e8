"""The recipes of docs/sites.md, each in front of two clusters."""

import http.client
import json
import os
import secrets
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from types import SimpleNamespace

import client
import pytest
from monitors import Jaeger
from sites import CHAT, MODEL, Conversation, Sites
from testkit import wait_until

FRONTS = "cairn", "envoy", "nginx"
FAILOVER_SECONDS = 5


@pytest.fixture(scope="module")
def jaeger(tmp_path_factory):
    with ExitStack() as stack:
        yield Jaeger(tmp_path_factory.mktemp("jaeger"), stack) if os.environ.get("JAEGER_BIN") else None


@pytest.fixture(scope="module")
def sites(tmp_path_factory, jaeger):
    with ExitStack() as stack:
        yield Sites(tmp_path_factory.mktemp("sites"), stack, jaeger.otlp if jaeger else "")


@pytest.fixture(scope="module", params=FRONTS)
def front(request):
    return request.param


@pytest.fixture(scope="module")
def door(sites, front):
    with sites.front(front) as started:
        yield started


def begun_at(site, sites, door, header="x-session-id"):
    """A conversation whose first turn this site has served."""

    def begin():
        conversation = Conversation(sites, door, header=header)
        assert conversation.turn() == 0
        return conversation if conversation.places() == [site] else None

    return wait_until(f"a conversation begins at {site.name}", begin, pause=0)


def test_conversation_stays_at_its_site(sites, door):
    headers = "x-session-id", "x-claude-code-session-id"
    conversations = [(site, begun_at(site, sites, door, header)) for site in sites.both for header in headers * 2]
    for _ in range(4):
        for _, conversation in conversations:
            assert conversation.turn() > 0.9
    for site, conversation in conversations:
        assert conversation.places() == [site] * 5


def test_tenants_keep_their_caches_apart(sites, door):
    for site in sites.both:
        first = begun_at(site, sites, door)
        # The same prompt and session id lead to the same site.
        same, other = (Conversation(sites, door, tenant, like=first) for tenant in ("support", "research"))
        assert same.turn() > 0.9
        assert other.turn() == 0
        assert other.turn() > 0.9
        assert same.places() + other.places() == [site] * 3


def test_salt_of_a_client_reaches_the_site(sites, door):
    first = Conversation(sites, door)
    first.turn(cache_salt="a")
    assert Conversation(sites, door, like=first).turn(cache_salt="a") > 0.9
    assert Conversation(sites, door, like=first).turn(cache_salt="b") == 0


@pytest.mark.parametrize("key", [{}, {"authorization": f"Bearer {'0' * 64}"}], ids=["none", "unknown"])
def test_stranger_is_rejected_by_each_site(sites, door, key):
    for site in sites.both:
        conversation = begun_at(site, sites, door)
        body, headers = conversation.request()
        assert door.send(CHAT, body, {"x-session-id": headers["x-session-id"], **key}).status == 401
        assert door.send("/tokenize", {"model": MODEL, "prompt": "a"}, key).status == 401
        assert conversation.turn() > 0.9


def test_key_is_revoked_where_the_file_is_applied(sites, door):
    conversations = [begun_at(site, sites, door) for site in sites.both]
    file, old, new = sites.folder / "support.key", sites.keys["support"], secrets.token_hex(32)
    file.write_text(new)
    sites.keys["support"] = new
    for site, conversation in zip(sites.both, conversations, strict=True):
        assert conversation.send({"authorization": f"Bearer {old}"}).status == 200
        site.apply(sites.fleet)
        assert conversation.send({"authorization": f"Bearer {old}"}).status == 401
        assert conversation.turn() > 0.9


def test_class_of_a_client_reaches_the_site(sites, door):
    response_id = Conversation(sites, door).send({"x-cairn-class": "batch"}).json()["id"]
    [decision] = sites.origin_of(response_id).door.page(f"decisions?id={response_id}")["decisions"]
    assert '"class_name": "batch"' in json.dumps(decision)


def test_one_trace_spans_both_hops(sites, door, front, jaeger):
    if not jaeger:
        pytest.skip("set JAEGER_BIN")
    trace, caller = secrets.token_hex(16), secrets.token_hex(8)
    assert Conversation(sites, door).send({"traceparent": f"00-{trace}-{caller}-01"}).status == 200
    # The gateways pass the header on, and have no spans of their own.
    expected = ["engine.request", *["forward", "router.request"] * (2 if front == "cairn" else 1)]

    def reaches_the_caller():
        traces = client.get(f"{jaeger.url}/api/traces/{trace}").json()["data"] or []
        spans = {span["spanID"]: span for each in traces for span in each["spans"]}
        at, chain = next((key for key, span in spans.items() if span["operationName"] == "engine.request"), None), []
        while at in spans:
            chain.append(spans[at]["operationName"])
            at = spans[at]["references"][0]["spanID"]
        return chain if at == caller else None

    assert wait_until("Jaeger has the spans from the engine to the caller", reaches_the_caller, pause=0.2) == expected


def rest_of(stream):
    """What a client still reads, and whether the response then ends in order."""
    try:
        return stream.read(), True
    except (http.client.IncompleteRead, ConnectionError) as error:
        return getattr(error, "partial", b""), False


def timed_turn(died, second, conversation):
    """Takes a turn this long after a site has died. Returns the seconds that it took."""
    time.sleep(max(0, died + second - time.monotonic()))
    sent = time.monotonic()
    # The first bodies exceed Envoy's default buffer for retries.
    conversation.turn(user="x" * (1_100_000 if second == 0 else 1))
    return time.monotonic() - sent


@pytest.fixture(scope="module", params=[signal.SIGKILL, signal.SIGSTOP], ids=["killed", "hung"])
def outage(request, tmp_path_factory):
    """A site dies behind all fronts at once, since each death needs two new clusters."""
    with ExitStack() as stack:
        sites = Sites(tmp_path_factory.mktemp("outage"), stack)
        victim, survivor = sites.both
        doors = {front: stack.enter_context(sites.front(front)) for front in FRONTS}
        # Every second, each front gets a turn of one of the victim's conversations, and a new conversation.
        turns = [
            SimpleNamespace(front=front, second=second, conversation=conversation)
            for second in range(FAILOVER_SECONDS + 1)
            for front, door in doors.items()
            for conversation in (begun_at(victim, sites, door), Conversation(sites, door))
        ]
        streams = {
            front: stack.enter_context(begun_at(victim, sites, door).stream(max_tokens=10_000, ignore_eos=True))
            for front, door in doors.items()
        }

        victim.signal(request.param)
        died = time.monotonic()
        with ThreadPoolExecutor(len(turns)) as pool:
            for turn in turns:
                turn.seconds = pool.submit(timed_turn, died, turn.second, turn.conversation)
        is_hung = request.param == signal.SIGSTOP
        yield SimpleNamespace(sites=sites, victim=victim, survivor=survivor, doors=doors, turns=turns, streams=streams, is_hung=is_hung)


@pytest.mark.parametrize("kind", FRONTS)
def test_other_site_takes_over_within_five_seconds(outage, kind):
    turns = [turn for turn in outage.turns if turn.front == kind]
    seconds = [turn.seconds.result() for turn in turns]
    print(f"{kind}: the slowest response took {max(seconds):.1f} s")
    wait_until("the survivor has served all turns", lambda: all(outage.survivor.has_served(turn.conversation.ids[-1]) for turn in turns))
    assert max(seconds) < FAILOVER_SECONDS, seconds

    if kind == "cairn":
        for turn in turns[-2:]:
            [decision] = outage.doors[kind].page(f"decisions?id={turn.conversation.ids[-1]}")["decisions"]
            assert turn.second == FAILOVER_SECONDS and len(decision["request"]["attempts"]) == 1


def test_streams_end_as_cut_and_a_hung_site_returns(outage):
    for kind, stream in outage.streams.items():
        if kind == "nginx" and outage.is_hung:
            # It waits for `proxy_read_timeout`.
            continue
        rest, is_whole = rest_of(stream)
        assert b"[DONE]" not in rest and b'"finish_reason":"' not in rest, kind
        assert b'"code":"upstream_cut"' in rest if kind == "cairn" else not is_whole, (kind, rest[-300:])

    # The streams have ended, so the site may recover.
    if outage.is_hung:
        outage.victim.signal(signal.SIGCONT)
        for door in outage.doors.values():
            begun_at(outage.victim, outage.sites, door)
