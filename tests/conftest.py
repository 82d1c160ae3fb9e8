"""Options and fixtures of all Python suites, and their isolation from the caller."""

import contextlib
import os
import signal
from pathlib import Path

import pytest

# Tests with these markers run only with --soak.
SOAK_MARKERS = "soak", "figures", "old_release"
# The tests in these files download something, so they keep the caller's proxies.
DOWNLOADING = "test_lint.py", "test_continuation.py", "test_hub_models.py", "test_litellm.py", "test_media_names.py"


def isolate():
    """Keeps the caller's variables and ignored signals from the tests. Returns the removed variables."""
    # `nohup` and background jobs ignore these signals. Child processes inherit that, but they don't inherit a handler.
    for number in signal.SIGHUP, signal.SIGINT, signal.SIGQUIT:
        if signal.getsignal(number) == signal.SIG_IGN:
            signal.signal(number, lambda *_: None)
    # Routers download the tokenizer of a model whose name looks like one on Hugging Face. A test that wants that sets this to 0.
    os.environ["HF_HUB_OFFLINE"] = "1"
    prefixes = tuple(filter(None, Path(__file__).with_name("environment.txt").read_text().splitlines()))
    return {name: os.environ.pop(name) for name in list(os.environ) if name.upper().startswith(prefixes)}


PROXIES = {name.lower(): value for name, value in isolate().items() if name.upper().endswith("_PROXY")}


def pytest_addoption(parser):
    parser.addoption("--soak", action="store_true", help="also run the long tests")
    parser.addoption("--full", action="store_true", help="run the long tests at their full size")
    parser.addoption("--pictures", action="store_true", help="draw the console's pictures in docs/images")


def pytest_collection_modifyitems(config, items):
    if not config.getoption("soak"):
        long = [item for item in items if any(map(item.get_closest_marker, SOAK_MARKERS))]
        config.hook.pytest_deselected(items=long)
        items[:] = [item for item in items if item not in long]


@pytest.fixture(scope="module", autouse=True)
def proxies_for_downloads(request):
    with pytest.MonkeyPatch.context() as patch:
        if PROXIES and request.path.name in DOWNLOADING:
            for name, value in PROXIES.items():
                patch.setenv(name, value)
            patch.setenv("no_proxy", "localhost,127.0.0.1", prepend=",")
        yield


@pytest.fixture(scope="module")
def start():
    """`start(process)` returns its argument, and calls its `stop` after the last test of the file."""
    with contextlib.ExitStack() as stack:

        def register(process):
            stack.callback(process.stop)
            return process

        yield register
