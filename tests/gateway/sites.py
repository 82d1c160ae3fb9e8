"""Two clusters with TLS, and each front of docs/sites.md with the configuration that the page shows."""

from __future__ import annotations

import http.client
import json
import re
import secrets
import signal
import ssl
import subprocess
import tomllib
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any

import client
from roles import Process, Role, Settings
from testbed import OPERATOR_TOKEN, Router, Testbed
from testkit import HANG_SECONDS, ROOT, Port, cairn_binary, tool, wait_until

MODEL = "Qwen/Qwen3-8B"
CHAT = "/v1/chat/completions"
# A token every 20 ms, so that a test can interrupt a stream.
FREE = "prefill_token prefill_pair decode_sequence decode_context".split()
TIMING = {"custom": {"step_base_s": 0.02} | {f"{cost}_s": 0.0 for cost in FREE}}


def block(language: str, holding: str = "") -> str:
    """The page's only block of code in this language that has this text."""
    blocks = re.findall(f"^```{language}\n(.*?)^```", (ROOT / "docs/sites.md").read_text(), re.DOTALL | re.MULTILINE)
    [found] = [each for each in blocks if holding in each]
    return str(found)


def replaced(text: str, changes: dict[str, object]) -> str:
    for old, new in changes.items():
        assert old in text, f"the page no longer has {old}"
        text = text.replace(old, str(new))
    return text


class Door:
    """Where clients send requests. With `ca`, it has TLS."""

    def __init__(self, address: str, ca: Path | None = None) -> None:
        self.address = address
        self._tls = ssl.create_default_context(cafile=ca) if ca else None

    def connect(self) -> http.client.HTTPConnection:
        if self._tls:
            return http.client.HTTPSConnection(self.address, timeout=HANG_SECONDS, context=self._tls)
        return http.client.HTTPConnection(self.address, timeout=HANG_SECONDS)

    def send(self, path: str, body: object = None, headers: client.Headers | None = None) -> client.Response:
        with closing(self.connect()) as connection:
            return client.exchange(connection, "GET" if body is None else "POST", path, body, headers)

    def page(self, name: str) -> Any:
        """An operator path of a Cairn router."""
        return self.send(f"/cairn/{name}", headers={"x-cairn-operator": OPERATOR_TOKEN}).json()

    def reaches(self, engines: int) -> bool:
        return sum(bool(worker["eligible"] and worker["pool"]) for worker in self.page("status")["workers"]) == engines


class Site(Testbed):
    """A cluster with its own certificate authority: an index node, an agent, two simulated engines and a router."""

    def __init__(self, name: str, folder: Path) -> None:
        super().__init__(cairn_binary(), cairn_binary(), folder / name)
        self.name = name
        self.roles: list[Role] = []
        self.folder.mkdir()
        # Only the certificates are used. They are also valid for loopback.
        files = self.folder / "config"
        host = f"{name}.example"
        self.command("config", "generate", host, "--router-name", "sites.example", "--dir", files)
        self.ca = files / "ca.pem"
        self.certificate = {"tls_cert_file": f"{files}/hosts/{host}/tls.pem", "tls_key_file": f"{files}/hosts/{host}/tls.key"}

    def _role(self, program: Path, role: str, settings: Settings) -> Role:
        self.roles.append(super()._role(program, role, settings))
        return self.roles[-1]

    def command(self, *arguments: object) -> None:
        done = subprocess.run([self.program, *map(str, arguments)], capture_output=True, text=True, timeout=HANG_SECONDS, check=False)
        assert done.returncode == 0, done.stdout + done.stderr

    def open(self, fleet: Path, otlp: str) -> None:
        """Starts the roles, and applies the file `fleet`."""
        self.index_address = self.index()
        self.engines = [self.engine(model=MODEL, timing=TIMING, telemetry={"otlp_endpoint": otlp}) for _ in range(2)]
        self.agent(self.index_address, [{"url": engine.url} for engine in self.engines])
        self.apply(fleet)
        router = self.router_of(
            self.index_address,
            [],
            follow="cluster",
            data_dir=self._data("router"),
            operator_token_file=self.operator_token_file,
            security=self.certificate,
            telemetry={"otlp_endpoint": otlp},
        )
        self.door = Door(router.url.partition("://")[2], self.ca)
        wait_until(f"{self.name} serves", lambda: self.door.send("/health").status == 200 and self.door.reaches(len(self.engines)))

    def apply(self, fleet: Path) -> None:
        self.command("apply", fleet, "--index", self.index_address)

    def signal(self, number: int) -> None:
        """Sends a signal to all processes of the site."""
        for role in reversed(self.roles):
            role.signal(number)

    def has_served(self, response_id: str) -> bool:
        return bool(self.door.page(f"decisions?id={response_id}&summary=true")["decisions"])


