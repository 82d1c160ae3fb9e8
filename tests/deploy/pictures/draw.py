#!/usr/bin/env python3
"""Draws the pictures of the dashboard in docs/images: the data is that of a Prometheus that scrapes `cairn up` under load.

    tests/deploy/pictures/draw.py [--program target/quick/cairn] [--seconds 300]

After half of the time, one engine stops for a while. Needs Node.js, Chromium, pngquant, and the Prometheus of tests/setup.sh or in
PROMETHEUS_BIN."""

import argparse
import contextlib
import functools
import http.server
import json
import os
import pathlib
import random
import re
import shutil
import socket
import subprocess
import tempfile
import threading
import time
import urllib.request

HERE = pathlib.Path(__file__).resolve().parent
ROOT = HERE.parents[2]
CACHE = pathlib.Path.home() / ".cache" / "cairn"
IMAGES = ROOT / "docs" / "images"
WIDTH, CELL = 1360, 38
SCRAPE_SECONDS = 2
CONVERSATIONS = 24
# The rows that docs/monitoring.md shows.
SHOWN = ("is-it-serving", "which-engine-is-wrong")


def free_port():
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        return listener.getsockname()[1]


@contextlib.contextmanager
def running(*command, **options):
    process = subprocess.Popen(list(map(str, command)), stdin=subprocess.DEVNULL, text=True, **options)
    try:
        yield process
    finally:
        process.terminate()
        process.wait(30)


def post(url, body):
    request = urllib.request.Request(url, json.dumps(body).encode(), {"content-type": "application/json"})
    with urllib.request.urlopen(request, timeout=60) as response:
        return response.read()


def converse(number, routers, end):
    """Holds conversations with a common system prompt until the time `end`. Each question repeats the conversation so far."""
    draw = random.Random(number)
    words = "stone path ridge valley water north marker summit snow rain bridge forest hut map compass".split()
    text = lambda count: " ".join(draw.choices(words, k=count))  # noqa: E731
    while time.monotonic() < end:
        messages = [{"role": "system", "content": "You know every path in these hills. " * 60}]
        for _ in range(draw.randint(2, 8)):
            messages.append({"role": "user", "content": text(draw.randint(20, 400))})
            with contextlib.suppress(OSError):
                post(f"{draw.choice(routers)}/v1/chat/completions", {"model": "cairn-demo", "messages": messages, "stream": True})
            messages.append({"role": "assistant", "content": text(60)})
            time.sleep(draw.uniform(0.5, 3))
            if time.monotonic() > end:
                return


def build(output):
    """Bundles the page."""
    packages = CACHE / "pictures"
    packages.mkdir(parents=True, exist_ok=True)
    shutil.copy(HERE / "package.json", packages)
    subprocess.run(["npm", "install", "--silent", "--no-audit", "--no-fund", "--legacy-peer-deps", "--prefix", packages], check=True)
    subprocess.run([packages / "node_modules/.bin/esbuild", HERE / "page.tsx", "--bundle", "--jsx=automatic", "--loader:.ttf=empty", "--log-level=error",
                    '--define:process.env.NODE_ENV="production"', f"--outfile={output}/page.js"],
                   env=os.environ | {"NODE_PATH": str(packages / "node_modules")}, check=True)
    # Where Grafana's components look for icons.
    (output / "public").mkdir(exist_ok=True)
    (output / "public/build").unlink(missing_ok=True)
    (output / "public/build").symlink_to(packages / "node_modules/@grafana/ui/dist/public")
    (output / "index.html").write_text('<!doctype html><meta charset="utf-8"><link rel="stylesheet" href="page.css"><body style="margin: 0"><script src="page.js"></script>')


class Quiet(http.server.SimpleHTTPRequestHandler):
    def log_message(self, *_):
        pass


def screenshots(folder, prometheus, end, seconds):
    """A picture for each shown row of the dashboard, with the data of the last `seconds` before the Unix time `end`."""
    panels = json.loads((ROOT / "deploy/grafana/cairn.json").read_text())["panels"]
    rows = [panel for panel in panels if panel["type"] == "row"]
    tops = [row["gridPos"]["y"] for row in rows] + [max(panel["gridPos"]["y"] + panel["gridPos"]["h"] for panel in panels)]
    command = ["chromium", "--headless", "--disable-gpu", "--no-first-run", "--disable-background-networking", "--disable-component-update",
               "--disable-sync", "--hide-scrollbars", f"--user-data-dir={folder}/profile", "--virtual-time-budget=20000"]
    if os.geteuid() == 0:
        command.append("--no-sandbox")
    handler = functools.partial(Quiet, directory=folder)
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        page = f"http://127.0.0.1:{server.server_port}/?prometheus={prometheus}&end={end}&seconds={seconds}&scrape={SCRAPE_SECONDS}"
        IMAGES.mkdir(exist_ok=True)
        for number, row in enumerate(rows):
            name = re.sub(r"\W+", "-", row["title"].lower()).strip("-")
            if name not in SHOWN:
                continue
            height = (tops[number + 1] - tops[number]) * CELL + 8
            subprocess.run([*command, f"--window-size={WIDTH},{height}", f"--screenshot={folder}/{name}.png", f"{page}&row={number}"],
                           check=True, stderr=subprocess.DEVNULL)
            subprocess.run(["pngquant", "--force", "--nofs", "--speed=1", "--output", IMAGES / f"dashboard-{name}.png", "256", f"{folder}/{name}.png"],
                           check=True)
        server.shutdown()


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--program", type=pathlib.Path, default=ROOT / "target/quick/cairn")
    parser.add_argument("--seconds", type=int, default=300)
    arguments = parser.parse_args()
    for tool in ("npm", "chromium", "pngquant"):
        if not shutil.which(tool):
            parser.error(f"{tool} isn't installed")
    program = os.environ.get("PROMETHEUS_BIN") or CACHE / "bin/prometheus"
    with tempfile.TemporaryDirectory(prefix="cairn-pictures-") as folder, contextlib.ExitStack() as stack:
        folder = pathlib.Path(folder)
        build(folder)
        (folder / "router.toml").write_text("queue = { target_ttft_ms = 1000, target_tpot_ms = 50 }")
        up = [arguments.program, "up", "--port", "0", "--json", "--data", folder / "cairn", "--router-config", folder / "router.toml"]
        ready = json.loads(stack.enter_context(running(*up, stdout=subprocess.PIPE)).stdout.readline())
        config = folder / "cairn/prometheus/prometheus.yml"
        config.write_text(config.read_text().replace("15s", f"{SCRAPE_SECONDS}s"))
        address = f"127.0.0.1:{free_port()}"
        stack.enter_context(running(program, f"--config.file={config}", f"--storage.tsdb.path={folder}/data",
                                    f"--web.listen-address={address}", stderr=subprocess.DEVNULL))
        end = time.monotonic() + arguments.seconds
        clients = [threading.Thread(target=converse, args=(number, ready["routers"], end), daemon=True) for number in range(CONVERSATIONS)]
        for client in clients:
            client.start()
        time.sleep(arguments.seconds / 2)
        post(f"{ready['engines'][0]}/sim/restart", {"down_ms": arguments.seconds * 1000 // 10})
        time.sleep(end - time.monotonic())
        screenshots(folder, f"http://{address}", int(time.time()) - 2 * SCRAPE_SECONDS, arguments.seconds - 4 * SCRAPE_SECONDS)


if __name__ == "__main__":
    main()
