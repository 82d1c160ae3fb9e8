"""Peer fetch on real vLLM with P/D disaggregation, with the manual's flags and what a CPU needs.

With bfloat16, rounding changes this model's answers even after a local hit, so the engines compute in float32. The policy `round-robin`
disaggregates each request, and sends the turns of a conversation to both prefill engines.
"""

import itertools
import json
import os
import signal
import subprocess
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import testkit
from engine_commands import documented
from load import tokens
from paced_engines import need_vllm_release
from processes import MODEL, Engine, call_json, free_ports, wait_until
from test_vllm_directory import kill

pytestmark = [pytest.mark.soak, pytest.mark.part("real-newest")]
# The answer in a conversation completes a block. Other answers are only compared.
ANSWER_TOKENS = 40
COMPARED_TOKENS = 8
SEEDS = itertools.count(7_000)
# The index is taken to have all events once it hasn't changed for this time.
QUIET_SECONDS = 1.0
Start = Callable[[Any], Any]


@dataclass(frozen=True)
class Peer:
    engine: Engine
    role: str
    port: int


@dataclass(frozen=True)
class Turn:
    prompt_tokens: int
    predicted: int
    cached: int
    answer: list[int]
    decision: dict[str, Any]

    @property
    def source(self) -> str | None:
        """The URL of the engine from which tokens were expected."""
        peer = self.decision["peer"]
        return peer["worker"].partition("#")[0] if peer and not peer["opens_session"] else None


def start_peer(start: Start, directory: Path, name: str, role: str, **settings: object) -> Peer:
    need_vllm_release(0, 36)
    kv_role = {"prefill": "kv_producer", "decode": "kv_consumer"}[role]
    [command] = (each for each in documented() if each.place == "disaggregation.md" and "p2p" in str(each) and kv_role in str(each))
    transfer = json.loads(command.value("--kv-transfer-config"))
    nixl, tier = transfer["kv_connector_extra_config"]["connectors"]
    transfer["kv_buffer_device"] = nixl["kv_buffer_device"] = "cpu"
    port, side_channel = free_ports(2)
    tier["kv_connector_extra_config"] |= {"cpu_bytes_to_use": 256 << 20, **settings}
    tier["kv_connector_extra_config"]["secondary_tiers"][0] |= {"host": "127.0.0.1", "port": port}
    arguments = ["--kv-transfer-config", json.dumps(transfer), "--dtype", "float32"]
    env = {"VLLM_NIXL_SIDE_CHANNEL_HOST": "127.0.0.1", "VLLM_NIXL_SIDE_CHANNEL_PORT": str(side_channel), "VLLM_SERVER_DEV_MODE": "0"}
    return Peer(start(Engine(name, directory, kv_mib=128, arguments=arguments, env=env)), role, port)


def body(prompt: object, **more: object) -> dict[str, object]:
    return {
        "model": MODEL,
        "prompt": prompt,
        "max_tokens": COMPARED_TOKENS,
        "temperature": 0,
        "ignore_eos": True,
        "return_token_ids": True,
    } | more