class Sites:
    """The sites east and west, with the page's tenants. `folder` stands for /etc/cairn."""

    def __init__(self, folder: Path, stack: ExitStack, otlp: str = "") -> None:
        self.folder = folder
        self.otlp = otlp
        self.fleet = folder / "fleet.toml"
        self.fleet.write_text(block("toml", "[[tenant]]"))
        self.keys = {}
        for tenant in tomllib.loads(self.fleet.read_text())["tenant"]:
            self.keys[tenant["name"]] = secrets.token_hex(32)
            (folder / tenant["api_key_file"]).write_text(self.keys[tenant["name"]])

        self.both = [stack.enter_context(Site(name, folder)) for name in ("east", "west")]
        for site in self.both:
            # A stopped process would delay the end.
            stack.callback(site.signal, signal.SIGCONT)
            site.open(self.fleet, otlp)
        (folder / "sites.pem").write_text("".join(site.ca.read_text() for site in self.both))

    def origin_of(self, response_id: str) -> Site:
        return wait_until("a site knows the response", lambda: next((site for site in self.both if site.has_served(response_id)), None))

    @contextmanager
    def front(self, kind: str) -> Iterator[Door]:
        """Starts `cairn`, `envoy` or `nginx` in front of the sites."""
        with ExitStack() as stack:
            if kind == "cairn":
                yield self._cairn(stack)
                return
            port = Port()
            stack.callback(port.release)
            command = self._envoy(port) if kind == "envoy" else self._nginx(port)
            process = Process(kind, command, self.folder)
            stack.callback(process.kill)
            door = Door(str(port))
            try:
                wait_until(f"{kind} serves", lambda: door.send("/health").status == 200, ignore=(OSError,))
            except TimeoutError as error:
                raise TimeoutError(process.text()[-2000:]) from error
            yield door

    def _addresses(self) -> dict[str, object]:
        return {f"{site.name}.example:8080": site.door.address for site in self.both}

    def _cairn(self, stack: ExitStack) -> Door:
        # The front borrows a certificate.
        lender = self.both[0]
        changes = {
            "http://jaeger:4317": self.otlp,
            "/etc/cairn/tls.pem": lender.certificate["tls_cert_file"],
            "/etc/cairn/tls.key": lender.certificate["tls_key_file"],
            "/etc/cairn/front-token": lender.operator_token_file,
            "/etc/cairn": self.folder,
        }
        config = self.folder / "public.toml"
        config.write_text(replaced(block("toml", "[[engine]]"), self._addresses() | changes))
        # The page's front listens beyond loopback, where a router has more requirements. This check opens no port.
        lender.command("router", "--check-config", config)

        settings = tomllib.loads(config.read_text()) | {"listen": "127.0.0.1:0"}
        role = Role(cairn_binary(), "router", "front", settings, self.folder)
        stack.callback(role.stop)
        door = Door(Router(role).url.partition("://")[2], lender.ca)
        wait_until("the front reaches both sites", lambda: door.reaches(len(self.both)))
        return door

    def _envoy(self, port: Port) -> list[str]:
        changes: dict[str, object] = {"port_value: 10000}}": f"port_value: {port.number}}}}}\n      enable_reuse_port: false"}
        for site in self.both:
            changes[f"{site.name}.example, port_value: 8080"] = site.door.address.replace(":", ", port_value: ")
        config = self.folder / "envoy.yaml"
        config.write_text(replaced(block("yaml"), changes | {"/etc/cairn": self.folder}))
        return [tool("envoy"), "-c", str(config), "--concurrency", "1", "--disable-hot-restart", "--log-level", "warn"]

    def _nginx(self, port: Port) -> list[str]:
        own = replaced(block("nginx"), self._addresses() | {"127.0.0.1:10000": port, "/etc/cairn": self.folder})
        temporary = "".join(f"{kind}_temp_path {self.folder};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
        config = self.folder / "nginx.conf"
        config.write_text(
            f"daemon off; master_process off; pid {self.folder}/nginx.pid; events {{}} http {{ access_log off; {temporary}\n{own}}}"
        )
        return [tool("nginx"), "-e", "stderr", "-c", str(config)]


class Conversation:
    """A tenant's chat. It shares no block with another one, unless it begins `like` that one, with the same session id."""

    def __init__(
        self, sites: Sites, door: Door, tenant: str = "support", like: Conversation | None = None, header: str = "x-session-id"
    ) -> None:
        self.sites = sites
        self.door = door
        self.tenant = tenant
        self.header = header
        self.session: str = like.session if like else secrets.token_hex(8)
        self.messages = [{"role": "user", "content": f"{self.session} " * 100}]
        # The id of each turn's response.
        self.ids: list[str] = []

    def request(self, **more: object) -> tuple[dict[str, object], dict[str, str]]:
        """The body and the headers of the next turn."""
        body = {"model": MODEL, "messages": self.messages, "max_tokens": 2, **more}
        return body, {"authorization": f"Bearer {self.sites.keys[self.tenant]}", self.header: self.session}

    def send(self, headers: client.Headers | None = None, **more: object) -> client.Response:
        body, own = self.request(**more)
        return self.door.send(CHAT, body, {**own, **(headers or {})})

    @contextmanager
    def stream(self, **more: object) -> Iterator[http.client.HTTPResponse]:
        """The next turn's response, after its first event."""
        body, headers = self.request(stream=True, **more)
        with closing(self.door.connect()) as connection:
            connection.request("POST", CHAT, json.dumps(body), headers | {"content-type": "application/json"})
            response = connection.getresponse()
            assert response.status == 200 and response.readline().startswith(b"data:")
            yield response

    def turn(self, **more: object) -> float:
        """Takes a turn. Returns the share of the prompt that was cached."""
        response = self.send(None, **more)
        assert response.status == 200, response
        body = response.json()
        self.ids.append(body["id"])
        self.messages += [{"role": "assistant", "content": body["choices"][0]["message"]["content"]}, {"role": "user", "content": "Go on."}]
        return float(body["usage"]["prompt_tokens_details"]["cached_tokens"] / body["usage"]["prompt_tokens"])

    def places(self) -> list[Site]:
        """The site of each turn so far."""
        return [self.sites.origin_of(each) for each in self.ids]
