#!/usr/bin/env python3
"""Installs each package into an empty environment, runs `cairn up` there and sends a request; also runs the services of the Compose file.

    tests/deploy/packages.py [--program target/quick/cairn] [wheel] [deb] [image] [compose]

Without --program, each package compiles Cairn, the image without optimisation. The last three need root, and the Debian packages mmdebstrap,
systemd-container, buildah and iproute2. Instead of published base images, the image gets ones that are made from Debian's packages. It compiles
with this machine's Rust and downloaded crates, and keeps what it has compiled in ~/.cache/cairn/image-target.
"""

import argparse
import contextlib
import ctypes
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
import urllib.request
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
UP = ["up", "--port", "0", "--json", "--engines", "sim:1", "--index-nodes", "1", "--routers", "1"]
TIMEOUT_S = 60


def run(*command, **options):
    """Runs a command that must succeed, and returns its output."""
    return subprocess.run([str(part) for part in command], check=True, stdout=subprocess.PIPE, text=True, **options).stdout.strip()


@contextlib.contextmanager
def running(*command, **options):
    """Runs a command and stops it at the end. For root, its processes have a namespace of their own, so that none outlives it."""
    root = os.geteuid() == 0
    isolate = ["unshare", "--pid", "--fork", "--mount-proc"] if root else []
    process = subprocess.Popen([*isolate, *map(str, command)], stdin=subprocess.DEVNULL, start_new_session=True, **options)
    try:
        yield process
    finally:
        os.killpg(process.pid, signal.SIGKILL if root else signal.SIGINT)
        process.wait(TIMEOUT_S)


def chat(router, user="What is a cairn?"):
    """Sends a chat request and returns the response."""
    body = {"model": "cairn-demo", "max_tokens": 8, "messages": [{"role": "user", "content": user}]}
    request = urllib.request.Request(f"{router}/v1/chat/completions", json.dumps(body).encode(), {"content-type": "application/json"})
    with urllib.request.urlopen(request, timeout=TIMEOUT_S) as response:
        return json.load(response)


def check_up(*cairn, **options):
    """Runs `cairn up` and sends a request."""
    with running(*cairn, *UP, stdout=subprocess.PIPE, text=True, **options) as process:
        ready = json.loads(process.stdout.readline())
        answer = chat(ready["routers"][0])
        assert answer["choices"][0]["message"]["content"], answer


class Packages:
    """Builds packages with `cargo xtask package`."""

    def __init__(self, program, work):
        self.program = ["--program", program.resolve()] if program else []
        self.work = work

    def build(self, kind, *tool_args):
        xtask = os.environ.get("XTASK", "cargo xtask").split()
        printed = run(*xtask, "package", kind, "--output", self.work / "packages", *self.program, *tool_args, cwd=ROOT)
        return printed.splitlines()[-1]


def wheel(packages):
    """In a virtual environment without other packages."""
    environment = packages.work / "venv"
    run(sys.executable, "-m", "venv", environment)
    run(environment / "bin/pip", "install", "--quiet", "--no-index", "--disable-pip-version-check", packages.build("wheel"))
    check_up("cairn", env={"PATH": str(environment / "bin") + ":/usr/bin:/bin", "HOME": "/nonexistent"})


def debian(name="debian", packages="systemd,systemd-sysv,curl"):
    """Directory of a minimal Debian system with some packages. Later runs reuse it."""
    cache = Path.home() / ".cache/cairn" / name
    if not (cache / "etc/debian_version").exists():
        cache.parent.mkdir(parents=True, exist_ok=True)
        run("mmdebstrap", "--quiet", "--variant=apt", f"--include={packages}", "bookworm", cache)
    return cache


SERVICES_TEST = """
set -ex
ask() {
    curl --silent --fail --retry 60 --retry-delay 1 --retry-all-errors http://127.0.0.1:8080/v1/chat/completions \\
        -H 'content-type: application/json' -d '{"model": "cairn-demo", "messages": [{"role": "user", "content": "Hello"}]}'
}
systemctl enable --now engine cairn-index cairn-agent cairn-router
ask
systemctl restart cairn-index cairn-agent cairn-router
ask
touch /passed
"""


