"""`cairn record` and its endpoint."""

import itertools
import json
import random
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest
from client import post
from mock_engine import MockEngine, Reply
from testkit import HANG_SECONDS, cairn_binary, wait_until


def request(seed, length=160, **more):
    return {"model": "m", "prompt": random.Random(seed).choices(range(100, 1000), k=length), "max_tokens": 5, "ignore_eos": True} | more


def router_of(bed, *engines, **settings):
    return bed.router(engines, policy="round-robin", drain_grace_ms=0, learn_speeds=True, **settings)


def poll(router, key=1, **more):
    return post(f"{router.url}/cairn/record", {"key": [key] * 16, "block_size": 16, "then": "record"} | more)


def error_of(bed, router, *options):
    command = [cairn_binary(), "record", "--router", router.url, "--output", bed.folder / "failed", "--duration", "1ms", *options]
    done = subprocess.run(command, capture_output=True, text=True, timeout=HANG_SECONDS)
    assert done.returncode != 0
    return done.stderr


class Recorder:
    def __init__(self, bed, routers, *options, name="trace"):
        self.file = bed.folder / name
        urls = ",".join(router.url for router in routers)
        self.process = bed.start(name, ["record", "--router", urls, "--output", str(self.file), *options])
        assert wait_until("it says something", lambda: "\n" in self.process.text() and self.process.text()).startswith("recording")

    def finish(self):
        self.process.signal(signal.SIGINT)
        assert self.process.wait() == 0, self.process.text()
        self.fleet = json.loads(self.file.with_suffix(".fleet.json").read_text())
        self.doubts = " ".join(self.fleet["doubts"])
        return [json.loads(line) for line in self.file.read_text().splitlines()]


def test_ids_are_shared_by_routers_and_by_nothing_else(today):
    engine = today.engine()
    engine.control("/v1/load_lora_adapter", {"lora_name": "a", "lora_path": "/a"})
    first, second = routers = [router_of(today, engine) for _ in range(2)]
    recorder, other = Recorder(today, routers), Recorder(today, routers, name="other")
    assert first.complete(request(1, prompt_cache_key="secret")).status == 200
    for body in [request(1, 330), request(1, 331, cache_salt="secret"), request(1, 332, model="a")]:
        assert second.complete(body).status == 200
    rows = recorder.finish()
    ids = {row["input_length"]: row["hash_ids"] for row in rows}
    assert len(ids[160]) == 10 and ids[330][:10] == ids[160]
    every = set().union(*ids.values())
    assert len(every) == 60 and not every & {each for row in other.finish() for each in row["hash_ids"]}
    assert [row["output_length"] for row in rows] == [5] * 4 and "secret" not in recorder.file.read_text()
    assert rows == sorted(rows, key=lambda row: row["timestamp"])
    assert [recorder.fleet[name] for name in ("routers", "engines", "dropped", "timing")] == [2, 1, 0, None]
    assert "too few responses" in recorder.doubts


