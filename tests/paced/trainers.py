"""The calls of two trainers, and rollouts for them."""

import asyncio
import importlib
import random
import sys
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, Self
from unittest import mock

import aiohttp
import typing_extensions
from paced_engines import MODEL, installation
from paced_fleet import tokens

# vLLM needs its flag for token ids, and SGLang its key for pauses.
KEY = "trainer"
ADMIN = {"authorization": f"Bearer {KEY}"}
ARGUMENTS = {"vllm": ["--enable-scale-out"], "sglang": [f"--admin-api-key={KEY}"]}


@dataclass
class Rollout:
    name: str
    ids: list[int]
    # For each turn that is left: the tokens to generate, the seconds of its tool, and the tokens of the tool's result.
    turns: list[tuple[int, float, int]]
    # The length and the finish reason of each response.
    responses: list[tuple[int, str]] = field(default_factory=list)


def groups(seed: str, count: int, *, size: int, prompt: int, turns: int, output: int, result: int, tool_s: float) -> list[Rollout]:
    """The rollouts of a group share their prompt. Lengths and times vary by half in both directions."""
    draw = random.Random(seed)

    def turn() -> tuple[int, float, int]:
        return round(output * draw.uniform(0.5, 1.5)), tool_s * draw.uniform(0.5, 1.5), round(result * draw.uniform(0.5, 1.5))

    return [Rollout(f"{seed}-{at}", tokens(f"{seed}/{at // size}", prompt), [turn() for _ in range(turns)]) for at in range(count * size)]


class Slime:
    """Makes the calls of slime and miles to SGLang. Neither is published as a package."""

    def __init__(self, router: str, engines: Sequence[str]) -> None:
        self.router, self.engines = router, engines
        self.http = aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0), timeout=aiohttp.ClientTimeout(900))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.http.close()

    async def post(self, url: str, body: object, session: str = "") -> Any:
        async with self.http.post(url, json=body, headers={"x-smg-routing-key": session} if session else ADMIN) as response:
            assert response.ok, f"{url}: {response.status} {await response.text()}"
            return await response.json() if response.content_type == "application/json" else None

    async def on_engines(self, path: str, **body: object) -> None:
        await asyncio.gather(*(self.post(engine + path, body) for engine in self.engines))

    async def generate(self, rollout: Rollout, count: int) -> tuple[list[int], str]:
        body = {"input_ids": rollout.ids, "sampling_params": {"max_new_tokens": count}}
        reply = await self.post(f"{self.router}/generate", body, rollout.name)
        return reply["output_ids"], reply["meta_info"]["finish_reason"]["type"]

    async def finish(self, rollout: Rollout) -> None:
        """slime doesn't end its sessions."""

    async def abort(self) -> None:
        await self.on_engines("/abort_request", abort_all=True)

    async def pause(self, keeps: bool) -> None:
        await self.on_engines("/pause_generation", mode="retract" if keeps else "abort")

    async def flush(self) -> None:
        await self.on_engines("/flush_cache?timeout=60")

    async def resume(self) -> None:
        await self.on_engines("/continue_generation")

    async def roll_out(self, rollout: Rollout) -> None:
        """Runs a rollout to its end, or until it is aborted. It then keeps its partial answer for the next step."""
        while rollout.turns:
            count, tool_s, result = rollout.turns[0]
            output, reason = await self.generate(rollout, count)
            rollout.responses.append((len(output), reason))
            rollout.ids += output
            if reason == "abort":
                rollout.turns[0] = (count - len(output), tool_s, result)
                return
            del rollout.turns[0]
            await asyncio.sleep(tool_s if rollout.turns else 0)
            rollout.ids += tokens(f"{rollout.name}/{len(rollout.turns)}", result)
        await self.finish(rollout)

    async def step(self, rollouts: Sequence[Rollout]) -> None:
        await asyncio.gather(*map(self.roll_out, rollouts))


class SkyRL(Slime):
    """Calls vLLM with SkyRL's own client."""

    def __init__(self, router: str, engines: Sequence[str]) -> None:
        super().__init__(router, engines)
        sys.path.append(str(installation("sglang") / "trainer"))
        # SkyRL is written for Python 3.12.
        with mock.patch("typing.TypedDict", typing_extensions.TypedDict):
            module = importlib.import_module("skyrl.backends.skyrl_train.inference_servers.remote_inference_client")
        self.client = module.RemoteInferenceClient(proxy_url=router, server_urls=list(engines), data_parallel_size=1, model_name=MODEL)

    async def __aexit__(self, *_: object) -> None:
        await asyncio.gather(self.client.teardown(), self.http.close())

    async def generate(self, rollout: Rollout, count: int) -> tuple[list[int], str]:
        batch = {"prompt_token_ids": [rollout.ids], "sampling_params": {"max_tokens": count}, "session_ids": [rollout.name]}
        reply = await self.client.generate(batch)
        return reply["response_ids"][0], reply["stop_reasons"][0]

    async def finish(self, rollout: Rollout) -> None:
        await self.client.finish_session(rollout.name)

    async def abort(self) -> None:
        await self.on_engines("/abort_requests")

    async def pause(self, keeps: bool) -> None:
        await self.client.pause("keep" if keeps else "abort")

    async def flush(self) -> None:
        await self.client.reset_prefix_cache(reset_running_requests=True)

    async def resume(self) -> None:
        await self.client.resume()


TRAINERS = {"vllm": SkyRL, "sglang": Slime}
