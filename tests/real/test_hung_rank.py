"""One data-parallel rank of a real engine hangs, while its API server and the other rank work."""

import os
import re
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest
from processes import MODEL, Cluster, Engine, call, call_json, wait_until

pytestmark = pytest.mark.soak

RANKS = {"0", "1"}


def test_requests_move_to_the_other_rank_and_return(start, tmp_path):
    arguments = ["--api-server-count", 1, "--distributed-executor-backend", "uni"]
    # Otherwise each rank needs a NUMA node of its own.
    env = {"VLLM_CPU_SIM_MULTI_NUMA": "1"}
    engine = start(Engine("engine", tmp_path, ranks=len(RANKS), one_layer=True, arguments=arguments, env=env)).wait()
    router = start(Cluster([engine], index=1, routers=1)).wait().router_urls[0]

    def eligible_ranks():
        return {str(worker["rank"]) for worker in call_json(router + "/cairn/status")["workers"] if worker["eligible"]}

    def rank_that_serves(number):
        body = {"model": MODEL, "prompt": [9] * 2_000 + [10 + number] * 40, "max_tokens": 8, "stream": number % 2 == 0}
        status, headers, text = call(router + "/v1/completions", body, {"x-cairn-debug": "1"})
        assert status == 200 and b'"length"' in text, text
        return headers["x-cairn-worker"][-1]

    wait_until("both ranks", lambda: eligible_ranks() == RANKS)
    hung = [rank_that_serves(number) for number in range(8)][-1]
    pid = int(re.search(rf"EngineCore_DP{hung} pid=(\d+)", engine.log.read_text())[1])
    os.kill(pid, signal.SIGSTOP)
    try:
        assert call(engine.url + "/health")[0] == 200
        with ThreadPoolExecutor(4) as clients:
            assert hung not in set(clients.map(rank_that_serves, range(8, 24)))
        assert eligible_ranks() == RANKS - {hung}
    finally:
        os.kill(pid, signal.SIGCONT)
    wait_until("the rank's return", lambda: eligible_ranks() == RANKS)