def boot(system):
    """Boots the system with systemd and tests the services with a simulated engine."""
    run("cp", ROOT / "deploy/config/engine.toml", system)
    (system / "test.sh").write_text(SERVICES_TEST)
    for unit, command in [
        ("engine", "/usr/bin/cairn engine --config /engine.toml"),
        ("test", "/bin/sh -c 'sh /test.sh > /test.log 2>&1; systemctl poweroff'"),
    ]:
        text = f"[Service]\nExecStart={command}\n[Install]\nWantedBy=multi-user.target\n"
        (system / f"etc/systemd/system/{unit}.service").write_text(text)
    run("systemctl", f"--root={system}", "enable", "test")
    run("systemd-nspawn", "--quiet", "--register=no", "--keep-unit", "--private-network", "--boot", "-D", system, timeout=3 * TIMEOUT_S)
    assert (system / "passed").exists(), (system / "test.log").read_text()


def deb(packages):
    """In a minimal Debian system: installs the package, runs its services, and removes it."""
    system = packages.work / "debian"
    run("cp", "--archive", debian(), system)
    # Quick compression: the default takes a minute.
    package = packages.build("deb", "--", "-Zgzip", "-z1")
    run("cp", package, system / "cairn.deb")
    inside = ["chroot", str(system)]
    run(*inside, "apt-get", "-qq", "install", "-y", "/cairn.deb", env={**os.environ, "DEBIAN_FRONTEND": "noninteractive"})
    assert run(*inside, "id", "-nG", "cairn") == "cairn"
    for file in ["man/man1/cairn.1.gz", "man/man1/cairn-status.1.gz", "bash-completion/completions/cairn", "zsh/vendor-completions/_cairn"]:
        # dpkg may be set to leave out documentation.
        assert f"/usr/share/{file}" in run(*inside, "dpkg", "-L", "cairn").splitlines(), file
    start = 'mount -t proc proc "$0/proc" && exec chroot --userspec=cairn:cairn "$0" cairn "$@"'
    check_up("unshare", "--mount", "sh", "-c", start, system)

    boot(system)
    state = system / "var/lib/cairn/index"
    run(*inside, "apt-get", "-qq", "remove", "-y", "cairn")
    assert state.exists() and (system / "etc/cairn/agent.toml").exists(), "removing the package keeps state and configuration"
    run(*inside, "apt-get", "-qq", "purge", "-y", "cairn")
    assert not state.exists() and not (system / "etc/cairn").exists(), "purging the package deletes them"


# Where the image's build finds Rust and crates.
RUST = ["PATH=/rust/bin:/usr/sbin:/usr/bin:/sbin:/bin", "CARGO_HOME=/cargo", "CARGO_NET_OFFLINE=true"]
# Without optimisation, the image's test compiles in a third of the time.
UNOPTIMISED = '[profile.release]\nopt-level = 0\ncodegen-units = 16\nlto = "off"\n'


def rust():
    """Arguments that give the image's build this machine's Rust and downloaded crates."""
    target = Path.home() / ".cache/cairn/image-target"
    target.mkdir(parents=True, exist_ok=True)
    crates = Path(os.environ.get("CARGO_HOME") or Path.home() / ".cargo") / "registry"
    volumes = {run("rustc", "--print", "sysroot", cwd=ROOT): "/rust", crates: "/cargo/registry", target: "/target"}
    return [f"--volume={source}:{path}" for source, path in volumes.items()]


