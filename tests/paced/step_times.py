"""Measures the time of a training step behind Cairn and behind the router that trainers use with this engine. See docs/training.md."""

import argparse
import asyncio
import statistics
import subprocess
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from client import get
from fixed_costs import fixed_costs
from paced_engines import KINDS, Engine, deployment
from testkit import Port, cairn_binary, wait_until
from trainers import ARGUMENTS, TRAINERS, Rollout, groups

# The command of each engine's usual router, and the policies that trainers choose.
OTHERS = {
    "sglang": (["sglang-router", "launch"], ["cache_aware", "manual --assignment-mode=min_group"]),
    "vllm": (["vllm-router"], ["consistent_hash", "sticky_least_loaded"]),
}
GROUP, PROMPT, TURNS, OUTPUT, RESULT, TOOL_S = 4, 2_000, 6, 100, 900, 1.0
CAPACITY = 100_000


@contextmanager
def started(name: str, arguments: argparse.Namespace, engines: Sequence[str]) -> Iterator[str]:
    port, metrics = Port(), Port()
    command = [str(cairn_binary()), "router", "--training", f"--listen={port}", f"--engine={','.join(engines)}"]
    if name != "cairn":
        program, *launch = OTHERS[arguments.engine][0]
        command = [str(arguments.compare_venv / program / "bin" / program), *launch, "--host=127.0.0.1", f"--port={port.number}"]
        command += ["--prometheus-host=127.0.0.1", f"--prometheus-port={metrics.number}", "--log-level=error"]
        command += ["--policy", *name.split(), "--worker-urls", *engines]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
        try:
            url = f"http://{port}"

            def is_ready() -> bool:
                return sum(bool(each["is_healthy"]) for each in get(f"{url}/workers").json()["workers"]) == len(engines)

            wait_until(f"{name} knows all engines", is_ready, ignore=(OSError,))
            yield url
        finally:
            process.kill()


async def step_seconds(kind: str, router: str, engines: Sequence[str], rollouts: Sequence[Rollout]) -> float:
    async with TRAINERS[kind](router, engines) as trainer:
        await trainer.pause(keeps=False)
        await trainer.flush()
        await asyncio.sleep(1.5)
        await trainer.resume()
        began = time.monotonic()
        await trainer.step(rollouts)
        assert not any(each.turns for each in rollouts)
        return time.monotonic() - began


def measure(arguments: argparse.Namespace, engines: Sequence[str], load: float) -> None:
    count = int(load * len(engines) * CAPACITY / (PROMPT + GROUP * TURNS * (OUTPUT + RESULT)))
    times: dict[str, list[float]] = defaultdict(list)
    with ExitStack() as stack:
        names = arguments.router or ["cairn", *OTHERS[arguments.engine][1]]
        routers = {name: stack.enter_context(started(name, arguments, engines)) for name in names}
        # The routers take turns, because paced engines follow the machine's speed.
        for step in range(arguments.steps):
            for name, router in routers.items():
                rollouts = groups(str(step), count, size=GROUP, prompt=PROMPT, turns=TURNS, output=OUTPUT, result=RESULT, tool_s=TOOL_S)
                times[name].append(round(asyncio.run(step_seconds(arguments.engine, router, engines, rollouts)), 1))
    for name in names:
        ratio = statistics.mean(times[name]) / statistics.mean(next(iter(times.values())))
        print(f"{arguments.engine}, {count * GROUP} rollouts, {name}: {times[name]} s, {ratio:.2f} times the first", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("engine", choices=KINDS)
    parser.add_argument("--engines", type=int, default=3)
    parser.add_argument("--steps", type=int, default=3)
    parser.add_argument("--load", type=float, nargs="+", default=[0.87, 2.61], help="tokens of all rollouts, as multiples of the caches")
    parser.add_argument("--router", action="append", help="cairn, or a policy of the other router with its flags; repeat for more")
    parser.add_argument("--compare-venv", type=Path, default=Path("target/peers-venv"))
    arguments = parser.parse_args()
    model = deployment(fixed_costs("qwen3-32b-bf16-2xh100"), capacity_tokens=CAPACITY, arguments=ARGUMENTS[arguments.engine])
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        engines = [Engine(arguments.engine, model, f"engine-{at}", Path(folder)) for at in range(arguments.engines)]
        for engine in engines:
            stack.callback(engine.stop)
            engine.wait()
        for load in arguments.load:
            measure(arguments, [engine.url for engine in engines], load)


if __name__ == "__main__":
    main()
