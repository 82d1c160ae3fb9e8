"""Records paced vLLM behind round-robin, and compares replay's forecasts with live runs of the same load. See docs/record.md."""

import argparse
import json
import random
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

from fixed_costs import fixed_costs
from paced_engines import Deployment, deployment
from paced_fleet import Fleet, Reply, tokens
from testkit import cairn_binary

# The policy and the engines of each live run.
RUNS = {"recorded": ("round-robin", 3), "kv": ("kv", 3), "one-more": ("round-robin", 4)}
# TTFT and TPOT in milliseconds. Several pairs show that the result doesn't depend on a lucky one.
TARGETS = [(800, 60), (1200, 80), (2000, 120)]
POINTS_MAX = 5
PROFILE = fixed_costs("llama-70b-bf16-8xh100")
# Slow steps need little processor time.
SLOWDOWN = 4
CAPACITY_TOKENS = 200_000
CONVERSATIONS_PER_S = 0.7
TURNS = 4


def load(fleet: Fleet, seconds: float, seed: int) -> list[Reply]:
    """Conversations that begin at random. A turn contains the last answer, so it comes at its own time or after that answer."""
    began = time.monotonic()

    def converse(user: int, at: float) -> list[Reply]:
        draw, prompt, replies = random.Random(f"{seed}/{user}"), tokens("system", 500), []
        for turn in range(TURNS):
            if at >= seconds:
                break
            time.sleep(max(0, began + at - time.monotonic()))
            prompt += tokens(f"{seed}/{user}/{turn}", draw.randint(200, 1800) if turn else draw.randint(1000, 7000))
            replies.append(fleet.send(prompt, draw.randint(20, 80)))
            prompt += replies[-1].output
            at += draw.uniform(10, 30)
        return replies

    starts, users = random.Random(seed), round(seconds * CONVERSATIONS_PER_S)
    with ThreadPoolExecutor(users) as pool:
        conversations = pool.map(converse, range(users), [starts.uniform(0, seconds) for _ in range(users)])
        return [reply for replies in conversations for reply in replies]


def run_live(name: str, folder: Path, seconds: float, seed: int) -> None:
    """Writes the TTFT and TPOT of all requests to NAME.json."""
    policy, engines = RUNS[name]
    timing = {cost: SLOWDOWN * value for cost, value in deployment(PROFILE).timing.items()}
    with Fleet("vllm", [Deployment(timing, CAPACITY_TOKENS)] * engines, folder / name, {"policy": policy}) as fleet, ExitStack() as stack:
        if name == "recorded":
            options = ["--router", fleet.url, "--output", str(folder / "trace.jsonl"), "--duration", "24h"]
            recorder = stack.enter_context(subprocess.Popen([cairn_binary(), "record", *options], stderr=subprocess.PIPE, text=True))
            stack.callback(recorder.wait)
            stack.callback(recorder.terminate)
            assert recorder.stderr is not None
            if not (line := recorder.stderr.readline()).startswith("recording"):
                raise SystemExit(line)
        replies = load(fleet, seconds, seed)
    (folder / f"{name}.json").write_text(json.dumps([[reply.ttft_s, reply.tpot_s] for reply in replies]))


def forecast(name: str, folder: Path, ttft_ms: int, tpot_ms: int) -> float:
    """The percentage in time. Replay knows the engines only from the recording."""
    policy, engines = RUNS[name]
    options = f"--policies {policy} --engines {engines} --slo-ttft {ttft_ms}ms --slo-tpot {tpot_ms}ms --no-sizing --json"
    report = json.loads(subprocess.check_output([cairn_binary(), "replay", "--trace", folder / "trace.jsonl", *options.split()]))
    shares: list[float] = [run["goodput"]["request_share"] for run in report["runs"]]
    return 100 * sum(shares) / len(shares)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path, help="for the trace, results and logs; live runs with results there aren't repeated")
    parser.add_argument("--seconds", type=float, default=600)
    parser.add_argument("--seed", type=int, default=1)
    args = parser.parse_args()
    for name in RUNS:
        if not (args.folder / f"{name}.json").exists():
            run_live(name, args.folder, args.seconds, args.seed)
    errors = []
    for name in RUNS:
        times = json.loads((args.folder / f"{name}.json").read_text())
        for ttft_ms, tpot_ms in TARGETS:
            live = 100 * sum(1e3 * ttft <= ttft_ms and 1e3 * tpot <= tpot_ms for ttft, tpot in times) / len(times)
            errors.append(forecast(name, args.folder, ttft_ms, tpot_ms) - live)
            print(f"{name}, {ttft_ms} and {tpot_ms} ms: {live:.1f} % of {len(times)} in time, forecast {errors[-1]:+.1f} points")
    if max(map(abs, errors)) > POINTS_MAX:
        raise SystemExit(f"a forecast is wrong by more than {POINTS_MAX} points")


if __name__ == "__main__":
    main()
