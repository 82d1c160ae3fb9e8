"""The tier with the clients of operators, in both versions of the protocol."""

import os
import subprocess

import pytest
import redis
from faulty_tier import FaultyTier
from lmcache_processes import PASSWORD
from testkit import HANG_SECONDS, tool


@pytest.mark.parametrize("password", [None, PASSWORD])
@pytest.mark.parametrize("options", [{}, {"protocol": 2}, {"protocol": 3}], ids=str)
def test_redis_py(start, tmp_path, password, options):
    assert redis.VERSION >= (8,)
    client = redis.Redis("127.0.0.1", start(FaultyTier(tmp_path, password or "")).port, password=password, **options)
    follower = client.pubsub()
    follower.psubscribe("__keyevent@0__:*")
    assert follower.get_message(timeout=HANG_SECONDS)["type"] == "psubscribe"
    value = bytes(range(256)) * 1_000
    assert client.ping() and client.set("a", value) and client.get("a") == value
    assert client.exists("a", "b") == 1 and client.get("b") is None and client.delete("a") == 1
    events = [follower.get_message(timeout=HANG_SECONDS) for _ in range(2)]
    assert [(event["channel"], event["data"]) for event in events] == [(b"__keyevent@0__:set", b"a"), (b"__keyevent@0__:del", b"a")]
    client.set("length", b"1234")
    with pytest.raises(redis.ResponseError, match="4 bytes"):
        client.set("length", b"12345")
    assert client.info()["db0"]["keys"] == client.dbsize() == len(list(client.scan_iter())) == 1
    assert int(client.config_get("maxmemory")["maxmemory"]) > 0
    assert client.command()["get"]["arity"] == 2


@pytest.mark.parametrize("options", [[], ["-3"]], ids=str)
def test_redis_cli(start, tmp_path, options):
    command = [tool("redis-cli"), "-p", str(start(FaultyTier(tmp_path, PASSWORD)).port), *options]

    def cli(*arguments, text=None):
        done = subprocess.run(
            [*command, *arguments], capture_output=True, text=True, input=text, env=os.environ | {"REDISCLI_AUTH": PASSWORD}
        )
        assert done.returncode == 0 and not done.stderr, done
        return done.stdout

    assert cli("set", "cli", "value") == "OK\n" and cli("get", "cli") == "value\n"
    assert "cli" in cli("--scan", "--pattern", "cl*").split()
    assert "Biggest string" in cli("--bigkeys")
    assert cli(text="get cli\ndel cli\nget cli\n").split("\n")[:2] == ["value", "1"]
    assert "maxmemory:" in cli("info")
