"""A small tier behind a relay, so that a fault can strike between two commands of a client."""

import contextlib
import re
import signal
import socket
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from pathlib import Path
from typing import Any

import redis
from processes import Process, call, free_ports
from testkit import cairn_binary, tool, wait_until

MEMORY_MIB, LEASE_MS = 16, 100
COMMAND = re.compile(rb"\*\d\r\n\$3\r\n(GET|SET)\r\n\$\d+\r\n([^\r]+)\r\n")


class FaultyTier:
    def __init__(self, directory: Path, password: str = "", memory_mib: int = MEMORY_MIB) -> None:
        self.port, self.relay_port, self.metrics_port = free_ports(3)
        self.password_file = directory / "password"
        self.password_file.write_text(password)
        self.client: Any = redis.Redis.from_url(f"redis://127.0.0.1:{self.port}", password=password, protocol=2)
        self.lock = threading.Lock()
        self.armed: tuple[bytes, int, Callable[[bytes], object], Future[object]] | None = None
        # Whether the last armed fault has begun.
        self.has_struck = threading.Event()
        self.fillers = 0
        self.process = Process("tier", self.command(directory / "config", password, memory_mib), directory)
        self.open_relay()

    def command(self, config: Path, password: str, memory_mib: int) -> list[str | Path]:
        config.write_text(
            f'listen = "127.0.0.1:{self.port}"\nmemory_mib = {memory_mib}\nlease_ms = {LEASE_MS}\n'
            f'metrics.listen = "127.0.0.1:{self.metrics_port}"\n'
            + (f'[[user]]\nname = "default"\npassword_file = "{self.password_file}"\n' if password else "")
        )
        return [cairn_binary(), "tier", "--config", config]

    def login(self, password: str) -> dict[str, str]:
        """The fields of LMCache's adapter."""
        return {"username": "default", "password": password}

    def open_relay(self) -> None:
        wait_until("the tier to start", self.client.ping, pause=0.02, ignore=(redis.ConnectionError,))
        self.listener = socket.create_server(("127.0.0.1", self.relay_port))
        threading.Thread(target=self.accept, args=[self.listener], daemon=True).start()

    def accept(self, listener: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while True:
                client, tier = listener.accept()[0], socket.create_connection(("127.0.0.1", self.port))
                for ends in [(client, tier), (tier, client)]:
                    threading.Thread(target=self.relay, args=ends, daemon=True).start()

    def relay(self, source: socket.socket, target: socket.socket) -> None:
        with source, contextlib.suppress(OSError):
            target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := source.recv(1 << 16):
                if self.armed and (command := COMMAND.match(data)):
                    self.strike(*command.groups())
                target.sendall(data)
        with contextlib.suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)

    def before(self, command: str, fault: Callable[[bytes], object], skip: int = 0) -> Future[object]:
        """Lets `skip` commands of this name pass, and holds all others until `fault` has run with the key of the next one."""
        done: Future[object] = Future()
        self.has_struck.clear()
        self.armed = (command.encode(), skip, fault, done)
        return done

    def strike(self, command: bytes, key: bytes) -> None:
        with self.lock:
            if not self.armed or self.armed[0] != command:
                return
            _, skip, fault, done = self.armed
            if skip:
                self.armed = (command, skip - 1, fault, done)
                return

            self.has_struck.set()
            try:
                result = fault(key)
                self.armed = None
                done.set_result(result)
            except Exception as error:
                self.armed = None
                done.set_exception(error)

    def fill(self, key: bytes) -> bool:
        """Stores and reads twice as much as fits. Returns whether `key` was evicted."""
        for _ in range(8 * MEMORY_MIB):
            self.fillers += 1
            self.client.set(self.fillers, bytes(1 << 18))
            self.client.get(self.fillers)
        return not self.client.strlen(key)

    def fill_after_lease(self, key: bytes) -> bool:
        time.sleep(2 * LEASE_MS / 1000)
        return self.fill(key)

    def lose_after_lease(self, key: bytes) -> None:
        """Fills the store, and deletes `key` if it is still there: no store promises which values it evicts."""
        if not self.fill_after_lease(key):
            self.client.delete(key)

    def reject(self, key: bytes) -> None:
        """Stores a value of another length, so that the client's is rejected."""
        self.client.set(key, b"another layout")

    def terminate(self, _key: bytes = b"") -> None:
        """Sends SIGTERM, and waits until the tier has exited."""
        self.close_relay()
        self.process.signal(signal.SIGTERM)
        wait_until("the tier to stop", lambda: not self.process.alive(), pause=0.02)

    def stop(self, _key: bytes = b"") -> None:
        """Sends SIGKILL."""
        self.close_relay()
        self.process.kill()

    def close_relay(self) -> None:
        with self.listener, contextlib.suppress(OSError):
            self.listener.shutdown(socket.SHUT_RDWR)

    def restart(self) -> None:
        self.stop()
        self.process.start()
        self.open_relay()

    def hits(self) -> int:
        """The number of values that were read since the start of the process."""
        return int(self.client.info("stats")["keyspace_hits"])

    def rejections(self) -> int:
        page = call(f"http://127.0.0.1:{self.metrics_port}/metrics")[2].decode()
        return int(re.findall(r'result="rejected"} (\d+)', page)[0])


class FaultyRedis(FaultyTier):
    """Valkey or Redis in the place of the tier."""

    seen = 0

    def command(self, config: Path, password: str, memory_mib: int) -> list[str | Path]:
        config.write_text(
            f'bind 127.0.0.1\nport {self.port}\nrequirepass {password}\nsave ""\ndir "{config.parent}"\nmaxmemory {memory_mib}mb\n'
            "maxmemory-policy allkeys-lru\nnotify-keyspace-events E$gxe\n"
        )
        return [tool("valkey-server", "redis-server"), config]

    def login(self, password: str) -> dict[str, str]:
        return {"username": password, "password": "default"}  # LMCache swaps them

    def reject(self, key: bytes) -> None:
        """Rejects all writes until `rejections` has seen one."""
        self.client.config_set("min-replicas-to-write", 1)

    def rejections(self) -> int:
        count = int(self.client.info("commandstats")["cmdstat_set"]["rejected_calls"])
        if count > self.seen:
            self.client.config_set("min-replicas-to-write", 0)
        self.seen = count
        return count

    def hits(self) -> int:
        """The number of reads. `keyspace_hits` includes lookups here."""
        return int(self.client.info("commandstats").get("cmdstat_get", {}).get("calls", 0))
