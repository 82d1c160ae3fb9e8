"""TensorRT-LLM, as far as a mock that follows its source can show."""

import json
import random
import string

import client
import pytest
from client_names import key_of, tenants
from mock_engine import MockEngine, Reply, sglang
from predictions import applied, settle
from testbed import Role, Router, Testbed
from testkit import wait_until
from trtllm_engine import BATCHES, CHAT, COMPLETIONS, MESSAGES, OTHER_PATHS, PATHS, RESPONSES, Body, TrtLlmEngine, write_model


def text(seed: int, length: int = 300) -> str:
    return "".join(random.Random(seed).choices(string.ascii_letters, k=length))


def body(path: str, prompt: str, **more: object) -> Body:
    own: dict[str, Body] = {COMPLETIONS: {"prompt": prompt, "max_tokens": 1}, RESPONSES: {"input": prompt}}
    return {"model": "m", **own.get(path, {"messages": [{"role": "user", "content": prompt}], "max_tokens": 1}), **more}


def ask(router: Router, path: str, prompt: str, tenant: str | None = None, **more: object) -> client.Response:
    return client.post(router.url + path, body(path, prompt, **more), {"x-cairn-debug": "1", **(key_of(tenant) if tenant else {})})


def predicted_and_cached(response: client.Response) -> tuple[int, int]:
    return int(response.headers["x-cairn-overlap"]), response.json()["usage"]["prompt_tokens_details"]["cached_tokens"]


def findings(router: Router, check: str) -> list[str]:
    return [each["problem"] for each in router.status()["findings"] if each["check"] == check]


class Site:
    """Engines whose events an agent reads, and a router that has their tokenizer."""

    def __init__(self, bed: Testbed, engines: list[TrtLlmEngine], kind: str = "auto", **settings: object) -> None:
        self.bed, self.engines = bed, engines
        self.index = bed.index()
        self.agent = self.start_agent(kind)
        self.router = bed.router_of(self.index, engines, tokenizer=write_model(bed.folder), tokenize_budget_ms=5_000, **settings)
        wait_until("the agent reads the events", lambda: all(engine.socket.has_subscriber() for engine in engines))
        wait_until("the router has the tokenizer", lambda: self.router.status()["pools"][0]["tokenizer_loaded"])

    def start_agent(self, kind: str = "auto") -> Role:
        sections = [{"url": engine.url, "kind": kind, **engine.section()} for engine in self.engines]
        return self.bed.agent(self.index, sections, data_dir=str(self.bed.folder / "agent"), agent={"id": "a", "host": "a"})

    def store(self, path: str, prompt: str, tenant: str | None = None, **more: object) -> client.Response:
        """Sends a prompt with new blocks, and waits until the router knows of them."""

        def blocks() -> int:
            return sum(worker["blocks"]["gpu"] for worker in self.bed.workers(self.index))

        before, entry = blocks(), applied(self.router)
        response = ask(self.router, path, prompt, tenant, **more)
        assert response.status == 200, response
        wait_until("the index has the blocks", lambda: blocks() > before)
        settle(self.router, entry)
        return response


def worker_of(router: Router) -> Body:
    return dict(client.get(f"{router.url}/cairn/fleet").json()["workers"][0])


def total(router: Router, name: str) -> float:
    lines = client.get(f"{router.url}/metrics").body.decode().splitlines()
    return sum(float(line.split()[-1]) for line in lines if line.startswith(f"cairn_router_{name}_tokens_total"))


def doctor(bed: Testbed, index: str, router: Router, *arguments: str) -> list[Body]:
    return list(json.loads(bed.run("doctor", "--json", "--index", index, "--router", router.url, *arguments))["findings"])


def remedies(found: list[Body]) -> dict[str, str]:
    """The remedy of each warning and error."""
    return {each["check"]: each["change"] for each in found if each["severity"] != "note"}


