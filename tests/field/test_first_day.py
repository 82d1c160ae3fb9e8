"""What somebody meets who tries Cairn on a fleet: the survey, explanations in a large pool, and checks of a configuration."""

import itertools
import json
import random
import re
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor, wait

import pytest
from mock_engine import MockEngine, Reply
from testkit import HANG_SECONDS, cairn_binary, wait_until


def cairn(*arguments):
    return subprocess.run([cairn_binary(), *arguments], capture_output=True, text=True, timeout=HANG_SECONDS, check=False)


@pytest.mark.parametrize(("seeds", "compared_by"), [((1, 1), "hashes"), ((1, 2), "content")])
def test_survey_of_warm_engines_finds_what_both_computed(today, tmp_path, seeds, compared_by):
    engines = [today.engine(seed=seed, events={"endpoint": "tcp://127.0.0.1:0"}) for seed in seeds]
    silent, draw, page = MockEngine("other"), random.Random(1), tmp_path / "survey.html"
    system = [777] * 64

    def send_to_both():
        prompt = system + draw.choices(range(10, 700), k=1_600)
        for engine in engines:
            assert engine.complete({"model": "m", "prompt": prompt, "max_tokens": 1, "cache_salt": "pepper"}).status == 200

    send_to_both()
    urls = ",".join(engine.url for engine in [*engines, silent])
    survey = today.start("survey", ["survey", "--engine", urls, "--json", "--html", str(page)])

    def has_progress():
        send_to_both()
        return "avoidable by routing" in survey.text()

    wait_until("a line of progress", has_progress, pause=0.1)
    survey.signal(signal.SIGINT)
    text = survey.first_line()
    assert survey.wait() == 1 and "interrupted" in survey.text()
    pool = json.loads(text)["pools"][0]
    assert (pool["workers"], pool["compared_by"]) == (2, compared_by)
    assert 0.4 < pool["routing"]["share"] < 0.6 and pool["understood"] > 0.5, pool
    [problem] = json.loads(text)["problems"]
    assert problem["places"] == [silent.url] and "--kv-events-config" in problem["problem"]
    assert not any(request.body for request in silent.seen)
    assert "routing would save about" in page.read_text() and "was interrupted on" in page.read_text()
    assert "pepper" not in text + page.read_text() + survey.text()


def test_survey_finds_engines_in_pods(today):
    engine, numbers = today.engine(events={"endpoint": "tcp://127.0.0.1:0"}), itertools.count(10)
    pod = {
        "metadata": {"name": "a", "namespace": "serving", "uid": "1"},
        "spec": {"containers": [{"ports": [{"containerPort": int(engine.url.rsplit(":", 1)[1])}]}]},
        "status": {"podIP": "127.0.0.1", "conditions": [{"type": "Ready", "status": "True"}]},
    }
    listing = Reply(200, {"metadata": {"resourceVersion": "1"}, "items": [pod]})
    api = MockEngine(routes={"/api/v1/namespaces/serving/pods": lambda _: listing})
    options = f"--kubernetes --api-server {api.url} --namespace serving --selector app=vllm --duration 5s --json"
    with ThreadPoolExecutor() as pool:
        survey = pool.submit(cairn, "survey", *options.split())
        while not wait([survey], 0.1).done:
            engine.complete({"model": "m", "prompt": [next(numbers)] * 320, "max_tokens": 1})
    [found] = json.loads(survey.result().stdout)["pools"]
    assert found["workers"] == 1 and found["routing"]["share"] == 0, found


def test_survey_names_unread_engines_next_to_its_verdict(today, tmp_path):
    engines = [today.engine(seed=1, events={"endpoint": "tcp://127.0.0.1:0"}) for _ in range(2)]
    engines.append(today.engine(events={"enabled": False}))
    locked, page = MockEngine(routes={"/v1/models": lambda _: Reply(401)}), tmp_path / "survey.html"
    command = ["survey", "--engine", ",".join(engine.url for engine in [*engines, locked]), "--duration", "4s"]
    draw = random.Random(1)
    with ThreadPoolExecutor() as pool:
        surveys = [pool.submit(cairn, *command, *more) for more in (["--json"], ["--html", str(page)])]
        while wait(surveys, 0.02).not_done:
            prompt = draw.choices(range(10, 700), k=320)
            for engine in engines:
                engine.complete({"model": "m", "prompt": prompt, "max_tokens": 1})
    [found] = json.loads(surveys[0].result().stdout)["pools"]
    assert found["routing"]["high"] > 0.7 and found["unread_tokens"] > 0, found
    for text in (json.dumps(found), surveys[1].result().stdout, page.read_text()):
        beside_verdict = text[text.index("saw too little") : text.index("Next:")]
        assert engines[2].url in beside_verdict and locked.url in beside_verdict, text


