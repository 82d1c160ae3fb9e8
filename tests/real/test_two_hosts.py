"""Runs the manual's commands for P/D on two hosts, which are two network namespaces with a link between them and no other."""

import contextlib
import json
import os
import re
import subprocess

import pytest
from engine_commands import REST, words
from fork_server import NETWORK, enter_network
from load import tokens
from processes import MODEL, Cluster, Engine, call, call_json, fork_server, need_vllm, wait_until
from testkit import ROOT, tool

pytestmark = pytest.mark.soak

VARIABLE = "VLLM_NIXL_SIDE_CHANNEL_HOST"
ROLES = ("prefill", "decode")
LENGTH = 6_000


def recipe():
    """The address and the flags of the prefill engine and of the decode engine."""
    found = re.findall(rf"{VARIABLE}=(\S+) vllm serve MODEL (--host {REST})", (ROOT / "docs/disaggregation.md").read_text())
    return [(address, list(words(flags))) for address, flags in found]


@contextlib.contextmanager
def two_hosts(addresses):
    """Yields the paths of the hosts' namespaces. Meanwhile, this thread is on the first host."""
    with contextlib.ExitStack() as stack:
        paths, pipe = [], subprocess.PIPE
        for _ in addresses:
            # The process ends when its standard input closes.
            holder = stack.enter_context(subprocess.Popen([tool("unshare"), "--net", "sh", "-c", "echo; cat"], stdin=pipe, stdout=pipe))
            if not holder.stdout.readline():
                pytest.skip("network namespaces need root: P/D across hosts is NOT tested")
            paths.append(f"/proc/{holder.pid}/ns/net")

        def ip(path, command):
            subprocess.run([tool("nsenter"), f"--net={path}", tool("ip"), *command.split()], check=True)

        ip(paths[0], f"link add eth0 type veth peer name eth0 netns {holder.pid}")
        for path, address in zip(paths, addresses, strict=True):
            for command in ("link set lo up", f"address add {address}/24 dev eth0", "link set eth0 up"):
                ip(path, command)

        home = stack.enter_context(open("/proc/thread-self/ns/net"))
        stack.callback(enter_network, f"/proc/{os.getpid()}/fd/{home.fileno()}")
        enter_network(paths[0])
        yield paths


def engine(role, folder, network, flags, variables):
    at = flags.index("--kv-transfer-config") + 1
    flags[at] = json.dumps(json.loads(flags[at]) | {"kv_buffer_device": "cpu"})
    # UCX would notice that the hosts share their memory.
    started = Engine(role, folder, one_layer=True, arguments=flags, env=variables | {NETWORK: network, "UCX_TLS": "tcp,self"})
    started.url = f"http://{flags[flags.index('--host') + 1]}:{started.port}"
    return started


def disaggregate(url, prefill, seed):
    """Sends a prompt that only the prefill engine has cached, so that the pair costs the least."""
    body = {"model": MODEL, "prompt": tokens(seed, LENGTH), "max_tokens": 4, "ignore_eos": True}
    call_json(prefill.url + "/v1/completions", body, timeout=600)
    wait_until("the pair to be chosen", lambda: call_json(url + "/cairn/explain", body)["decode"])
    assert call_json(url + "/v1/completions", body, timeout=600)["usage"]["completion_tokens"] == 4


def splits(url):
    return dict(re.findall(r'splits_total\{reason="(\w+)"\} (\d+)', call(url + "/metrics")[2].decode()))


def remedies(url):
    return [str(finding) for finding in call_json(url + "/cairn/status")["findings"] if finding["check"] == "transfer_fails"]


def test_transfers_across_hosts_need_the_side_channel_host(tmp_path):
    need_vllm()
    # Later tests share this server, so it stays in the machine's own namespace.
    fork_server()
    (prefill_address, prefill_flags), (decode_address, decode_flags) = recipe()
    with two_hosts([prefill_address, decode_address]) as hosts, contextlib.ExitStack() as running:
        prefill = engine("prefill", tmp_path, hosts[0], prefill_flags, {})
        running.callback(prefill.stop)
        decode = engine("decode", tmp_path, hosts[1], decode_flags, {VARIABLE: decode_address})
        running.callback(decode.stop)
        engines = [prefill.wait(), decode.wait()]
        sections = [f'\n[[engine]]\nurl = "{each.url}"\nrole = "{role}"\n' for each, role in zip(engines, ROLES, strict=True)]
        cluster = Cluster(engines, index=1, routers=1, router_extra="learn_speeds = false", agent_engines=sections)
        running.callback(cluster.stop)
        [url] = cluster.wait().router_urls

        # Without the variable, the client gets its answer, and nothing in that shows the failure.
        disaggregate(url, prefill, seed=1)
        assert splits(url) == {"transfer_failed": "1"} and not decode.metric("vllm:nixl_bytes_transferred_sum")
        [remedy] = wait_until("the finding", lambda: remedies(url))
        assert VARIABLE in remedy and prefill.url in remedy

        prefill.stop()
        prefill.env[VARIABLE] = prefill_address
        prefill.start()
        prefill.wait()
        cluster.wait()
        disaggregate(url, prefill, seed=2)
        assert splits(url) == {"transfer_failed": "1", "done": "1"}
        wait_until("the transferred bytes", lambda: decode.metric("vllm:nixl_bytes_transferred_sum"))
        wait_until("the end of the finding", lambda: not remedies(url))