class Fleet:
    def __init__(self, start: Start, peers: list[Peer]) -> None:
        options = [
            word for peer in peers for word in ("--engine", peer.engine.wait().url, "--role", peer.role, "--peer-port", str(peer.port))
        ]
        small = ["--port", "0", "--routers", "1", "--index-nodes", "1", "--policy", "round-robin"]
        self.ready = start(testkit.Role("up", *options, *small, "--peer-fetch")).ready
        [self.router] = self.ready["routers"]
        self.decode = peers[-1].engine
        self.turns: list[Turn] = []

    def run(self, *arguments: str) -> str:
        return subprocess.run([testkit.cairn_binary(), *arguments], capture_output=True, text=True, check=False).stdout

    def drain(self, engine: Engine) -> None:
        self.run("drain", engine.url, "--index", self.ready["index"][0])
        wait_until("the drain", lambda: not self.is_eligible(engine))

    def is_eligible(self, engine: Engine) -> bool:
        workers = call_json(self.router + "/cairn/status")["workers"]
        return any(worker["eligible"] for worker in workers if worker["engine_url"] == engine.url)

    def settle(self) -> None:
        last = [(None, 0.0)]

        def is_quiet() -> bool:
            applied = call_json(self.router + "/cairn/status")["view"]["applied_index"]
            if applied != last[0][0]:
                last[0] = applied, time.monotonic()
            return time.monotonic() - last[0][1] >= QUIET_SECONDS

        wait_until("a quiet index", is_quiet)

    def ask(self, prompt: list[int], **more: object) -> Turn:
        """Sends a request through the router, and compares its answer with a cold one."""
        response = call_json(self.router + "/v1/completions", body(prompt, **more))
        [decision] = call_json(self.router + "/cairn/decisions?limit=1")["decisions"]
        [row] = (row for row in decision["candidates"] if row["worker"] == decision["chosen"])
        peer = decision["peer"]
        predicted = row["gpu_tokens"] + row["cpu_tokens"] + (peer["tokens"] if peer and not peer["opens_session"] else 0)
        cached = (response["usage"].get("prompt_tokens_details") or {}).get("cached_tokens") or 0
        answer = response["choices"][0]["token_ids"]
        cold = call_json(self.decode.url + "/v1/completions", body(prompt, cache_salt=uuid.uuid4().hex))
        assert answer[:COMPARED_TOKENS] == cold["choices"][0]["token_ids"]
        print(f"{len(prompt)} tokens on {decision['chosen']}, decode {decision['decode']}: predicted {predicted}, cached {cached}, {peer}")
        return Turn(len(prompt), predicted, cached, answer, decision)

    def turn(self, prompt: list[int], **more: object) -> Turn:
        """Like `ask`, and the prediction must hold."""
        self.settle()
        turn = self.ask(prompt, **more)
        assert abs(turn.predicted - turn.cached) <= 0.02 * turn.prompt_tokens
        self.turns.append(turn)
        return turn

    def talk(self, turns: int) -> None:
        prompt = tokens(next(SEEDS), 1_000)
        for _ in range(turns):
            prompt = prompt + self.turn(prompt, max_tokens=ANSWER_TOKENS).answer + tokens(next(SEEDS), 100)

    def cached_at(self, engine: Engine, length: int = 1_000) -> list[int]:
        """A prompt of which only this engine has the beginning."""
        prompt = tokens(next(SEEDS), length)
        call_json(engine.url + "/v1/completions", body(prompt, max_tokens=1))
        return prompt + tokens(next(SEEDS), 50)


@contextmanager
def fleet_of(start: Start, peers: list[Peer]) -> Iterator[Fleet]:
    try:
        fleet = Fleet(start, peers)
        yield fleet
        error, prompts = (sum(abs(each.predicted - each.cached) for each in fleet.turns), sum(each.prompt_tokens for each in fleet.turns))
        print(f"{len(fleet.turns)} requests, {sum(bool(each.source) for each in fleet.turns)} fetches, error {error} of {prompts} tokens")
    finally:
        for peer in peers:
            if peer.engine.alive():
                kill(peer.engine)