def test_server_is_recognised_and_its_load_is_read(today: Testbed) -> None:
    engine = TrtLlmEngine(block=64)
    site = Site(today, [engine])
    engine.load = {"num_requests_running": 3, "num_requests_waiting": 2, "kv_cache_utilization": 0.25}
    wait_until("the router has the load", lambda: ask(site.router, CHAT, text(1)) and worker_of(site.router)["kv_usage"] == 0.25)
    assert worker_of(site.router)["engine"] == "trtllm"
    assert not remedies(doctor(today, site.index, site.router, "--probe"))
    assert not [request for request in engine.seen if request.path == "/metrics"], "that route removes the statistics of other readers"


def sizes_of(router: Router) -> tuple[int | None, int]:
    return router.status()["workers"][0]["max_num_seqs"], worker_of(router)["gpu_capacity_tokens"]


@pytest.mark.parametrize("ranks", [1, 8])
def test_sizes_are_those_of_all_ranks_once_metrics_show_them(today: Testbed, ranks: int) -> None:
    engine = TrtLlmEngine(blocks=100)
    engine.ranks = ranks
    router = today.cluster([engine])
    assert sizes_of(router) == (None, 0)
    ask(router, CHAT, text(1))
    wait_until("the router has the sizes", lambda: sizes_of(router) == (ranks * 64, ranks * 3_200))


@pytest.mark.parametrize(("ranks", "slots"), [(8, 8 * 64), (1, 64), (0, None)])
def test_slots_without_an_agent_are_those_of_all_ranks(today: Testbed, ranks: int, slots: int | None) -> None:
    """A router for training reads the slots itself."""
    engine = TrtLlmEngine()
    engine.ranks = ranks
    client.post(engine.url + CHAT, body(CHAT, "a"))
    router = today.router([engine], training={"enabled": True})
    wait_until("the router has read the settings twice", lambda: sum(request.path == "/server_info" for request in engine.seen) >= 2)
    assert router.status()["workers"][0]["max_num_seqs"] == slots


def test_slots_of_an_unknown_number_of_ranks_set_no_limit(today: Testbed) -> None:
    engine = TrtLlmEngine(blocks=100)
    engine.ranks = 0
    client.post(engine.url + CHAT, body(CHAT, "a"))
    assert sizes_of(today.cluster([engine])) == (None, 3_200)


def test_load_is_read_where_its_names_were_found(today: Testbed) -> None:
    """A proxy may name another owner, and have the page at the usual path."""
    engine = TrtLlmEngine()
    engine.load["kv_cache_utilization"] = 0.25
    router = today.cluster([MockEngine(owner="proxy", routes={"/metrics": engine.routes["/prometheus/metrics"]})])
    assert worker_of(router)["engine"] == "trtllm"
    wait_until("the router has the load", lambda: client.post(engine.url + CHAT, body(CHAT, "a")) and worker_of(router)["kv_usage"] == 0.25)


def test_load_of_abandoned_requests_is_forgotten(today: Testbed) -> None:
    """The gauges change only when a request ends, so they keep the requests whose clients have left."""
    engine = TrtLlmEngine()
    router = today.cluster([engine])
    engine.load = {"num_requests_running": 64, "num_requests_waiting": 30, "kv_cache_utilization": 1}
    wait_until("the router has the load", lambda: client.post(engine.url + CHAT, body(CHAT, "a")) and worker_of(router)["waiting"] == 30)
    wait_until("the engine counts as idle", lambda: [worker_of(router)[key] for key in ("in_flight", "kv_usage")] == [0, 0])


@pytest.mark.parametrize("path", PATHS)
def test_usage_of_a_miss_and_of_a_hit_is_read(today: Testbed, path: str) -> None:
    site = Site(today, [TrtLlmEngine()])
    site.store(path, text(1))
    wait_until("the miss is counted", lambda: total(site.router, "audited_prompt") >= 300)
    ask(site.router, path, text(1))
    wait_until("the hit is counted", lambda: total(site.router, "cached") == total(site.router, "predicted") == 288)


