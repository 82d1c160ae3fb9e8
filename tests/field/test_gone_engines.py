"""No role goes on showing the last load of a dead engine."""

import client
import pytest
from faulty_engine import FaultyEngine
from mock_engine import Reply, vllm_metrics
from testkit import Port


@pytest.mark.parametrize("dead", ["server", "scheduler"])
def test_gauges_of_a_dead_engine_end(today, dead):
    engine, index, port = FaultyEngine(), today.index(), Port()
    asleep = 'vllm:engine_sleep_state{engine="0",model_name="m",sleep_state="weights_offloaded"} 1\n' * (dead == "server")
    engine.routes["/metrics"] = lambda request: Reply(200, vllm_metrics(running=3, usage=0.5)(request).body + asleep)
    today.agent(index, [{"url": engine.url}], metrics={"listen": str(port)})
    port.release()
    router = today.router_of(index, [])

    def shown():
        lines = client.get(f"http://{port}/metrics").body.decode().splitlines()
        names = ("cairn_agent_kv_usage_ratio", "cairn_agent_engine_asleep")
        usage = [worker["kv_usage"] for worker in client.get(f"{router.url}/cairn/fleet").json()["workers"]]
        return [usage, *([float(line.split()[-1]) for line in lines if line.startswith(name)] for name in names)]

    today.eventually("the load is shown", 0, lambda: shown() == [[0.5], [0.5], [bool(asleep)]])
    if dead == "server":
        engine.close_port()
    else:
        engine.routes["/health"] = lambda _: Reply(503)
    today.eventually("the load is gone", 0, lambda: shown() == [[None], [], [0]])
