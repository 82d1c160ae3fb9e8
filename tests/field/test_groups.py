"""Ranks in lockstep: how routers learn which ranks form a group, and what operators see of it."""

import json
import random
import threading
import time

import client
import pytest
from mock_engine import MockEngine, Reply, answer_after, sglang
from testkit import HANG_SECONDS, wait_until

BODY = {"model": "m", "prompt": [1, 2, 3], "max_tokens": 4}


class Vllm(MockEngine):
    """One API server of vLLM with these ranks. `parallel` is what its development mode says."""

    def __init__(self, *ranks, root="m", **parallel):
        self.root = str(root)
        lines = [f'vllm:num_requests_running{{engine="{rank}",model_name="m"}} 0\n' for rank in ranks]
        routes = {"/metrics": lambda _: Reply(200, "".join(lines), {"content-type": "text/plain"})}
        if parallel:
            routes["/server_info"] = lambda _: Reply(200, {"vllm_config": {"parallel_config": parallel}})
        super().__init__(routes=routes)

    def model_list(self):
        return {"data": [{"id": "m", "owned_by": "vllm", "root": self.root}]}


def model(folder, **config):
    folder.mkdir()
    (folder / "config.json").write_text(json.dumps(config))
    return folder


def groups(router, engines):
    """Each group, as the positions of its ranks' engines."""
    urls, found = [engine.url for engine in engines], {}
    for worker in router.status()["workers"]:
        if worker["group"]:
            found.setdefault((worker["pool"], worker["group"]), []).append(urls.index(worker["engine_url"]))
    return sorted(sorted(ranks) for ranks in found.values())


def expect(router, engines, expected):
    wait_until(f"the groups are {expected}", lambda: groups(router, engines) == expected)


def in_pools(*settings):
    return [{"pool": f"p{at}", **each} for at, each in enumerate(settings)]


def test_sglang_says_which_ranks_step_together(today):
    engines = [
        sglang(dp_size=1, attn_dp_size=2),
        sglang(dp_size=2, enable_dp_attention=True),
        sglang(dp_size=2, attn_dp_size=1),
        sglang(attn_dp_size=2, dwdp_size=2),
        sglang(dp_size=2, attn_dp_size=2, kv_events={"dp_size": 4}),
        sglang(attn_dp_size=2, disaggregation_mode="decode"),
        sglang(attn_dp_size=2),
    ]
    router = today.cluster(engines, in_pools(*[{}] * 6, {"lockstep": False}))
    expect(router, engines, [[0, 0], [1, 1], [4, 4], [4, 4], [5, 5]])


def test_model_with_experts_makes_vllm_a_group(today, tmp_path):
    experts, dense = model(tmp_path / "a", n_routed_experts=8), model(tmp_path / "b", hidden_size=8)
    engines = [
        Vllm(0, 1, root=experts),
        Vllm(0, 1, root=dense),
        Vllm(0, 1, root=experts),
        Vllm(0, 1, root=dense),
        Vllm(0, root=experts),
        Vllm(0, 1, root=dense, data_parallel_size=2, is_moe_model=True),
        Vllm(0, 1, root=experts, data_parallel_size=2, is_moe_model=False),
    ]
    router = today.cluster(engines, in_pools({}, {}, {"lockstep": False}, *[{"lockstep": True}] * 2, {}, {}))
    expect(router, engines, [[0, 0], [3, 3], [5, 5]])


def test_servers_of_one_engine_are_one_group(today, tmp_path):
    def part(rank, port):
        own = {"data_parallel_master_ip": "127.0.0.1", "data_parallel_rpc_port": port}
        return Vllm(rank, data_parallel_size=2, is_moe_model=True, **own)

    dense = model(tmp_path / "dense")
    by_number, hybrid = [Vllm(0), Vllm(1)], [Vllm(0, 1, root=dense), Vllm(2, 3, root=dense)]
    by_coordinator, by_name = [part(0, 1), part(1, 1), part(0, 2), part(1, 2)], [Vllm(n % 2) for n in range(4)]
    engines = [*by_number, *hybrid, *by_coordinator, *by_name]
    more = [{"pool": pool} for pool in "aabbcccc"] + [{"pool": "d", "lockstep": name} for name in "xxyy"]
    router = today.cluster(engines, more)
    expect(router, engines, [[0, 1], [4, 5], [6, 7], [8, 9], [10, 11]])
    assert not [found for found in router.status()["findings"] if "lockstep" in found["check"]]


