"""Requests that wait in the queue follow a change of their class."""

from functools import partial

import pytest
from client import get
from held_requests import FullEngine, in_thread
from test_names import tenant
from test_saved_changes import change
from testkit import wait_until

BATCH = {"classes": {"batch": -10, "other": -1}, "service_tiers": {"flex": "batch"}}
# How a request gets its class, the next settings of the queue and of its tenant, and its class with those.
CHANGES = {
    "tenant's class is deleted": ({"class": "batch"}, {}, {}, {}, {}, 0),
    "tenant gets another class": ({"class": "batch"}, {}, {}, BATCH, {"class": "other"}, -1),
    "header's class is deleted": ({}, {"x-cairn-class": "batch"}, {}, {"classes": {"other": -1}}, {}, 0),
    "class gets another number": ({}, {"x-cairn-class": "batch"}, {}, {"classes": {"batch": -3}}, {}, -3),
    "tier selects another class": ({}, {}, {"service_tier": "flex"}, BATCH | {"service_tiers": {"flex": "other"}}, {}, -1),
}


@pytest.mark.parametrize("name", CHANGES)
def test_waiting_request_gets_the_class_of_a_new_one(today, name):
    own, header, member, next_queue, next_own, next_class = CHANGES[name]
    engine = FullEngine({})
    (job, job_key), (chat, chat_key) = tenant(today, "job"), tenant(today, "chat", **{"class": "low"})
    # The chat's requests rank between the job's old class and its new one.
    low = {"low": -5}

    def with_low(queue):
        return queue | {"classes": queue.get("classes", {}) | low}

    router = today.cluster([engine], [{"events": "off", "max_num_seqs": 1}], tenant=[job | own, chat], queue=with_low(BATCH))

    def send(user, headers, **more):
        return in_thread(partial(router.complete, {"model": "m", "user": user, "prompt": [7], "max_tokens": 1, **more}, headers))

    def waiting():
        return {row["tenant"]: row["class"] for row in get(f"{router.url}/cairn/queue").json()["waiting"]}

    results = []
    for count in (1, 2):
        results.append(send("fills", chat_key))
        wait_until("the engine has the request", lambda count=count: engine.fillers == count)
    results += [send("job", job_key | header, **member), send("chat", chat_key)]
    wait_until("both requests wait", lambda: waiting() == {"job": -10, "chat": -5})

    change(router, tenant=[job | next_own, chat], queue=with_low(next_queue))
    wait_until("the job has its new class", lambda: waiting() == {"job": next_class, "chat": -5})
    engine.released.set()
    assert [result.result().status for result in results] == [200] * 4
    decisions = get(f"{router.url}/cairn/decisions").json()["decisions"]
    assert len(decisions) == 4 and not waiting()