def test_prefill_engines_fetch_and_survive_their_peers(start: Start, tmp_path: Path) -> None:
    peers = [start_peer(start, tmp_path, name, name.partition("-")[0]) for name in ("prefill-1", "prefill-2", "decode")]
    first, second, decode = (peer.engine for peer in peers)
    with fleet_of(start, peers) as fleet:
        fleet.talk(5)
        assert all(turn.decision["decode"] for turn in fleet.turns)
        # Only the decode engine has the last answer.
        from_decode = [(before, turn) for before, turn in itertools.pairwise(fleet.turns) if turn.source == decode.url]
        assert from_decode and all(turn.cached > before.prompt_tokens for before, turn in from_decode)
        assert f"tokens are fetched from worker {decode.url}" in fleet.run("explain", "--router", fleet.router, "--last")
        assert decode.url in fleet.run("report", "--router", fleet.router).partition("FETCHED FROM PEER")[2]

        fleet.drain(first)

        def connect_and_fetch() -> None:
            assert fleet.turn(fleet.cached_at(first)).decision["peer"]["opens_session"]
            turn = fleet.turn(fleet.cached_at(first))
            assert (turn.source, turn.cached) == (first.url, 992)

        connect_and_fetch()
        assert fleet.turn(fleet.cached_at(first), cache_salt="other").cached == 0
        # The peer has the last token too.
        assert fleet.turn(fleet.cached_at(first, 1_024)[:1_024]).cached >= 992
        # The decode engine serves these alone.
        assert [fleet.turn(fleet.cached_at(first), n=2, temperature=1e-6).cached for _ in range(2)][-1] == 992
        prompts = [fleet.cached_at(first) for _ in range(4)]
        fleet.settle()
        call_json(fleet.router + "/v1/completions", body(prompts, max_tokens=1))
        [decision] = call_json(fleet.router + "/cairn/decisions?limit=1")["decisions"]
        assert not decision["peer"] and not any(row["peer_tokens"] for row in decision["candidates"])

        kill(second)
        wait_until("the router to miss the engine", lambda: not fleet.is_eligible(second))
        second.start()
        second.wait()
        wait_until("the restarted engine", lambda: fleet.is_eligible(second))
        connect_and_fetch()

        # In both cases, the router hasn't noticed the failure yet.
        frozen = fleet.cached_at(first)
        fleet.settle()
        with stopped(first):
            began = time.monotonic()
            assert fleet.ask(frozen).source == first.url
            print(f"a frozen peer: served after {time.monotonic() - began:.1f} s")
        wait_until("the thawed engine", lambda: is_healthy(fleet, first))
        for _ in range(2):
            prompt = fleet.cached_at(first)
            fleet.settle()
            fleet.ask(prompt)
        killed = fleet.cached_at(first)
        fleet.settle()
        kill(first)
        assert fleet.ask(killed).cached == 0


def is_healthy(fleet: Fleet, engine: Engine) -> bool:
    workers = call_json(fleet.router + "/cairn/status")["workers"]
    return any(worker["health"] == "healthy" for worker in workers if worker["engine_url"] == engine.url)


@contextmanager
def stopped(engine: Engine) -> Iterator[None]:
    os.killpg(engine.child.pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.killpg(engine.child.pid, signal.SIGCONT)


def test_predictions_follow_chunks_and_prompt_only_offloading(start: Start, tmp_path: Path) -> None:
    """The second prefill engine has smaller chunks than the others."""
    large = {"blocks_per_chunk": 8, "offload_prompt_only": True}
    settings = {"prefill-1": large, "prefill-2": {}, "decode": large}
    peers = [start_peer(start, tmp_path, name, name.partition("-")[0], **own) for name, own in settings.items()]
    _, odd, decode = (peer.engine for peer in peers)
    with fleet_of(start, peers) as fleet:
        fleet.talk(3)
        fleet.drain(odd)
        turns = [fleet.turn(fleet.cached_at(decode)) for _ in range(2)]
        assert (turns[-1].source, turns[-1].cached) == (decode.url, 768)
        # The decode engine's GPU has 1,024 tokens of this prompt, which are four chunks.
        prompt = tokens(next(SEEDS), 1_000)
        prompt += call_json(decode.url + "/v1/completions", body(prompt, max_tokens=ANSWER_TOKENS))["choices"][0]["token_ids"] + tokens(
            next(SEEDS), 50
        )
        assert fleet.turn(prompt).cached == 768
        assert fleet.turn(fleet.cached_at(odd)).decision["peer"] is None
        assert not any(odd.url in (turn.source, turn.decision["chosen"].partition("#")[0]) for turn in fleet.turns if turn.source)
        findings = call_json(fleet.router + "/cairn/status")["findings"]
        assert [each["check"] for each in findings if each["check"].startswith(("peer", "prediction"))] == ["peer_chunks"]
        doctor = fleet.run("doctor", "--index", fleet.ready["index"][0], "--router", fleet.router)
        assert "blocks_per_chunk" in doctor, doctor
