"""Keeps a number of streamed completions open, and records every one that fails or ends early."""

import http.client
import itertools
import json
import socket
import ssl
import threading
import time

from testkit import wait_until


class Client:
    """Sends requests to the router's Service with the engines' key, over TLS and with a new connection for each."""

    def __init__(self, address, name, ca, key):
        self.address, self.name, self.ca = address, name, ca
        self.headers = {"content-type": "application/json", "connection": "close", "authorization": f"Bearer {key}"}
        self.tls = ssl.create_default_context(cadata=ca)

    def post(self, path, body, timeout=60):
        return self.send("POST", path, json.dumps(body), self.headers, timeout)

    def get(self, path, headers=()):
        """A request without the key."""
        return self.send("GET", path, None, dict(headers), 60)

    def send(self, method, path, body, headers, timeout):
        connection = http.client.HTTPConnection(self.name, timeout=timeout)
        plain = socket.create_connection(self.address, timeout)
        connection.sock = self.tls.wrap_socket(plain, server_hostname=self.name)
        connection.request(method, path, body, headers)
        return connection.getresponse()


class Streams:
    """`count` threads, each with one stream after the other."""

    def __init__(self, client, model, count):
        self.client, self.model, self.count = client, model, count
        self.lock, self.stop = threading.Lock(), threading.Event()
        self.open, self.complete, self.failures = 0, 0, []
        self.numbers = itertools.count()
        self.threads = [threading.Thread(target=self.run, daemon=True) for _ in range(count)]

    def __enter__(self):
        for thread in self.threads:
            thread.start()
        self.check("start", share=1)
        return self

    def __exit__(self, *_):
        self.stop.set()
        for thread in self.threads:
            thread.join(120)
            if thread.is_alive():
                self.failures.append("a stream didn't end")

    def run(self):
        while not self.stop.is_set():
            problem = self.stream(f"Story number {next(self.numbers)}. " + "Once upon a time there was a cairn. " * 8)
            with self.lock:
                self.complete += not problem
                if problem:
                    self.failures.append(f"{time.strftime('%X')} {problem}")

    def stream(self, prompt):
        """Reads one stream to its end. Returns what went wrong, or nothing."""
        counted, last = False, ""
        try:
            response = self.client.post("/v1/completions", {"model": self.model, "prompt": prompt, "max_tokens": 400, "stream": True})
            if response.status != 200:
                return f"status {response.status}: {response.read(500)!r}"
            with self.lock:
                self.open += 1
            counted = True
            for line in response:
                if line.startswith(b"data: "):
                    last = line[6:].strip().decode()
                    if '"error"' in last:
                        return last
            return "" if last == "[DONE]" else f"the stream ended after {last!r}"
        except (OSError, http.client.HTTPException) as error:
            return repr(error)
        finally:
            if counted:
                with self.lock:
                    self.open -= 1

    def check(self, what, share=0.8):
        """Checks that no stream has failed so far, and that the threads go on with new ones."""
        wait_until(f"{what}: open streams", lambda: self.open >= self.count * share or self.failures)
        assert not self.failures, f"{what}: {len(self.failures)} requests failed: {self.failures[:5]}"
        print(f"  no request of {self.complete} failed", flush=True)