def test_chat_without_a_number_of_hits_is_no_miss(today: Testbed) -> None:
    class WithoutDetails(TrtLlmEngine):
        @staticmethod
        def _answer(path: str, body: Body, prompt: int, cached: int) -> Reply:
            reply = TrtLlmEngine._answer(path, body, prompt, cached)
            assert isinstance(reply.body, dict)
            reply.body["usage"].pop("prompt_tokens_details", None)
            return reply

    site = Site(today, [WithoutDetails()])
    site.store(CHAT, text(1, 1_000))
    site.store(MESSAGES, text(2))
    assert 300 <= wait_until("a miss is counted", lambda: total(site.router, "audited_prompt")) < 1_000


def test_hits_on_parts_of_blocks_leave_the_worker_exact(today: Testbed) -> None:
    engine = TrtLlmEngine(block=64)
    engine.partial_hit = 63
    site = Site(today, [engine])
    for seed in range(20):
        assert predicted_and_cached(site.store(CHAT, text(seed))) == (0, 63)
    assert worker_of(site.router)["sync_state"] == "exact"
    assert not remedies(doctor(today, site.index, site.router))


@pytest.mark.parametrize("blocks", [(32, 32, 32), (32, 64)])
def test_hits_of_each_tenant_are_predicted(today: Testbed, blocks: tuple[int, ...]) -> None:
    site = Site(today, [TrtLlmEngine(block=block) for block in blocks], tenant=tenants(today.folder))
    prompt = text(1)
    for tenant in "ab":
        assert predicted_and_cached(site.store(CHAT, prompt, tenant)) == (0, 0), "another tenant has sent the prompt"
    for tenant in "abc":
        assert predicted_and_cached(ask(site.router, CHAT, prompt, tenant)) in {(288, 288), (256, 256)}


def test_each_engine_is_rated_by_its_own_block_size(today: Testbed) -> None:
    small, large = TrtLlmEngine(), TrtLlmEngine(block=64)
    router = Site(today, [small, large]).router
    salted = body(CHAT, text(1), cache_salt="s")
    for engine in (small, large):
        client.post(engine.url + CHAT, salted)

    def hits(salt: str) -> dict[str, int]:
        return {row["worker"]: row["gpu_tokens"] for row in router.explain(salted | {"cache_salt": salt})["candidates"]}

    wait_until("both hits are known", lambda: hits("s") == {f"{small.url}#0": 288, f"{large.url}#0": 256})
    assert set(hits("other").values()) == set(hits("").values()) == {0}


@pytest.mark.parametrize("token_bytes", [4, 8])
def test_unsalted_blocks_are_apart_from_salted_ones(today: Testbed, token_bytes: int) -> None:
    site = Site(today, [TrtLlmEngine(token_bytes=token_bytes)])
    site.store(CHAT, text(1), cache_salt="s")
    assert predicted_and_cached(site.store(CHAT, text(1))) == (0, 0)
    assert predicted_and_cached(ask(site.router, CHAT, text(1))) == (288, 288)


def test_adapter_is_predicted_no_hit_of_the_base_model(today: Testbed) -> None:
    site = Site(today, [TrtLlmEngine()])
    site.store(CHAT, text(1))
    adapter = {"lora_name": "x", "lora_int_id": 1, "lora_path": "/x"}
    assert predicted_and_cached(ask(site.router, CHAT, text(1), lora_request=adapter)) == (0, 0)


def test_tenant_cant_name_another_tenants_adapter(today: Testbed) -> None:
    router = today.router([TrtLlmEngine()], tenant=tenants(today.folder))
    response = ask(router, CHAT, text(1), "a", lora_request={"lora_name": "x", "lora_int_id": 1})
    assert (response.status, response.json()["error"]["code"]) == (400, "name_not_allowed")


