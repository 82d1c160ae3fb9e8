"""Options and fixtures of all Python suites, and their isolation from the caller."""

import contextlib
import os
import signal
from pathlib import Path

import pytest

# Tests with these markers run only with --soak.
SOAK_MARKERS = "soak", "figures"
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
    # Downloads fail with an OverflowError if the caller's value means "no limit".
    os.environ["HF_HUB_ETAG_TIMEOUT"] = "300"
    prefixes = tuple(filter(None, Path(__file__).with_name("environment.txt").read_text().splitlines()))
    return {name: os.environ.pop(name) for name in list(os.environ) if name.upper().startswith(prefixes)}


PROXIES = {name.lower(): value for name, value in isolate().items() if name.upper().endswith("_PROXY")}


def pytest_addoption(parser):
    parser.addoption("--soak", action="store_true", help="also run the long tests")
    parser.addoption("--full", action="store_true", help="run the long tests at their full size, and all their cases")
    parser.addoption("--part", action="append", help="run only the tests of this part; may be repeated")
    parser.addoption("--newest-vllm", action="store_true", help="test the vLLM of tests/real/setup_newest.sh")
    parser.addoption("--pictures", action="store_true", help="draw the console's pictures in docs/images")


def pytest_configure(config):
    if config.getoption("newest_vllm"):
        os.environ["CAIRN_VLLM_DIR"] = str(Path.home() / ".cache/cairn/vllm-newest")


def case_of(item):
    """The id of a test's parameters."""
    return item.callspec.id if hasattr(item, "callspec") else None


def part_of(item):
    """The name in a test's closest marker `part`, or else that of its folder. So each test is in exactly one part."""
    marker = item.get_closest_marker("part")
    return marker.args[0] if marker else item.path.parent.name


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem(name, obj):
    """A case that was renamed must not drop out of the usual soak."""
    items = yield
    if isinstance(items, list):
        kept = {case for mark in getattr(obj, "pytestmark", ()) if mark.name == "full" for case in mark.kwargs.get("but", ())}
        if unknown := kept - set(map(case_of, items)):
            raise ValueError(f"the marker `full` of {name} names cases that don't exist: {sorted(unknown)}")
    return items


def pytest_collection_modifyitems(config, items):
    def is_left_out(item):
        if config.getoption("part") and part_of(item) not in config.getoption("part"):
            return True

        is_long = any(map(item.get_closest_marker, SOAK_MARKERS))
        is_full = any(case_of(item) not in mark.kwargs.get("but", ()) for mark in item.iter_markers("full"))
        return (is_long and not config.getoption("soak")) or (is_full and not config.getoption("full"))

    config.hook.pytest_deselected(items=list(filter(is_left_out, items)))
    items[:] = [item for item in items if not is_left_out(item)]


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