def image(packages):
    """With buildah, which needs no daemon. Returns the image's name."""
    storage = packages.work / "storage.conf"
    storage.write_text(f'[storage]\ndriver = "vfs"\ngraphroot = "{packages.work}/images"\nrunroot = "{packages.work}/run"\n')
    os.environ.update(CONTAINERS_STORAGE_CONF=str(storage), BUILDAH_ISOLATION="chroot")

    # The content of a `distroless` image: the C library, libgcc and /tmp.
    base = packages.work / "base"
    (base / "tmp").mkdir(parents=True)
    (base / "tmp").chmod(0o1777)
    run("apt-get", "-qq", "download", "libc6", "libgcc-s1", cwd=packages.work)
    for package in packages.work.glob("lib*.deb"):
        run("dpkg", "--extract", package, base)
    # What the published Rust image has, apart from Rust.
    build = debian("debian-gcc", "gcc,libc6-dev")
    for name, files, environment in [("base", base, []), ("build", build, RUST)]:
        container = run("buildah", "from", "scratch")
        run("buildah", "config", *(f"--env={variable}" for variable in environment), container)
        run("buildah", "copy", "--quiet", container, files, "/")
        if name == "build":
            (packages.work / "config.toml").write_text(UNOPTIMISED)
            run("buildah", "copy", "--quiet", container, packages.work / "config.toml", "/cargo/")
        run("buildah", "commit", "--quiet", "--rm", container, name)

    compiler = [] if packages.program else rust()
    name = packages.build("image", "--", "--build-arg", "BASE=localhost/base", "--build-arg", "BUILD_BASE=localhost/build", *compiler)
    container = run("buildah", "from", name)
    check_up("buildah", "run", container, "/usr/bin/cairn")
    return name


def compose(packages):
    """Runs the services of the profile `demo` from the image, with the commands, files and users of the Compose file."""
    import yaml  # From PyPI or Debian; only this test needs it.

    name = image(packages)
    # The services use fixed ports on loopback, so this process gets a network of its own. That is why this test is the last one.
    clone_newnet = 0x40000000
    assert ctypes.CDLL(None, use_errno=True).unshare(clone_newnet) == 0, os.strerror(ctypes.get_errno())
    run("ip", "link", "set", "lo", "up")
    file = ROOT / "deploy/compose/compose.yaml"
    services = yaml.safe_load(file.read_text())["services"]
    # The service `token` has BusyBox's image. This machine's shell stands in for it.
    token = packages.work / "volumes/token"
    token.mkdir(parents=True)
    *shell, script = services["token"]["command"]
    run(*shell, script.replace("/run/cairn", str(token)).replace("/etc/cairn", str(ROOT / "deploy/config")), group=65532)
    with contextlib.ExitStack() as stack:
        for service in ["demo-engine", "index", "agent", "router"]:
            settings = services[service]
            assert settings["network_mode"] == "host" and settings["image"].endswith(f"{name}}}"), settings
            options = [f"--env={variable}={value}" for variable, value in settings.get("environment", {}).items()]
            for volume in settings["volumes"]:
                source, target, *mode = volume.replace("${HF_HOME:-models}", "models").split(":")
                if source.startswith("."):
                    source = (file.parent / source).resolve()
                else:
                    source = packages.work / "volumes" / source
                    source.mkdir(parents=True, exist_ok=True)
                    os.chown(source, 65532, 65532)
                options += ["--volume", ":".join([str(source), target, *mode])]
            container = run("buildah", "from", name)
            stack.enter_context(running("buildah", "run", *options, container, "/usr/bin/cairn", *settings["command"]))
        deadline = time.monotonic() + TIMEOUT_S
        while True:
            try:
                assert chat("http://127.0.0.1:8080")["choices"]
                return
            except OSError:
                if time.monotonic() > deadline:
                    raise
                time.sleep(0.2)


def main():
    tests = {"wheel": wheel, "deb": deb, "image": image, "compose": compose}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--program", type=Path)
    parser.add_argument("tests", nargs="*", metavar="test", help=", ".join(tests))
    arguments = parser.parse_args()
    if unknown := set(arguments.tests) - set(tests):
        parser.error(f"unknown tests: {', '.join(unknown)}")
    for name in [name for name in tests if name in arguments.tests or not arguments.tests]:
        with tempfile.TemporaryDirectory(prefix="cairn-packages-") as work:
            tests[name](Packages(arguments.program, Path(work)))
        print(f"{name}: installed, and a request was answered", flush=True)


if __name__ == "__main__":
    main()