@pytest.mark.parametrize(("harmony", "sharing"), [(False, {COMPLETIONS, MESSAGES, RESPONSES}), (True, set(PATHS))])
@pytest.mark.parametrize("setting", ["accept", "reject"])
@pytest.mark.parametrize("has_agent", [True, False])
def test_paths_without_a_salt_follow_the_setting(today: Testbed, harmony: bool, sharing: set[str], setting: str, has_agent: bool) -> None:
    engine = TrtLlmEngine(harmony=harmony)
    settings = {"tenant": tenants(today.folder), "pool": [{"name": "m", "ignored_salt": setting}]}
    router = today.cluster([engine], **settings) if has_agent else today.router([engine], **settings)
    statuses = {path: ask(router, path, text(1), "a").status for path in PATHS}
    assert statuses == {path: 400 if setting == "reject" and path in sharing else 200 for path in PATHS}
    assert not engine.refused


@pytest.mark.parametrize("path", OTHER_PATHS)
def test_other_paths_that_run_the_model_ignore_the_salt(today: Testbed, path: str) -> None:
    router = today.router([TrtLlmEngine()])
    assert ask(router, path, "hello").status == 200
    assert ask(router, path, "hello", cache_salt="s").json()["error"]["code"] == "salt_ignored"


@pytest.mark.parametrize(("families", "has_salt"), [("vllm trtllm", True), ("trtllm", False), ("vllm trtllm sglang", False)])
def test_other_router_gets_the_salt_for_vllms_other_paths(today: Testbed, families: str, has_salt: bool) -> None:
    engines = {"vllm": MockEngine(), "trtllm": TrtLlmEngine(), "sglang": sglang()}
    other = MockEngine(routes={"/pooling": lambda _: Reply(200, {})})
    settings = {"tenant": tenants(today.folder), "policy": "pass-through", "pass_through_url": other.url}
    router = today.router([engines[name] for name in families.split()], pool=[{"name": "m", "ignored_salt": "accept"}], **settings)
    assert ask(router, "/pooling", "hello", "a").status == 200
    assert ["cache_salt" in request.json() for request in other.seen if request.path == "/pooling"] == [has_salt]


def test_tenants_cant_reach_the_message_batches(today: Testbed) -> None:
    engine = TrtLlmEngine()
    router = today.router([engine], tenant=tenants(today.folder), pool=[{"name": "m", "ignored_salt": "accept"}])
    assert ask(router, BATCHES, "hello", "a").status == 403
    for path in (BATCHES, f"{BATCHES}/msgbatch_1/results", "/v1/messages/%62atches"):
        assert client.get(router.url + path, key_of("a")).status == 403, path
    assert not [request for request in engine.seen if "atches" in request.path]
    assert ask(router, "/v1/decisions", "hello", "a").status == 200


@pytest.mark.parametrize("harmony", [False, True])
def test_server_that_is_registered_as_vllm_keeps_its_gaps(today: Testbed, harmony: bool) -> None:
    engine, index = TrtLlmEngine(harmony=harmony), today.index()
    today.agent(index, [{"url": engine.url, "kind": "vllm"}])
    router = today.router_of(index, [engine], tenant=tenants(today.folder))
    assert worker_of(router)["engine"] != "trtllm"
    wait_until("the router has read the models", lambda: ask(router, MESSAGES, "hello", "a").status == 400)
    assert [ask(router, path, "hello", "a").status for path in PATHS] == [400 if harmony else 200, 400, 400, 400]
    assert client.get(router.url + BATCHES, key_of("a")).status == 403


def test_tenants_hits_are_predicted_where_the_salt_is_ignored(today: Testbed) -> None:
    site = Site(today, [TrtLlmEngine(), TrtLlmEngine()], tenant=tenants(today.folder), pool=[{"name": "m", "ignored_salt": "accept"}])
    for seed, path in enumerate((COMPLETIONS, MESSAGES, RESPONSES)):
        site.store(path, text(seed), "a")
        assert ask(site.router, path, text(seed), "a").headers["x-cairn-overlap"] == "288", path