@pytest.mark.parametrize("block_size", [16, 512])
def test_replay_reads_every_kind_of_prompt(today, block_size):
    # A chat whose token ids are late is recorded by its content, which gives other block ids.
    router = router_of(today, today.engine(), today.engine(), tokenize_budget_ms=1_000 * HANG_SECONDS)
    recorder = Recorder(today, [router, router], "--block-size", str(block_size))
    chat = {"model": "m", "messages": [{"role": "user", "content": "many words " * 600}], "max_tokens": 5, "stream": True}
    for _ in range(30):
        assert post(f"{router.url}/v1/chat/completions", chat).status == 200
    assert router.complete(request(1, prompt=[[7] * 3, [8] * 700])).status == 200
    assert router.complete(request(1, max_tokens=10**6)).status == 400
    rows = recorder.finish()
    assert len(rows) == 32 and all(len(row["hash_ids"]) == row["input_length"] // block_size for row in rows)
    assert rows[28]["hash_ids"] == rows[29]["hash_ids"] != []
    assert recorder.fleet["timing"] and recorder.fleet["capacity_tokens"]
    assert (recorder.fleet["engines"], recorder.fleet["routers"]) == (2, 1)
    subprocess.run([cairn_binary(), "replay", "--trace", recorder.file, "--policies", "kv", "--seeds", "1"], check=True)


def test_router_and_command_may_be_of_the_last_release(today, released):
    for of_router, of_command in (today, released), (released, today):
        router = router_of(of_router, today.engine())
        recorder = Recorder(of_command, [router])
        assert router.complete(request(1)).status == 200
        assert [row["recorded"]["outcome"] for row in recorder.finish()] == ["served"]


def test_each_choice_is_a_row_of_its_own(today):
    router = router_of(today, today.engine())
    recorder = Recorder(today, [router])
    assert router.complete(request(1, n=3)).status == 200
    rows = recorder.finish()
    assert rows[0]["recorded"].pop("cached_tokens") == 0, "the engine reports one number for all choices"
    assert rows == [rows[0]] * 3 and rows[0]["output_length"] == 5


def test_unserved_request_is_demand_too(today):
    engine = today.engine()
    router = router_of(today, engine, queue={"wait_for_engine_ms": 0})
    recorder = Recorder(today, [router])
    router.complete(request(1))
    engine.role.kill()
    assert router.complete(request(2, max_tokens=900)).status >= 500
    assert [row["output_length"] for row in recorder.finish()] == [5, 5]
    assert "1 of 2 requests were refused" in recorder.doubts


def test_dead_router_is_named_and_the_others_go_on(today):
    engine = today.engine()
    dead, alive = routers = [router_of(today, engine) for _ in range(2)]
    recorder = Recorder(today, routers)
    dead.role.kill()
    wait_until("it warns", lambda: "warning" in recorder.process.text())
    alive.complete(request(1))
    assert len(recorder.finish()) == 1 and f"{dead.url} stopped answering" in recorder.doubts
    assert recorder.fleet["unseen_share"] > 0


def test_load_of_other_clients_is_seen_without_agents(today):
    page = "vllm:num_requests_running 30\nvllm:num_requests_waiting 0\nvllm:kv_cache_usage_perc 0.5\n"
    for metrics, unseen, doubt in [(Reply(200, page), 1, "Record all routers"), (Reply(404), 0, "no other clients")]:
        engine = MockEngine(routes={"/metrics": lambda _, reply=metrics: reply})
        router = router_of(today, engine)
        recorder = Recorder(today, [router], name=f"trace-{unseen}")
        router.complete(request(1))
        wait_until("some samples", lambda engine=engine: sum(each.path == "/metrics" for each in engine.seen) > 8)
        recorder.finish()
        assert round(recorder.fleet["unseen_share"]) == unseen and doubt in recorder.doubts


def test_unequal_engines_and_targets_are_recorded(today):
    engines = [today.engine(timing={"speed": speed}) for speed in (1, 1, 0.2)]
    router, seeds = router_of(today, *engines, queue={"target_ttft_ms": 60_000}), itertools.count()

    def differs():
        known = poll(router).json()["engines"]
        return known["is_timing_unfit"] and "differ in speed" in str(known["doubts"])

    def differ_after_some_requests():
        with ThreadPoolExecutor(6) as clients:
            list(clients.map(router.complete, [request(next(seeds), stream=True, max_tokens=20) for _ in range(6)]))
        return differs()

    # A busy machine slows the fast engines too, so the router may change its mind until the recording ends.
    def record_while_they_differ():
        wait_until("the router knows the slow engine", differ_after_some_requests)
        recorder = Recorder(today, [router], name=f"trace-{next(seeds)}")
        differ = differ_after_some_requests()
        recorder.finish()
        return differ and differs() and recorder.fleet

    fleet = wait_until("the engines differ throughout a recording", record_while_they_differ)
    assert fleet["is_timing_unfit"] and fleet["has_targets"]


def test_stopped_reader_loses_rows_and_holds_no_request(today):
    engine = today.engine()
    router = router_of(today, engine, queue={"wait_for_engine_ms": 0})
    recorder = Recorder(today, [router])
    recorder.process.signal(signal.SIGSTOP)
    engine.role.kill()
    # A buffer holds 32,768 prompts. A poll on its way can empty it once.
    with ThreadPoolExecutor(35) as clients:
        assert all(response.status >= 500 for response in clients.map(router.complete, [request(1, prompt=[[7]] * 1000)] * 70))
    recorder.process.signal(signal.SIGCONT)
    # After an interrupt, the command gives its last poll two seconds. On a busy machine, a full buffer can take longer.
    fleet = recorder.file.with_suffix(".fleet.json")
    wait_until("the command has emptied the buffer", lambda: fleet.exists() and json.loads(fleet.read_text())["dropped"])
    rows, dropped = recorder.finish(), recorder.fleet["dropped"]
    assert dropped > 0 and len(rows) == 1000 * (70 - dropped)
    assert f"lacks {dropped} requests that the command collected too slowly" in recorder.doubts


def test_recording_is_of_one_model(today):
    router = router_of(today, today.engine(), today.engine(model="other"))
    assert "--model with one of: m, other" in error_of(today, router)
    recorder = Recorder(today, [router], "--model", "other")
    router.complete(request(1))
    router.complete(request(1, 99, model="other"))
    assert [(row["model"], row["input_length"]) for row in recorder.finish()] == [("other", 99)]
    assert recorder.fleet["engines"] == 1


def test_errors_name_their_remedy_and_change_no_file(today):
    token, file = today.folder / "token", today.folder / "failed"
    token.write_text("0123456789abcdef" * 2)
    router = router_of(today, today.engine(), wait=False, operator_token_file=str(token))
    wait_until("the router serves", lambda: router.complete(request(1)).status == 200)
    assert "--operator-token-file" in error_of(today, router)
    assert "while clients use" in error_of(today, router, "--operator-token-file", token)
    assert not file.exists()
    file.write_text("earlier")
    assert "a new file" in error_of(today, router) and file.read_text() == "earlier"


def test_readers_are_limited_and_checked(today):
    router = router_of(today, today.engine())
    assert [poll(router, **bad).status for bad in ({"block_size": 0}, {"key": 256}, {"then": None}, {"model": "x"})] == [400] * 4
    assert [poll(router, key).status for key in range(5)] == [200] * 4 + [503]
    assert poll(router, 0, then="stop").status == poll(router, 4).status == 200


def test_replay_adds_the_recorded_overhead_to_first_tokens(today):
    router = router_of(today, today.engine())
    recorder = Recorder(today, [router])
    for seed in range(30):
        router.complete(request(seed, stream=True))
    recorder.finish()
    assert recorder.fleet["request_overhead_s"] > 0

    def ttft_ms(overhead_s):
        recorder.file.with_suffix(".fleet.json").write_text(json.dumps(recorder.fleet | {"request_overhead_s": overhead_s}))
        return json.loads(today.run("replay", "--trace", str(recorder.file), "--seeds", "1", "--json"))["runs"][0]["ttft_ms"]["mean"]

    assert ttft_ms(0.5) == pytest.approx(ttft_ms(0) + 500)
