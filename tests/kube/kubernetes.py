"""The Kubernetes cluster of a test: one that the test starts, or one that exists, such as kind.

- Started by the test, as root on Linux with nftables: KUBE_BIN is a directory with etcd, kube-apiserver, kube-controller-manager, kubectl and helm,
  KUBE_UP a script that starts them (DIR PORT BRIDGE_ADDRESS SERVICE_RANGE), and PODRUN a program that runs Pods as processes.
- Existing: KUBECONFIG names it, CAIRN_IMAGE is an image of Cairn that its nodes have, and this machine can reach the nodes."""

import ctypes
import json
import os
import pathlib
import shutil
import signal
import subprocess
import sys
import tempfile
import time

import pytest
from testkit import HANG_SECONDS, cairn_binary, tool, version, wait_until

CLONE_NEWNET = 0x40000000
# Addresses of the started cluster. They exist only in the network namespace that the test makes for itself.
PORT, BRIDGE, SUBNET, SERVICES, PREFIX = "6543", "10.87.0.1/16", "10.87.0.0/16", "10.97.0.0/16", "cairnt"


class Cluster:
    """`with Cluster() as cluster` starts it if necessary, and stops what it has started."""

    def __init__(self, programs=None):
        """`programs` are further images of a started cluster: for each name, a build of Cairn."""
        self.programs = programs or {}
        given = {name: os.environ.get(name) for name in ("KUBE_BIN", "KUBE_UP", "PODRUN", "KUBECONFIG", "CAIRN_IMAGE")}
        self.starts = all(given[name] for name in ("KUBE_BIN", "KUBE_UP", "PODRUN"))
        if not self.starts and not (given["KUBECONFIG"] and given["CAIRN_IMAGE"]):
            pytest.skip("set KUBE_BIN, KUBE_UP and PODRUN, or KUBECONFIG and CAIRN_IMAGE (see tests/kube/kubernetes.py)")
        self.image = "cairn" if self.starts else given["CAIRN_IMAGE"].rsplit(":", 1)[0]
        self.tag = version() if self.starts else given["CAIRN_IMAGE"].rsplit(":", 1)[1]
        self.podrun, self.up = given["PODRUN"], given["KUBE_UP"]
        self.env = dict(os.environ)
        self.env["PATH"] = f"{given['KUBE_BIN'] or ''}:{self.env['PATH']}"
        self.dir = None
        self.nodes = None
        self.has_failed = False

    def __enter__(self):
        if self.starts:
            tool("nft")
            self.network = open("/proc/thread-self/ns/net")
            self.dir = pathlib.Path(tempfile.mkdtemp(prefix="cairn-kube-"))
            self.env |= {"KUBECONFIG": f"{self.dir}/kube/kubeconfig", "PODRUN_DIR": f"{self.dir}/state", "KUBECACHEDIR": f"{self.dir}/cache",
                         "HELM_CACHE_HOME": f"{self.dir}/helm", "HELM_CONFIG_HOME": f"{self.dir}/helm", "HELM_DATA_HOME": f"{self.dir}/helm"}
            try:
                self.start()
            except BaseException as error:
                self.__exit__(type(error))
                raise
        return self

    def start(self):
        # A network of its own: no packet to an address of the cluster leaves this machine, and none of its rules outlives the test.
        assert ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNET) == 0, f"this test needs root: {os.strerror(ctypes.get_errno())}"
        self.run("ip", "link", "set", "lo", "up")
        # Turns connection tracking on. If that happened only with the first rules of the Pods' network, they would break connections to
        # the API that exist by then.
        self.run("nft", f"table ip {PREFIX}_tracking {{ chain tracking {{ type filter hook output priority 0; ct state established accept; }}; }}")
        subprocess.run([self.up, f"{self.dir}/kube", PORT, BRIDGE, SERVICES], env=self.env, check=True, timeout=HANG_SECONDS)
        log = open(f"{self.dir}/podrun.log", "wb")
        images = [f"--image={name}=host:{program}:/usr/bin/cairn" for name, program in ({self.image: cairn_binary()} | self.programs).items()]
        self.nodes = subprocess.Popen(
            [sys.executable, self.podrun, "--kubeconfig", self.env["KUBECONFIG"], "--nodes", "3", "--subnet", SUBNET, "--services", SERVICES,
             "--dir", self.env["PODRUN_DIR"], "--prefix", PREFIX, *images],
            env=self.env, stdout=log, stderr=log)
        wait_until(f"three nodes; see {log.name}", lambda: len(self.items("nodes")) == 3, pause=0.5)

    def __exit__(self, kind=None, *_):
        if not self.starts:
            return
        if self.nodes:
            self.nodes.terminate()
            self.nodes.wait()
        pids = self.dir / "kube" / "pids"
        started = [int(pid) for pid in pids.read_text().split()] if pids.exists() else []
        # Without etcd, the API server takes a minute to stop by itself, and nothing here is worth saving. The first process only waits for
        # the others, and removes the bridge.
        for number, pids, seconds in ((signal.SIGTERM, started, 5), (signal.SIGKILL, started[1:], 30)):
            for pid in filter(is_running, pids):
                os.kill(pid, number)
            deadline = time.monotonic() + seconds
            while any(map(is_running, started)) and time.monotonic() < deadline:
                time.sleep(0.1)
        with self.network:
            ctypes.CDLL(None).setns(self.network.fileno(), CLONE_NEWNET)
        if kind or self.has_failed:
            print(f"logs: {self.dir}; those of the Pods: {self.env['PODRUN_DIR']}/logs", file=sys.stderr)
        else:
            shutil.rmtree(self.dir, ignore_errors=True)

    def run(self, *command, text=None, check=True, timeout=600):
        """Runs a command with access to the cluster, and returns its output."""
        done = subprocess.run(command, env=self.env, input=text, capture_output=True, text=True, timeout=timeout)
        assert done.returncode == 0 or not check, f"{' '.join(command)}: {done.stderr or done.stdout}"
        return done.stdout

    def kubectl(self, *arguments, **options):
        return self.run("kubectl", *arguments, **options)

    def apply(self, manifest):
        self.kubectl("apply", "-f", "-", text=manifest)

    def items(self, kind, selector=""):
        return json.loads(self.kubectl("get", kind, "-l", selector, "-o", "json"))["items"]

    def execute(self, pod, *command, check=True):
        """Runs a command in a Pod."""
        if self.starts:
            return self.run(sys.executable, self.podrun, "exec", pod, "--", *command, check=check)
        return self.kubectl("exec", pod, "--", *command, check=check)

    def address(self, service):
        """Host and port at which this machine reaches a Service."""
        spec = json.loads(self.kubectl("get", "service", service, "-o", "json"))["spec"]
        if self.starts:
            return spec["clusterIP"], spec["ports"][0]["port"]
        addresses = self.items("nodes")[0]["status"]["addresses"]
        return next(a["address"] for a in addresses if a["type"] == "InternalIP"), spec["ports"][0]["nodePort"]


def is_running(pid):
    return pathlib.Path(f"/proc/{pid}/exe").exists()
