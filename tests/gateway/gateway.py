"""A real Envoy before pickers. It has deploy/envoy/envoy.yaml, and a listener for each way in which gateways differ from that."""

import copy
import json
import pathlib
from collections.abc import Sequence
from typing import Any

import client
import yaml
from roles import Process
from testkit import ROOT, Port, tool, wait_until

TYPES = "type.googleapis.com/envoy.extensions"
DESTINATION = "x-gateway-destination-endpoint"
# header: like Envoy AI Gateway. metadata: like Istio. buffered: like the first with its annotation for whole bodies.
STYLES = ("header", "metadata", "buffered")
# The modes of the request's and the response's body, where they differ from the file.
MODES = {"buffered": ("BUFFERED", "BUFFERED"), "streamed": ("BUFFERED", "STREAMED"), "bodiless": ("NONE", "NONE")}


class Envoy:
    """`urls` has the URL for each style. Only in the style `metadata` does Envoy know the `endpoints`, and use no others."""

    def __init__(self, folder: pathlib.Path, pickers: Sequence[str], endpoints: Sequence[str], tls: bool = True) -> None:
        config = yaml.safe_load((ROOT / "deploy/envoy/envoy.yaml").read_text())
        resources = config["static_resources"]
        self._ports = {name: Port() for name in ("admin", "header", "metadata", "impatient", *MODES)}
        self.urls = {name: f"http://{port}" for name, port in self._ports.items()}
        config["admin"] = {"address": address(str(self._ports["admin"]))}
        [example] = resources["listeners"]
        resources["listeners"] = [listener(example, style, port) for style, port in self._ports.items() if style != "admin"]
        to_pickers = resources["clusters"][0]
        to_pickers["load_assignment"] = assignment("pickers", pickers)
        to_pickers["health_checks"][0] |= {"interval": "0.1s", "no_traffic_interval": "0.1s", "timeout": "60s"}
        to_pickers["transport_socket"]["typed_config"]["common_tls_context"] = {"tls_params": {"tls_maximum_protocol_version": "TLSv1_2"}}
        if not tls:
            del to_pickers["transport_socket"]
        resources["clusters"].append(known_endpoints(endpoints))
        path = folder / f"envoy-{self._ports['admin'].number}.json"
        path.write_text(json.dumps(config))
        command = [tool("envoy"), "-c", str(path), "--concurrency", "1", "--disable-hot-restart", "--log-level", "warn"]
        self._process = Process(path.stem, command, folder)
        try:
            self.await_pickers(len(pickers))
        except TimeoutError as error:
            self.stop()
            raise TimeoutError(self._process.text()[-2000:]) from error

    def stat(self, name: str) -> int:
        found = client.get(f"{self.urls['admin']}/stats?filter=^{name}$").body.split()
        return int(found[-1]) if found else 0

    def await_pickers(self, count: int) -> None:
        """Waits until this many pickers pass Envoy's health checks."""

        def has_them() -> bool:
            return self.stat("listener_manager.workers_started") == 1 and self.stat("cluster.pickers.membership_healthy") == count

        wait_until(f"{count} healthy pickers", has_them, pause=0.05, ignore=(OSError,))

    def stop(self) -> None:
        self._process.kill()
        for port in self._ports.values():
            port.release()


def address(text: str) -> Any:
    host, port = text.removeprefix("http://").split(":")
    return {"socket_address": {"address": host, "port_value": int(port)}}


def assignment(name: str, addresses: Sequence[str]) -> Any:
    return {"cluster_name": name, "endpoints": [{"lb_endpoints": [{"endpoint": {"address": address(each)}} for each in addresses]}]}


def extension(kind: str, name: str, message: str, **fields: object) -> Any:
    return {"name": f"envoy.{kind}.{name}", "typed_config": {"@type": f"{TYPES}.{kind}.{name}.v3.{message}", **fields}}


def listener(example: Any, style: str, port: Port) -> Any:
    made = copy.deepcopy(example) | {"name": style, "address": address(str(port)), "enable_reuse_port": False}
    http = made["filter_chains"][0]["filters"][0]["typed_config"]
    processor = http["http_filters"][0]["typed_config"]
    if style in MODES:
        processor["processing_mode"] |= dict(zip(("request_body_mode", "response_body_mode"), MODES[style], strict=True))
    elif style == "impatient":
        http["stream_idle_timeout"] = "0.3s"
    elif style == "header":
        # It doesn't apply to streamed bodies, however long a request waits.
        processor["message_timeout"] = "0.001s"
    elif style == "metadata":
        # Otherwise engines get the body in chunks, whatever length the picker names.
        processor["allow_content_length_header"] = True
        processor["metadata_options"] = {
            "receiving_namespaces": {"untyped": ["envoy.lb"]},
            "forwarding_namespaces": {"untyped": ["envoy.lb", "envoy.lb.subset_hint"]},
        }
        hint = {"metadata_namespace": "envoy.lb.subset_hint", "key": f"{DESTINATION}-subset"}
        rules = [{"header": "x-test-subset", "on_header_present": hint}]
        http["http_filters"].insert(0, extension("filters.http", "header_to_metadata", "Config", request_rules=rules))
        http["route_config"]["virtual_hosts"][0]["routes"][0]["route"]["cluster"] = "known"
    return made


def known_endpoints(endpoints: Sequence[str]) -> Any:
    def policy(name: str, message: str, **fields: object) -> Any:
        return {"policies": [{"typed_extension_config": extension("load_balancing_policies", name, message, **fields)}]}

    chosen = policy(
        "override_host",
        "OverrideHost",
        override_host_sources=[{"metadata": {"key": "envoy.lb", "path": [{"key": DESTINATION}]}}],
        selected_host_key={"key": "envoy.lb", "path": [{"key": f"{DESTINATION}-served"}]},
        fallback_policy=policy("round_robin", "RoundRobin"),
    )
    return {"name": "known", "load_balancing_policy": chosen, "load_assignment": assignment("known", endpoints)}
