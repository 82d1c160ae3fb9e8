"""`cairn up` with engines that aren't ready, and engines that died."""

import re

from mock_engine import MockEngine, Reply
from roles import Process
from testbed import Testbed

LOADING_SECONDS = 180  # as long as many engines take to load their model


def up(bed: Testbed, engine: MockEngine) -> Process:
    small = ("--index-nodes", "1", "--routers", "1", "--port", "0", "--data", str(bed.folder / "up"))
    return bed.start("up", ["up", "--engine", engine.url, *small])


def test_cairn_up_waits_for_an_engine_that_loads_its_model(bed: Testbed) -> None:
    loading = Reply(503, {"error": "loading"})
    process = up(bed, MockEngine(routes={"/v1/models": lambda _: loading, "/health": lambda _: loading}))
    # It says after 8 s how much longer it will wait.
    note = bed.eventually("a note about the engine", 30, lambda: re.search(r"waiting.*?(\d+) ?s (more|longer)", process.text()))
    assert int(note[1]) > LOADING_SECONDS, note[0]


def test_cairn_up_names_a_missing_api_key(bed: Testbed) -> None:
    process = up(bed, MockEngine(routes={"/v1/models": lambda _: Reply(401, {"error": "Unauthorized"})}))
    bed.eventually("a note about the engine", 30, lambda: re.search(r"http://127.0.0.1:\d+", process.text()))
    assert "API key" in process.text(), process.text()


def test_dead_engine_is_shown_as_unreachable(bed: Testbed) -> None:
    engine = bed.engine()
    index = bed.index()
    bed.agent(index, [{"url": engine.url}])
    bed.eventually("the engine is followed", 30, lambda: any(worker["exact"] for worker in bed.workers(index)), pause=0.3)
    engine.role.kill()
    bed.eventually("it is unreachable", 20, lambda: bed.workers(index)[0]["reason"] == "unreachable", pause=1)
