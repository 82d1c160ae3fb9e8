"""Paced engines behind an index, an agent and a router, and loads for them.

    with Fleet("vllm", [deployment("llama-8b-bf16-1xh100")] * 2, folder) as fleet:
        for reply in fleet.conversations(users=8, turns=5, first_tokens=30_000, output_tokens=100):
            print(reply.ttft_s, reply.tpot_s, reply.decision)
"""

import copy
import json
import random
import subprocess
import time
import uuid
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self

import client
from paced_engines import MODEL, TOKENIZER, Deployment, Engine
from pacing import words
from roles import Role, Settings
from testkit import Port, cairn_binary, check_no_rejected_events, wait_until

WORD_IDS = words(TOKENIZER)
WORDS = {number: word for word, number in WORD_IDS.items()}
# A bound against hangs. In overload, a request may wait for minutes.
RESPONSE_SECONDS = 900


def tokens(seed: int | str, count: int) -> list[int]:
    """A prompt of words. Those of different seeds share no prefix, except for a token by chance."""
    return random.Random(seed).choices(list(WORDS), k=count)


class Rejected(Exception):
    """A response with another status than 200."""

    def __init__(self, status: int, text: str) -> None:
        super().__init__(f"status {status}: {text}")
        self.status = status


@dataclass(frozen=True)
class Reply:
    """A complete response, as its client saw it."""

    request_id: str
    # By `time.monotonic`.
    sent_at: float
    # None if the response wasn't streamed.
    ttft_s: float | None
    e2e_s: float
    prompt_tokens: int
    cached_tokens: int
    output: list[int]
    # The router's entry of /cairn/decisions.
    decision: Any

    @property
    def tpot_s(self) -> float | None:
        return None if self.ttft_s is None or len(self.output) < 2 else (self.e2e_s - self.ttft_s) / (len(self.output) - 1)

    @property
    def chosen(self) -> Any:
        """The decision's terms for the worker that got the request."""
        return next(each for each in self.decision["candidates"] if each["worker"] == self.decision["chosen"])