def test_router_without_agents_knows_groups(today, tmp_path):
    engines = [sglang(attn_dp_size=2), Vllm(0, 1, root=model(tmp_path / "m", num_experts=4)), Vllm(0), Vllm(1)]
    more = [{"ranks": 2, "pool": "a"}, {"ranks": 2, "pool": "b"}, *[{"lockstep": "x", "pool": "c"}] * 2]
    listed = [{"url": engine.url, **each} for engine, each in zip(engines, more, strict=True)]
    expect(today.router([], engine=listed), engines, [[0, 0], [1, 1], [2, 3]])


def named(bed, engines, names):
    """An index, an agent that gives these names to the engines, and a router."""
    index = bed.index()
    bed.agent(index, [{"url": engine.url, "lockstep": name} for engine, name in zip(engines, names, strict=True)])
    return index, bed.router_of(index, engines)


def status(bed, index):
    return json.loads(bed.run("status", "--json", "--index", index))


def test_status_and_fleet_page_show_groups(today):
    engines = [Vllm(1), Vllm(0), Vllm(0)]
    index, router = named(today, engines, ["wide", "wide", False])
    found = wait_until("the index knows the group", lambda: status(today, index)["groups"])
    assert [(each["group"], each["engine_urls"]) for each in found] == [("wide", [engines[1].url, engines[0].url])]

    def shows_groups(page):
        return sorted(str(worker["group"]) for worker in page["workers"]) == ["None", "wide", "wide"]

    assert shows_groups(status(today, index))
    wait_until("the fleet page shows the group", lambda: shows_groups(client.get(f"{router.url}/cairn/fleet").json()))
    row = f"wide m 2 in use {engines[1].url}, {engines[0].url}"
    assert row in " ".join(today.run("status", "--index", index).split())


@pytest.mark.parametrize(
    ("ranks", "names", "check", "text"),
    [
        ([0, 1, 0, 1], ["auto"] * 4, "lockstep_unnamed", "other API servers"),
        ([0, 1, 0, 1], ["a"] * 4, "lockstep_inconsistent", "rank 0 twice"),
        ([0, 0], ["a"] * 2, "lockstep_inconsistent", "rank 0 twice"),
        ([0, 2], ["a"] * 2, "lockstep_inconsistent", "lacks rank 1"),
        ([0, 0], ["a", "b"], "lockstep_inconsistent", "only one rank"),
    ],
)
def test_doctor_names_groups_that_are_wrong(today, ranks, names, check, text):
    index, router = named(today, [Vllm(rank) for rank in ranks], names)
    said = today.run("doctor", "--json", "--index", index, "--router", router.url)
    assert [found for found in json.loads(said)["findings"] if found["check"] == check and text in found["problem"]], said


def test_whole_engines_with_one_name_are_wrong_if_their_ranks_are_known(today):
    silent = [Vllm(), Vllm()]
    engines = [Vllm(0, 1), Vllm(0, 1), sglang(attn_dp_size=2), sglang(attn_dp_size=2), *silent]
    router = today.cluster(engines, [{"pool": pool, "lockstep": "glm"} for pool in "aabbcc"])
    expect(router, engines, [[0, 0, 1, 1], [2, 2, 3, 3], [4, 5]])
    wrong = [found for found in router.status()["findings"] if found["check"] == "lockstep_inconsistent"]
    assert sorted(found["pool"] for found in wrong if "rank 0 twice" in found["problem"]) == ["a", "b"], wrong


