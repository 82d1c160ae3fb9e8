"""The services of the Compose file as processes, with its commands, variables and files. A folder stands in for each volume."""

import contextlib
import os
import re
import shutil
import subprocess

import client
import pytest
import yaml
from testkit import HANG_SECONDS, ROOT, Port, cairn_binary, tool, wait_until

SERVICES = yaml.safe_load((ROOT / "deploy/compose/compose.yaml").read_text())["services"]
KEY = "1" * 64


class Compose:
    def __init__(self, folder, stack):
        self.folder, self.stack, self.ports = folder, stack, {}
        self.config = shutil.copytree(ROOT / "deploy/config", folder / "config")
        for file in self.config.iterdir():
            file.write_text(self.on_host(file.stem, file.read_text()))

    def address(self, port):
        if port not in self.ports:
            self.ports[port] = Port()
            self.stack.callback(self.ports[port].release)
        return str(self.ports[port])

    def on_host(self, service, text):
        """Replaces the paths that a service mounts, and the fixed ports."""
        for volume in SERVICES.get(service, {}).get("volumes", []):
            source, target, *_ = volume.replace("${HF_HOME:-models}", "models").split(":")
            folder = self.folder / source.removeprefix("../")
            folder.mkdir(exist_ok=True)
            text = text.replace(target, str(folder))
        return re.sub(r"127\.0\.0\.1:(\d+)", lambda found: self.address(int(found[1])), text)

    def command(self, service):
        return [self.on_host(service, word) for word in SERVICES[service]["command"]]

    def environment(self, service):
        return os.environ | {name: self.on_host(service, value) for name, value in SERVICES[service].get("environment", {}).items()}

    def make_token(self):
        shell = [tool("busybox")] if shutil.which("busybox") else []
        subprocess.run([*shell, *self.command("token")], check=True, timeout=HANG_SECONDS)
        return self.folder / "token/token"

    def up(self):
        self.make_token()
        for service in ("demo-engine", "index", "agent", "router"):
            process = subprocess.Popen([cairn_binary(), *self.command(service)], env=self.environment(service), stdin=subprocess.DEVNULL)
            self.stack.callback(process.wait)
            self.stack.callback(process.kill)

    def cairn(self, service, *arguments):
        """A command in a container, or without a service, on the host."""
        addresses = {"CAIRN_INDEX": self.address(7400), "CAIRN_ROUTER": f"http://{self.address(8080)}"}
        environment = (self.environment(service) if service else os.environ) | addresses
        return subprocess.run([cairn_binary(), *arguments], env=environment, capture_output=True, text=True, timeout=HANG_SECONDS)

    def ask(self, headers):
        return client.post(f"http://{self.address(8080)}/v1/completions", {"model": "cairn-demo", "prompt": "x"}, headers).status


@pytest.fixture
def compose(tmp_path):
    with contextlib.ExitStack() as stack:
        yield Compose(tmp_path, stack)


def test_token_is_made_once_and_gives_way_to_that_of_the_user(compose):
    file = compose.make_token()
    made = file.read_text()
    assert re.fullmatch("[0-9a-f]{64}", made) and file.stat().st_mode & 0o777 == 0o640
    assert compose.make_token().read_text() == made

    (compose.config / "token").write_text(KEY)
    assert [compose.make_token().read_text() for _ in range(2)] == [KEY, KEY]
    (compose.config / "token").unlink()
    assert compose.make_token().read_text() not in (KEY, made)


def test_only_roles_get_the_token_and_they_wait_for_it():
    holders = {name for name, service in SERVICES.items() if "token:/run/cairn:ro" in service["volumes"]}
    waiting = {name for name, service in SERVICES.items() if "token" in service.get("depends_on", {})}
    assert holders == waiting == {"index", "agent", "router"}


@pytest.mark.parametrize("has_tenant", [False, True])
def test_clients_are_served_and_only_holders_of_the_token_reach_the_index(compose, has_tenant):
    if has_tenant:
        (compose.config / "a.key").write_text(KEY)
        with (compose.config / "router.toml").open("a") as file:
            file.write(f'[[tenant]]\nname = "a"\napi_key_file = "{compose.config}/a.key"\n')
    compose.up()
    headers = {"authorization": f"Bearer {KEY}"} if has_tenant else {}
    wait_until("a response", lambda: compose.ask(headers) == 200, ignore=(OSError,))
    assert compose.ask({}) == (401 if has_tenant else 200)

    for command in (["status"], ["explain", "--last"], ["history"]):
        done = compose.cairn("router", *command)
        assert done.returncode == 0, done.stderr
    done = compose.cairn(None, "status", "--cluster-token-file", str(compose.folder / "token/token"))
    assert done.returncode == 0, done.stderr
    done = compose.cairn(None, "drain", f"http://{compose.address(8000)}")
    assert done.returncode == 1 and "the token is missing" in done.stderr, done.stderr
