"""A real Envoy before a router: as a proxy with a timeout, or with the router as its endpoint picker."""

import json
from collections.abc import Sequence

import client
from gateway import TYPES, address, assignment, extension
from pickers import Site
from roles import Process
from testbed import Engine, Router
from testkit import tool, wait_until

NO_GATEWAY, PROXY, PICKER = GATEWAYS = "no gateway", "Envoy as a proxy", "Envoy with the picker"
# Envoy names this limit in each request. It is over twice the time after which a held request gets a keep-alive.
ROUTE_TIMEOUT_S = 45


class GatewaySite(Site):
    def entrance(self, gateway: str, router: Router, engines: Sequence[Engine]) -> str:
        """Starts the gateway. Returns the URL for clients."""
        if gateway == PICKER:
            return self.envoy([router], engines).urls["header"]
        return self._proxy(router) if gateway == PROXY else router.url

    def _proxy(self, router: Router) -> str:
        route = {"match": {"prefix": "/"}, "route": {"cluster": "routers", "timeout": f"{ROUTE_TIMEOUT_S}s"}}
        http = {
            "@type": f"{TYPES}.filters.network.http_connection_manager.v3.HttpConnectionManager",
            "stat_prefix": "clients",
            "route_config": {"virtual_hosts": [{"name": "all", "domains": ["*"], "routes": [route]}]},
            "http_filters": [extension("filters.http", "router", "Router")],
        }
        port = self._hold()
        listener = {
            "address": address(str(port)),
            "enable_reuse_port": False,
            "filter_chains": [{"filters": [{"name": "http", "typed_config": http}]}],
        }
        cluster = {"name": "routers", "load_assignment": assignment("routers", [router.url])}
        config = self.folder / "envoy.json"
        config.write_text(json.dumps({"static_resources": {"listeners": [listener], "clusters": [cluster]}}))

        command = [tool("envoy"), "-c", str(config), "--concurrency", "1", "--disable-hot-restart", "--log-level", "warn"]
        self._processes.callback(Process("envoy", command, self.folder).kill)
        url = f"http://{port}"
        wait_until("Envoy reaches the router", lambda: client.get(f"{url}/readyz").status == 200, ignore=(OSError,))
        return url
