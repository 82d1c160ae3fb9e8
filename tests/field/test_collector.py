"""Traces reach a collector with OpenTelemetry's variables, and despite its failures."""

import gzip
import socket
import ssl
import subprocess
import uuid

import pytest
from client import get
from mock_engine import CUT, MockEngine, Reply
from testkit import HANG_SECONDS, tool, wait_until


class Collector(MockEngine):
    """Accepts OTLP over HTTP, after it has given each of `failures` once."""

    def __init__(self, *failures):
        super().__init__(routes={"/v1/traces": self.export})
        self.failures, self.accepted = list(failures), b""

    def export(self, request):
        if self.failures:
            return self.failures.pop()
        self.accepted += gzip.decompress(request.body) if request.headers["content-encoding"] == "gzip" else request.body
        return Reply()


@pytest.fixture
def traced(today, monkeypatch):
    """Starts a router with these variables, and sends a request. Returns the router and the trace's id."""

    def start(**variables):
        for name, value in variables.items():
            monkeypatch.setenv(f"OTEL_EXPORTER_OTLP_{name}", str(value))
        router, trace = today.router([MockEngine()]), uuid.uuid4()
        assert router.complete({"model": "m", "prompt": "a"}, {"traceparent": f"00-{trace.hex}-00f067aa0ba902b7-01"}).status == 200
        return router, trace.bytes

    return start


def test_url_of_traces_gets_http_with_gzip(traced):
    collector = Collector()
    _, trace = traced(TRACES_ENDPOINT=f"{collector.url}/v1/traces", COMPRESSION="gzip")
    wait_until("the trace", lambda: trace in collector.accepted)
    assert collector.seen[0].headers["content-encoding"] == "gzip"


@pytest.mark.parametrize("failures", [[CUT] * 5, [Reply(429, "", {"retry-after": "4"})]], ids=["restart", "throttled"])
def test_export_is_repeated_until_the_timeout(traced, failures):
    collector = Collector(*failures)
    router, trace = traced(ENDPOINT=collector.url)
    wait_until("the trace", lambda: trace in collector.accepted)
    assert collector.seen[0].body in collector.accepted
    assert 'cairn_lost_spans_total{reason="export_failed"} 0\n' in get(f"{router.url}/metrics").body.decode()


def test_lost_spans_are_counted(traced):
    router, _ = traced(ENDPOINT=Collector(*[Reply(503)] * 100).url, TIMEOUT=200)
    lost = 'cairn_lost_spans_total{reason="export_failed"} '
    wait_until("the loss", lambda: int(get(f"{router.url}/metrics").body.decode().split(lost)[1].split()[0]) > 0)


def test_silent_grpc_connection_is_replaced(traced):
    with socket.create_server(("127.0.0.1", 0)) as collector:
        collector.settimeout(HANG_SECONDS)
        traced(ENDPOINT=f"http://127.0.0.1:{collector.getsockname()[1]}", PROTOCOL="grpc")
        with collector.accept()[0], collector.accept()[0] as second:
            assert second.recv(3) == b"PRI"


@pytest.mark.parametrize("protocol", ["grpc", "http/protobuf"])
def test_client_certificate_is_presented(traced, tmp_path, protocol):
    key, cert = tmp_path / "key.pem", tmp_path / "cert.pem"
    options = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=a -addext subjectAltName=IP:127.0.0.1"
    subprocess.run([tool("openssl"), *options.split(), "-addext", "basicConstraints=CA:FALSE", "-keyout", key, "-out", cert], check=True)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(cert, key)
    tls.load_verify_locations(cert)
    tls.set_alpn_protocols(["h2", "http/1.1"])
    tls.verify_mode = ssl.CERT_REQUIRED

    with socket.create_server(("127.0.0.1", 0)) as collector:
        collector.settimeout(HANG_SECONDS)
        url = f"https://127.0.0.1:{collector.getsockname()[1]}"
        traced(ENDPOINT=url, PROTOCOL=protocol, CERTIFICATE=cert, CLIENT_CERTIFICATE=cert, CLIENT_KEY=key)
        with tls.wrap_socket(collector.accept()[0], server_side=True) as connection:
            assert connection.getpeercert()["subject"] == ((("commonName", "a"),),)


@pytest.mark.parametrize("exports", [False, True])
def test_engine_gets_the_known_trace_flags(today, exports):
    engine = MockEngine()
    router = today.router([engine], telemetry={"otlp_endpoint": f"{Collector().url}/v1/traces" if exports else ""})
    for sent, passed in [("03", "03"), ("02", "02"), ("01", "01")]:
        router.complete({"model": "m", "prompt": "a"}, {"traceparent": f"00-{uuid.uuid4().hex}-00f067aa0ba902b7-{sent}"})
        assert engine.completions()[-1].headers["traceparent"].endswith(f"-{passed}")
