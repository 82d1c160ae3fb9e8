"""A real Envoy that speaks HTTP/2 to routers, with the settings in docs/connections.md."""

import json
import pathlib
from collections.abc import Mapping
from typing import Any

import client
from gateway import TYPES, address, assignment, extension
from roles import Process
from testkit import Port, tool, wait_until

# A request names its router, so that a test knows which one has served it.
ROUTER_HEADER = "x-test-router"
HTTP2 = {"initial_stream_window_size": 128 << 10, "initial_connection_window_size": 512 << 20}
# h2 ends a connection for a path that isn't UTF-8.
NOT_ASCII = {"name": ":path", "string_match": {"safe_regex": {"regex": "[ -~]*"}}, "invert_match": True}
ONLY_ASCII_PATHS = {"match": {"prefix": "/", "headers": [NOT_ASCII]}, "direct_response": {"status": 400}}


class Http2Gateway:
    """All requests to a router share one connection. `routers` has HOST:PORT by name. With an `authority`, they have TLS."""

    def __init__(self, folder: pathlib.Path, routers: Mapping[str, str], authority: pathlib.Path | None = None) -> None:
        self._ports = self._admin, self._port = Port(), Port()
        self.url = f"http://{self._port}"
        routes = [
            {
                "match": {"prefix": "/", "headers": [{"name": ROUTER_HEADER, "string_match": {"exact": name}}]},
                "route": {"cluster": name, "timeout": "0s"},
            }
            for name in routers
        ]
        http = extension(
            "filters.network",
            "http_connection_manager",
            "HttpConnectionManager",
            stat_prefix="clients",
            upgrade_configs=[{"upgrade_type": "websocket"}],
            route_config={"virtual_hosts": [{"name": "all", "domains": ["*"], "routes": [ONLY_ASCII_PATHS, *routes]}]},
            http_filters=[extension("filters.http", "router", "Router")],
        )
        listener = {"name": "in", "address": address(str(self._port)), "enable_reuse_port": False, "filter_chains": [{"filters": [http]}]}
        resources = {"listeners": [listener], "clusters": [cluster(name, place, authority) for name, place in routers.items()]}
        path = folder / "envoy.json"
        path.write_text(json.dumps({"admin": {"address": address(str(self._admin))}, "static_resources": resources}))
        command = [tool("envoy"), "-c", str(path), "--concurrency", "1", "--disable-hot-restart", "--log-level", "warn"]
        self._process = Process("envoy", command, folder)
        try:
            wait_until("Envoy listens", lambda: self.stat("listener_manager.workers_started") == 1, pause=0.05, ignore=(OSError,))
        except TimeoutError as error:
            self.stop()
            raise TimeoutError(self._process.text()[-2000:]) from error

    def stat(self, name: str) -> int:
        found = client.get(f"http://{self._admin}/stats?filter=^{name}$").body.split()
        return int(found[-1]) if found else 0

    def stop(self) -> None:
        self._process.kill()
        for port in self._ports:
            port.release()


def cluster(name: str, place: str, authority: pathlib.Path | None) -> Any:
    kind = "upstreams.http.v3.HttpProtocolOptions"
    options = {"@type": f"{TYPES}.{kind}", "explicit_http_config": {"http2_protocol_options": HTTP2}}
    made = {"name": name, "load_assignment": assignment(name, [place])}
    made["typed_extension_protocol_options"] = {f"envoy.extensions.{kind}": options}
    if authority:
        context = {"alpn_protocols": ["h2"], "validation_context": {"trusted_ca": {"filename": str(authority)}}}
        made["transport_socket"] = extension("transport_sockets", "tls", "UpstreamTlsContext", common_tls_context=context)
    return made