def test_survey_of_busy_engines_without_a_prefix_cache_ends_early(today):
    engine = today.engine(cache={"prefix_caching": False}, events={"endpoint": "tcp://127.0.0.1:0"})
    with ThreadPoolExecutor() as pool:
        survey = pool.submit(cairn, "survey", "--engine", engine.url)
        while not wait([survey], 0.2).done:
            engine.complete({"model": "m", "prompt": [7] * 320, "max_tokens": 1})
    done = survey.result()
    assert done.returncode == 1 and "ends now" in done.stderr, done.stderr
    assert "The engines computed" in done.stdout and "--enable-prefix-caching" in done.stdout, done.stdout


def test_survey_of_a_router_needs_the_engines_behind_it(today):
    engine = today.engine(events={"enabled": False})
    router = today.router([engine])
    done = cairn("survey", "--engine", f"{router.url},{engine.url}", "--duration", "4s", "--json")
    problems = json.loads(done.stdout)["problems"]
    assert {each["places"][0]: "engines behind it" in each["problem"] for each in problems} == {router.url: True, engine.url: False}


def test_survey_names_what_is_wrong(tmp_path):
    for arguments, expected in [
        (["--engine", "gpu-1:8000"], "use a URL such as http://gpu-1:8000"),
        (["--engine", "http://127.0.0.1:1", "--duration", "1s"], "no engine has reported a block"),
        (["--engine", "http://127.0.0.1:1", "--duration", "1s"], "check the URL, and that the engine runs"),
        (["--engine", "http://127.0.0.1:1", "--html", str(tmp_path / "no" / "page.html")], "cannot write --html"),
    ]:
        done = cairn("survey", *arguments)
        assert done.returncode == 1 and expected in done.stderr, done.stderr


@pytest.mark.parametrize(("policy", "rated"), [("kv", 24), ("least-requests", 200)])
def test_every_recent_request_of_a_large_pool_is_explained(today, policy, rated):
    engines = [MockEngine("m") for _ in range(4)]
    router = today._router({"policy": policy, "engine": [{"url": engine.url, "ranks": 50} for engine in engines]}, engines)
    for number in range(20):
        assert router.complete({"model": "m", "prompt": f"hello {number}"}, {"x-request-id": f"q{number}"}).status == 200
    for number in range(20):
        text = cairn("explain", "--router", router.url, "--request", f"q{number}").stdout
        assert int(re.search(r"of (\d+) workers", text)[1]) in range(rated, rated + 9) and text.count("\n") < 60, text
    last = json.loads(cairn("explain", "--router", router.url, "--last", "--json").stdout)
    assert last["request_id"] == "q19" and last["chosen"] in [candidate["worker"] for candidate in last["candidates"]]


def test_check_of_a_configuration_finds_empty_names_and_equal_ports(tmp_path):
    config, key = tmp_path / "router.toml", tmp_path / "key"
    key.write_text("k1" * 16)
    start = 'listen = "127.0.0.1:8080"\nindex = ["http://127.0.0.1:7400"]\n'
    config.write_text(f'{start}[queue]\nclasses = {{ "" = 1 }}\n[[tenant]]\nname = ""\napi_key_file = "{key}"\n')
    done = cairn("router", "--check-config", "--config", str(config))
    assert "would start" in done.stderr and "tenant.name" in done.stderr and "queue.classes" in done.stderr, done.stderr
    config.write_text(f'{start}[picker]\nlisten = "127.0.0.1:8080"\n')
    done = cairn("router", "--check-config", "--config", str(config))
    assert done.returncode == 1 and "picker.listen: has the same port as listen" in done.stderr, done.stderr
