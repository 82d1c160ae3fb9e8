"""Runs the API servers of one engine release, without schedulers and models. It runs in the engine's environment.

usage: api_servers.py FRONT_END SERVERS

FRONT_END is `vllm`, `vllm_rust`, `sglang` or `sglang_rust`.
SERVERS is JSON: for each server, `[file of arrivals, arguments, variables]`. A server converts and tokenizes a request with the engine's
own code. What would then go to the scheduler becomes a line in the file, and the client gets status 400.
A Rust front end can't be interrupted there, so its client gets one token.
"""

import gc
import importlib
import json
import os
import sys
import traceback
from collections.abc import Iterable

from fork_server import die_with_parent

NO_MODEL = "this server has no model"


class Arrivals:
    def __init__(self, path: str) -> None:
        self._path = path

    def add(self, max_tokens: int, ids: Iterable[int], salt: str | None, priority: int | None) -> None:
        with open(self._path, "a") as file:
            print(json.dumps({"max_tokens": max_tokens, "ids": list(ids), "salt": salt, "priority": priority}), file=file)


def main(front_end: str, servers: str) -> None:
    # Imports take most of the time, so the servers share them.
    gc.disable()
    server = importlib.import_module(f"{front_end}_api_server")
    gc.freeze()
    for arrivals, arguments, variables in json.loads(servers):
        if os.fork() == 0:
            die_with_parent()
            sys.argv[1:] = arguments
            os.environ.update(variables)
            try:
                server.serve(Arrivals(arrivals))
            except Exception:
                traceback.print_exc()
            # At an ordinary exit, Triton buries the error under hundreds of lines.
            os._exit(1)
    os.wait()
    os._exit(1)


if __name__ == "__main__":
    main(*sys.argv[1:])
