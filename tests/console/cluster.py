"""Engines, a cluster and requests for the console's tests. Everything listens on 127.0.0.1."""

import json
import urllib.request
from pathlib import Path

from testkit import HANG_SECONDS, Role

LOG = '[telemetry]\nlog = "warn"\n'


def engine(folder: Path, name: str) -> Role:
    """Starts a simulated engine with KV events."""
    config = folder / f"{name}.toml"
    events = '[events]\nendpoint = "tcp://127.0.0.1:0"\nreplay_endpoint = "tcp://127.0.0.1:0"\n'
    config.write_text(f'listen = "127.0.0.1:0"\nmodel = "cairn-demo"\nmax_model_len = 32768\n[timing]\nspeed = 4.0\n{events}{LOG}')
    return Role("engine", "--config", str(config))


def chat(router: str, messages: list[dict[str, str]]) -> None:
    """Sends a streamed chat request and reads the whole response."""
    body = {"model": "cairn-demo", "max_tokens": 12, "stream": True, "messages": messages}
    request = urllib.request.Request(f"{router}/v1/chat/completions", json.dumps(body).encode(), {"content-type": "application/json"})
    with urllib.request.urlopen(request, timeout=HANG_SECONDS) as response:
        response.read()