def test_status_shows_the_dead_server_of_a_group(today):
    engines = [Vllm(0), Vllm(1)]
    index, _ = named(today, engines, "aa")
    wait_until("the index knows the group", lambda: status(today, index)["groups"])
    engines[1].intercept = lambda _: Reply(503)
    wait_until("it is unreachable", lambda: status(today, index)["groups"][0]["unreachable"] == [engines[1].url])
    assert "1 of 2 servers unreachable" in today.run("status", "--index", index)


def test_doctor_finds_ranks_that_wait_for_each_other(today):
    engine, is_prefilling, steps = Vllm(0, 1), threading.Event(), {"made": 0.0, "at": time.monotonic()}

    def metrics(_):
        now = time.monotonic()
        steps.update(made=steps["made"] + (0 if is_prefilling.is_set() else 100 * (now - steps["at"])), at=now)
        counts = {"num_requests_running": 1, "generation_tokens_total": steps["made"], "prompt_tokens_total": 0}
        lines = [f'vllm:{name}{{engine="{rank}"}} {count}\n' for name, count in counts.items() for rank in (0, 1)]
        return Reply(200, "".join(lines), {"content-type": "text/plain"})

    def prefill(request):
        is_prefilling.set()
        time.sleep(1)
        is_prefilling.clear()
        return engine.complete(request)

    def is_found():
        router.complete({**BODY, "prompt": random.choices(range(1_000), k=4_000), "stream": True})
        time.sleep(0.5)
        return "lockstep_unmarked" in today.run("doctor", "--json", "--index", index, "--router", router.url)

    engine.routes |= {"/metrics": metrics, "/v1/completions": prefill}
    index = today.index()
    today.agent(index, [{"url": engine.url}], poll={"load_interval_ms": 100})
    router = today.router_of(index, [engine])
    wait_until("doctor says that the ranks are a group", is_found)


def test_drain_of_one_server_waits_for_its_whole_group(today):
    engines, began, may_end = [Vllm(0), Vllm(1)], threading.Event(), threading.Event()

    def hold(request):
        began.set()
        may_end.wait(HANG_SECONDS)
        return answer_after(0)(request)

    for engine in engines:
        engine.routes["/v1/completions"] = hold
    index, router = named(today, engines, "aa")
    wait_until("the index knows the group", lambda: status(today, index)["groups"])
    request = threading.Thread(target=router.complete, args=(BODY,))
    request.start()
    assert began.wait(HANG_SECONDS)
    busy, idle = sorted(engines, key=lambda engine: not engine.completions())

    def progress():
        return client.post(f"{router.url}/cairn/drain?engine={idle.url}&seconds=0", {}).json()

    assert f"group a, which drains as a whole: {engines[0].url}" in today.run("drain", idle.url, "--index", index)
    wait_until("both servers drain", lambda: all(worker["draining"] for worker in router.status()["workers"]))
    wait_until("the sibling's request counts", lambda: progress()["requests"] == 1)
    assert progress()["phase"] != "done"
    may_end.set()
    request.join()
    wait_until("the group may stop", lambda: progress()["phase"] == "done")
    said = today.run("drain", busy.url, "--undo", "--index", index)
    assert "still drains with its group" in said and f"cairn drain {idle.url} --undo" in said
    assert "accepts new requests" in today.run("drain", idle.url, "--undo", "--index", index)
    router.wait_for([busy, idle])


def test_stages_come_from_the_engine_or_a_setting(today):
    engines = [sglang(pp_size=4), sglang(pp_size=2, disaggregation_mode="decode"), Vllm(0, pipeline_parallel_size=3), Vllm(0), Vllm(0)]
    with_agent = today.cluster(engines, in_pools({}, {}, {}, {"stages": 5}, {}))
    alone = today.router([], engine=[{"url": engines[0].url, "pool": "a"}, {"url": engines[3].url, "pool": "b", "stages": 3}])

    def depths(router):
        return [worker["prefill_depth"] for worker in sorted(router.status()["workers"], key=lambda worker: worker["pool"])]

    wait_until("each stage has two prompts", lambda: (depths(with_agent), depths(alone)) == ([8, 4, 6, 10, 1], [8, 6]))
