"""A role whose memory and metrics a test reads."""

import re
from pathlib import Path

import client
from roles import Role


class MeasuredRole(Role):
    def kib(self) -> int:
        status = Path(f"/proc/{self._process.pid}/status").read_text()
        return int(re.findall(r"RssAnon:\s+(\d+)", status)[0])

    def mib(self) -> int:
        return self.kib() // 1024

    def metric(self, name: str) -> float:
        """The sum over all labels."""
        page = client.get(f"http://{self.ready['ops']}/metrics").body.decode()
        return sum(map(float, re.findall(rf"^{name}(?:{{.*}})? (.+)$", page, re.MULTILINE)))
