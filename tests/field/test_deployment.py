"""Follows deployment.md, monitoring.md and maintenance.md word for word, from empty hosts to the replacement of a dead one."""

import json
import re
import shlex

import pytest
from empty_hosts import Workstation
from testkit import ROOT, tool, wait_until

HOSTS = ["10.0.0.1", "10.0.0.2", "10.0.0.3"]
ON_HOST = "ssh 10.0.0.3 sudo cairn doctor --config /etc/cairn/agent.toml"
# As on Debian, the host's own name is a loopback address there.
NAME_FIFTH_HOST = """
ln -s 10.0.0.5 /run/hosts/gpu-5
echo 10.0.0.5 gpu-5 >hosts; mount --bind hosts /etc/hosts
for host in 10.0.0.{1,2,3,4,9}; do ssh $host "echo 10.0.0.5 gpu-5 >/etc/hosts"; done
ssh gpu-5 "echo 127.0.1.1 gpu-5 >/etc/hosts"
"""


class Page:
    """A page's blocks of commands and of output, in order."""

    def __init__(self, name):
        self.blocks = re.findall(r"^```(\w+)\n(.*?)^```", (ROOT / "docs" / name).read_text(), re.DOTALL | re.MULTILINE)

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
    workstation.run(f"echo {shlex.quote(commands)} | ssh {host} 'cat >vllm.sh; systemctl enable --now vllm'")


def wait_for_output(workstation, commands, expected):
    """Repeats commands, as a user does while hosts start."""

    def matches():
        assert workstation.run(commands) == expected
        return True

    wait_until(expected, matches, pause=1, ignore=(AssertionError,))


def served_certificates(workstation):
    """The serial numbers at each index node. Python's `ssl` checks as strictly since 3.13."""
    connect = "openssl s_client -CAfile cairn-config/ca.pem -x509_strict -verify_return_error"
    return [workstation.run(f"{connect} -verify_ip {host} {host}:7400 | openssl x509 -serial -noout") for host in HOSTS]


def test_pages_lead_from_empty_hosts_to_a_clean_doctor(workstation):
    page = Page("deployment.md")
    workstation.run(f"touch cairn.deb; for host in {' '.join(HOSTS)} 10.0.0.4 10.0.0.5 10.0.0.9; do boot $host; done")
    assert workstation.run(page.next()) == page.next("text")
    workstation.run(page.next())
    engine = page.next()
    for host in HOSTS:
        start_engine(workstation, host, engine)
    doctor, clean = page.next(), page.next("text")
    wait_for_output(workstation, doctor, clean)
    assert json.loads(workstation.run(page.next()))["usage"]["completion_tokens"] > 0

    # What the page says without a block of commands.
    wait_for_output(workstation, f"{ON_HOST} | tail -1 || true", "no findings in 0 index nodes, 0 routers, 1 agent, 1 engine\n")
    assert workstation.run(ON_HOST).startswith("not checked: index and routers: an agent's token can't read them")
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

    # The index forgets a dead host's engines sooner. The setting takes effect with the restart for monitoring.
    workstation.run("sed -i '1a lease_grace_ms = 1000' cairn-config/hosts/*/index.toml")
    follow_monitoring(workstation)
    wait_for_output(workstation, f"{doctor.strip()} --agent 10.0.0.4:7402", grown.replace("0 agents", "1 agent"))
    for command in (ON_HOST, ON_HOST.replace("10.0.0.3", "gpu-5")):
        wait_for_output(workstation, f"{command} | grep -c '1 agent, 1 engine'", "1\n")
    check_rights_of_scraper(workstation)

    follow_maintenance(workstation)
    start_engine(workstation, "10.0.0.9", engine)
    wait_for_output(workstation, doctor, grown)
    health = 'curl -sf 127.0.0.1:9090/api/v1/targets | grep -o \'"health":"[a-z]*\' | cut -c11-'
    wait_for_output(workstation, health, "up\n" * (4 + 3 + 5))
    assert "10.0.0.1" not in workstation.run("cairn config renew; ls cairn-config/hosts")


def follow_monitoring(workstation):
    page = Page("monitoring.md")
    assert page.next().startswith("cairn up --load"), "the first block is for a local cluster"
    assert page.next().startswith("cairn up --data"), "the second block is for a local cluster too"
    assert page.next().startswith("cairn report"), "the third block is only an example"
    workstation.run(f"sleep() {{ :; }}\n{page.next()}unset -f sleep")
    workstation.run(f"ln -s {tool('prometheus')} bin; sed -i s/15s/3s/ cairn-config/prometheus/prometheus.yml")
    workstation.run(f"{page.next().strip()} >prometheus.log 2>&1 &")
    assert page.blocks == []


def check_rights_of_scraper(workstation):
    def status(token, url):
        header = f'-H "authorization: Bearer $(cat cairn-config/{token}-token)"'
        return int(workstation.run(f"curl -s -o /dev/null -w %{{http_code}} --cacert cairn-config/ca.pem {header} https://{url}"))

    for port in (7401, 7402, 8080):
        assert [status(token, f"10.0.0.2:{port}/metrics") for token in ("metrics", "agent")] == [200, 401]
    assert status("metrics", "10.0.0.2:8080/cairn/decisions") == 401
    assert "doesn't admit" in workstation.attempt("cairn members --operator-token-file cairn-config/metrics-token").stderr
    assert workstation.run("ssh 10.0.0.4 'cd /etc/cairn; echo *token'") == "agent-token metrics-token\n"


def follow_maintenance(workstation):
    """The first index node and the first router are down throughout."""
    page = Page("maintenance.md")
    workstation.run("ssh 10.0.0.1 systemctl kill cairn-{index,agent,router} vllm; rm /run/hosts/10.0.0.1/pid")
    wait_for_output(workstation, "cairn members | grep -c leader", "1\n")
    assert "may stop" in workstation.run(page.next())
    workstation.run(page.next())
    assert page.blocks == []
