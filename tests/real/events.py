"""Subscribes to the engines' KV events and waits until all router views have applied them."""

import threading
import time

import zmq
from processes import call_json
from testkit import wait_until

QUIET = 0.1  # seconds without events; engines publish events and send responses on different threads
POLL = 0.02  # seconds


class Events:
    """Tracks the last event message of each engine. `engines` are those of the cluster's first agent, if it has several."""

    def __init__(self, cluster, engines=None):
        self.cluster, self.last = cluster, {}
        self.ended = threading.Event()
        self.threads = [threading.Thread(target=self.follow, args=(engine,), daemon=True) for engine in engines or cluster.engines]
        for thread in self.threads:
            thread.start()

    def follow(self, engine):
        socket = zmq.Context.instance().socket(zmq.SUB)
        socket.setsockopt(zmq.SUBSCRIBE, b"")
        socket.connect(f"tcp://127.0.0.1:{engine.events}")
        while not self.ended.is_set():
            if socket.poll(100):
                frames = socket.recv_multipart()
                self.last[f"{engine.url}#0"] = (int.from_bytes(frames[1], "big"), time.monotonic())
        socket.close(0)

    def stop(self):
        self.ended.set()
        for thread in self.threads:
            thread.join()

    def applied(self, published):
        """Whether the agent has processed these messages and every router has applied the resulting batches."""
        sources = call_json(self.cluster.agent_url + "/status")["sources"]
        statuses = {name: sources[name] for name in published}
        if any(statuses[name]["outbox"] or statuses[name]["engine_seq"] is None or statuses[name]["engine_seq"] < seq for name, (seq, _) in published.items()):
            return False
        for router in self.cluster.router_urls:
            workers = {worker["source"]: worker for worker in call_json(router + "/cairn/status")["workers"]}
            for name, source in statuses.items():
                if workers[name]["incarnation"] != source["incarnation"] or workers[name]["applied_seq"] < (source["batch_seq"] or 0):
                    return False
        return True

    def settle(self):
        """Waits until the views have applied all published events."""
        def is_settled():
            published = dict(self.last)
            return all(time.monotonic() - at >= QUIET for _, at in published.values()) and self.applied(published)

        time.sleep(QUIET)
        wait_until("the routers to apply all events", is_settled, pause=POLL, ignore=(OSError, KeyError))  # the agent may be starting
