"""Follows docs/deployment.md word for word, from empty hosts to a cluster."""

import json
import re
import shlex

import pytest
from empty_hosts import Workstation
from testkit import ROOT, wait_until

HOSTS = ["10.0.0.1", "10.0.0.2", "10.0.0.3"]
# As on Debian, the host's own name is a loopback address there.
NAME_FIFTH_HOST = """
ln -s 10.0.0.5 /run/hosts/gpu-5
echo 10.0.0.5 gpu-5 >hosts; mount --bind hosts /etc/hosts
for host in 10.0.0.{1..4}; do ssh $host "echo 10.0.0.5 gpu-5 >/etc/hosts"; done
ssh gpu-5 "echo 127.0.1.1 gpu-5 >/etc/hosts"
"""


class Page:
    """Its blocks of commands and of output, in order."""

    def __init__(self):
        self.blocks = re.findall(r"^```(\w+)\n(.*?)^```", (ROOT / "docs/deployment.md").read_text(), re.DOTALL | re.MULTILINE)

    def next(self, language="sh"):
        found, text = self.blocks.pop(0)
        assert found == language, text
        return text


@pytest.fixture
def workstation(tmp_path):
    started = Workstation(tmp_path)
    yield started
    started.stop()


def start_engine(workstation, host, commands):
    workstation.run(f"ssh {host} {shlex.quote(commands)} >engine-{host}.log 2>&1 &")


def wait_for_output(workstation, commands, expected):
    """Repeats commands, as a user does while hosts start."""

    def matches():
        assert workstation.run(commands) == expected
        return True

    wait_until(expected, matches, pause=1, ignore=(AssertionError,))


def served_certificates(workstation):
    """Those of each index node. Python's `ssl` checks as strictly since 3.13."""
    connect = "openssl s_client -CAfile cairn-config/ca.pem -x509_strict -verify_return_error"
    return [workstation.run(f"{connect} -verify_ip {host} {host}:7400 | openssl x509 -serial -noout") for host in HOSTS]


def test_page_leads_from_empty_hosts_to_a_clean_doctor(workstation):
    page = Page()
    workstation.run(f"touch cairn.deb; for host in {' '.join(HOSTS)} 10.0.0.4 10.0.0.5; do boot $host; done")
    assert workstation.run(page.next()) == page.next("text")
    workstation.run(page.next())
    engine = page.next()
    for host in HOSTS:
        start_engine(workstation, host, engine)
    doctor, clean = page.next(), page.next("text")
    wait_for_output(workstation, doctor, clean)
    assert json.loads(workstation.run(page.next()))["usage"]["completion_tokens"] > 0

    # What the page says without a block of commands.
    on_host = "ssh 10.0.0.3 sudo cairn doctor --config /etc/cairn/agent.toml"
    wait_for_output(workstation, f"{on_host} | tail -1 || true", "no findings in 0 index nodes, 0 routers, 1 agent, 1 engine\n")
    assert workstation.run(on_host).startswith("not checked: index and routers: an agent's token can't read them")
    assert workstation.run("ssh 10.0.0.1 stat -c %a:%U:%G '/etc/cairn/*token' '/etc/cairn/*key' | sort -u") == "640:root:cairn\n"
    workstation.run("ssh 10.0.0.1 test ! -e 10.0.0.1")

    workstation.run(page.next())
    start_engine(workstation, "10.0.0.4", engine)
    workstation.run(NAME_FIFTH_HOST)
    workstation.run("cairn config add-host gpu-5 --roles index,agent,router; deploy gpu-5")
    start_engine(workstation, "gpu-5", engine)
    grown = "no findings in 4 index nodes, 3 routers, 0 agents, 5 engines\n"
    wait_for_output(workstation, doctor, grown)

    old = set(served_certificates(workstation))
    workstation.run(page.next())
    wait_until("all nodes serve new certificates", lambda: old.isdisjoint(served_certificates(workstation)), pause=1)
    wait_for_output(workstation, doctor, grown)
    assert page.blocks == []
