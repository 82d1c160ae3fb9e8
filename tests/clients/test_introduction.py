"""The example with OpenAI's SDK in the manual's introduction."""

import re
import subprocess
import sys

from testkit import HANG_SECONDS, ROOT

BLOCKS = dict(re.findall(r"^```(\w+)\n(.*?)^```", (ROOT / "docs/index.md").read_text(), re.DOTALL | re.MULTILINE))
# Tests use free ports.
DEFAULT_URL = "http://127.0.0.1:8080"


def test_example_prints_the_documented_cache_hit(url):
    assert DEFAULT_URL in BLOCKS["python"]
    script = BLOCKS["python"].replace(DEFAULT_URL, url)

    printed = subprocess.check_output([sys.executable, "-c", script], text=True, timeout=HANG_SECONDS)

    assert printed == BLOCKS["text"]