def test_classes_keep_their_order_and_no_field_is_refused(today: Testbed) -> None:
    engine = TrtLlmEngine()
    classes = {"first": 2_000_000_000, "high": 10, "raised": 1, "usual": 0, "batch": -10, "last": -1_000}
    queue = {"classes": classes, "engine_priorities": True, "trust_headers": True}
    router = Site(today, [engine], queue=queue, continue_streams=True).router
    for path in (CHAT, COMPLETIONS):
        sent = []
        for name in classes:
            response = client.post(router.url + path, body(path, text(1), stream=True), {"x-cairn-class": name})
            assert response.status == 200 and b"[DONE]" in response.body, response
            sent.append(engine.served[-1]["priority"])
        assert sent == sorted(set(sent), reverse=True) and sent[3] == 0.5
    assert not engine.refused


def test_tenant_cant_overtake_others_with_a_fraction(today: Testbed) -> None:
    engine = TrtLlmEngine()
    router = today.router([engine], tenant=tenants(today.folder))
    for priority, arrives in ((0.9, None), (1, None), (0.25, 0.25), (0, 0)):
        assert ask(router, CHAT, text(1), "a", priority=priority).status == 200
        assert engine.served[-1].get("priority") == arrives


def test_doctor_names_the_servers_own_settings(today: Testbed) -> None:
    bare, without_steps = TrtLlmEngine(metrics=False), TrtLlmEngine()
    without_steps.has_step_stats = False
    index = today.index()
    router = today.router_of(index, [])

    def of_server() -> dict[str, str]:
        return remedies(doctor(today, index, router, "--engine", without_steps.url))

    assert "missing_metric" not in of_server(), "no server has gauges before its first request"
    client.post(without_steps.url + CHAT, body(CHAT, "hello"))
    assert "enable_iter_perf_stats: true" in of_server()["missing_metric"]
    today.agent(index, [{"url": bare.url}])
    wait_until("the engine is registered", lambda: today.workers(index))
    said = remedies(doctor(today, index, router))
    assert "return_perf_metrics: true" in said["missing_metric"]
    assert "kv_events_config" in said["events_off"] and "[[engine]]" in said["events_off"]
    assert not [remedy for remedy in said.values() if "--kv-events-config" in remedy]


def test_doctor_names_the_events_of_a_server_without_an_agent(today: Testbed) -> None:
    index = today.index()
    found = doctor(today, index, today.router_of(index, []), "--engine", TrtLlmEngine().url)
    assert [each["severity"] for each in found if "kv_events_config" in each["change"]] == ["note"]
    assert [each["severity"] for each in found if "only against a mock" in each["problem"]] == ["note"]


def test_corrected_kind_learns_the_salted_blocks_again(today: Testbed) -> None:
    site = Site(today, [TrtLlmEngine()], "vllm")
    site.store(CHAT, text(1), cache_salt="s")

    def hit(**more: object) -> int:
        return int(site.router.explain(body(CHAT, text(1), **more))["candidates"][0]["gpu_tokens"])

    def has_gap() -> bool:
        ask(site.router, CHAT, text(random.randrange(2, 1 << 30)))
        return bool(today.workers(site.index)[0]["reason"] == "gap")

    def is_learned() -> bool:
        before = today.workers(site.index)[0]["blocks"]["gpu"]
        ask(site.router, CHAT, text(1), cache_salt="s")
        return bool(before > known)

    assert hit() == 288, "an agent for vLLM takes the blocks for unsalted ones"
    site.agent.stop()
    site.start_agent()
    wait_until("the agent misses the old events", has_gap)
    wait_until("the wrong keys are removed", lambda: hit() == 0)
    known = today.workers(site.index)[0]["blocks"]["gpu"]
    wait_until("the agent has learned of the blocks", is_learned)
    assert (hit(cache_salt="s"), hit()) == (288, 0)