class Fleet:
    """One engine for each deployment. `router` has further settings of the router, and `directory` those of the agent's
    directory, in which the engines have the revision `v1`. Logs are in `folder`. `stop` fails if the agent has rejected an event."""

    def __init__(
        self, kind: str, deployments: Sequence[Deployment], folder: Path, router: Settings | None = None, directory: Settings | None = None
    ) -> None:
        if not deployments:
            raise ValueError("a fleet needs at least one deployment")
        self.folder = folder.resolve()
        # SGLang's events lack the states and windows of a hybrid model.
        self._claims = {"hybrid" if kind == "sglang" and each.layers else "exact" for each in deployments}
        self.folder.mkdir(parents=True, exist_ok=True)
        with ExitStack() as self._processes:
            self.engines: list[Engine] = []
            for number, deployment in enumerate(deployments, 1):
                self.engines.append(Engine(kind, deployment, f"engine-{number}", self.folder))
                self._processes.callback(self.engines[-1].stop)
            for engine in self.engines:
                engine.wait()
            port = Port()
            self._processes.callback(port.release)
            self.index = str(port)
            data = self.folder / f"data-{port.number}"
            index = {"cluster": "paced", "listen": self.index, "advertise": self.index, "data_dir": str(data / "index")}
            self._start("index", {**index, **({"feature_level_delay_s": 0} if directory else {})})
            sections = [{"url": engine.url, **({"revision": "v1"} if directory else {})} for engine in self.engines]
            agent = {"data_dir": str(data / "agent"), "index": [f"http://{self.index}"], "engine": sections}
            started = self._start("agent", {**agent, **({"directory": [directory]} if directory else {})})
            self._start_router(router or {})
            self._processes.callback(check_no_rejected_events, started.ready["ops"])
            self._processes = self._processes.pop_all()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def stop(self) -> None:
        self._processes.close()

    def restart_router(self, settings: Settings | None = None) -> None:
        """Replaces the router by one that has learned nothing. The engines keep their caches."""
        self._router.stop()
        self._start_router(settings or {})

    def with_further_router(self, settings: Settings) -> Self:
        """The same fleet, seen through one more router."""
        further = copy.copy(self)
        further._start_router(settings, "router-2")
        return further

    def get(self, path: str) -> Any:
        """A JSON page of the router, such as /cairn/status."""
        response = client.get(self.url + path)
        if response.status != 200:
            raise Rejected(response.status, response.body.decode(errors="replace"))
        return response.json()

    def eligible(self) -> list[str]:
        """The URLs of the engines that get requests."""
        return [worker["engine_url"] for worker in self.get("/cairn/status")["workers"] if worker["eligible"]]

    def drain(self, engine: Engine, *options: str) -> None:
        subprocess.run([cairn_binary(), "drain", engine.url, "--index", self.index, *options], check=True)

    def cached_tokens(self, prompt: list[int]) -> int:
        """The longest prefix that the router knows to be cached on an engine."""
        explained = client.post(f"{self.url}/cairn/explain", {"model": MODEL, "prompt": prompt}).json()
        return max(int(candidate["gpu_tokens"]) for candidate in explained["candidates"])

    def send(
        self, prompt: list[int], output_tokens: int, *, stream: bool = True, chat: bool = False, headers: Mapping[str, str] | None = None
    ) -> Reply:
        """Sends a prompt of `tokens` through the router: as ids, or as the text of a chat, whose tokenization costs the engine CPU time."""
        body: dict[str, Any] = {"model": MODEL, "max_tokens": output_tokens, "stream": stream}
        body |= {"messages": [{"role": "user", "content": "".join(map(WORDS.__getitem__, prompt))}]} if chat else {"prompt": prompt}
        if stream:
            body["stream_options"] = {"include_usage": True}
        path, data, request_id = "/v1/chat/completions" if chat else "/v1/completions", json.dumps(body), uuid.uuid4().hex
        text, usage, ttft_s = "", None, None
        with closing(client.connect(self.url, RESPONSE_SECONDS)) as connection:
            sent_at = time.monotonic()
            connection.request("POST", path, data, {"content-type": "application/json", "x-request-id": request_id, **(headers or {})})
            response = connection.getresponse()
            if response.status != 200:
                raise Rejected(response.status, response.read().decode(errors="replace"))
            for line in (line[6:] for line in response if line.startswith(b"data: {")) if stream else [response.read()]:
                event = json.loads(line)
                if "error" in event:
                    raise RuntimeError(f"the response ended with an error: {event}")
                usage = event.get("usage") or usage
                text += "".join(map(text_of, event["choices"]))
                if stream and text and ttft_s is None:
                    ttft_s = time.monotonic() - sent_at
            e2e_s = time.monotonic() - sent_at
        if usage is None:
            raise RuntimeError("the response ended without usage")
        cached = (usage.get("prompt_tokens_details") or {}).get("cached_tokens") or 0
        decision = wait_until("the decision is listed", lambda: self.get(f"/cairn/decisions?request_id={request_id}")["decisions"])[0]
        output = [WORD_IDS[f" {word}"] for word in text.split()]
        return Reply(request_id, sent_at, ttft_s, e2e_s, usage["prompt_tokens"], cached, output, decision)

    def conversations(
        self,
        *,
        users: int,
        turns: int,
        first_tokens: int,
        output_tokens: int,
        turn_tokens: int = 125,
        shared_tokens: int = 0,
        spread: float = 0,
        pause_s: float = 0,
        ramp_s: float = 0,
        seed: int = 1,
        stream: bool = True,
        chat: bool = False,
    ) -> list[Reply]:
        """Each user has one conversation, and joins within `ramp_s`. Returns the replies in the order of their requests.

        A first prompt has `shared_tokens` that all users share and `first_tokens` of its own. Each later one adds the output and
        `turn_tokens`, after a pause with the mean `pause_s`. Lengths vary evenly by the share `spread` in both directions.
        """
        shared = tokens(f"{seed}/shared", shared_tokens)

        def converse(user: int) -> list[Reply]:
            draw = random.Random(f"{seed}/{user}")

            def vary(mean: int) -> int:
                return max(1, round(mean * draw.uniform(1 - spread, 1 + spread)))

            prompt, replies = list(shared), []
            for turn in range(turns):
                time.sleep(pause_s * draw.expovariate(1) if turn else ramp_s * draw.random())
                prompt += tokens(f"{seed}/{user}/{turn}", vary(turn_tokens if turn else first_tokens))
                replies.append(self.send(prompt, vary(output_tokens), stream=stream, chat=chat))
                prompt += replies[-1].output
            return replies

        with ThreadPoolExecutor(users) as pool:
            return sorted((reply for replies in pool.map(converse, range(users)) for reply in replies), key=lambda reply: reply.sent_at)

    def _start(self, role: str, settings: Settings, name: str = "") -> Role:
        started = Role(cairn_binary(), role, name or role, settings, self.folder)
        self._processes.callback(started.stop)
        return started

    def _start_router(self, settings: Settings, name: str = "") -> None:
        self._router = self._start("router", {"listen": "127.0.0.1:0", "index": [f"http://{self.index}"], **settings}, name)
        self.url: str = self._router.ready["http"]

        def knows_all_caches() -> bool:
            workers = self.get("/cairn/status")["workers"]
            known = [each["engine_url"] for each in workers if each["eligible"] and each["claim"] in self._claims]
            return all(known.count(engine.url) == engine.ranks for engine in self.engines)

        wait_until("the router knows the caches of all engines", knows_all_caches)


def text_of(choice: Any) -> str:
    return choice.get("text") or (choice.get("delta") or choice.get("message") or {}).get("content") or ""
