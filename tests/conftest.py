"""Options, retries and fixtures of all Python suites."""

import contextlib
import os

import pytest

# Routers download the tokenizer of a model whose name looks like one on Hugging Face. A test that wants that sets this to 0.
os.environ["HF_HUB_OFFLINE"] = "1"

# The only tests that run again after a failure, each with the reason.
RETRIED = {
    "test_hit_rate_is_predicted_and_near_the_best": "requests run concurrently, so one can overtake the events of another",
    "test_replay_predicts_hit_rates": "if an engine gets no CPU for a while, kv moves its prefixes to others",
    "test_engine_with_a_full_cache_gets_few_prompts[4ebd320]": "the fault shows only while requests overlap",
    "test_burst_of_one_prompt_is_computed_by_few_engines[4ebd320]": "a busy machine sends the burst too slowly to show the fault",
    "test_burst_of_one_prompt_is_computed_by_few_engines[today]": "if engines get no CPU, their queues justify more copies",
}


def pytest_addoption(parser):
    parser.addoption("--soak", action="store_true", help="also run the long tests")
    parser.addoption("--pictures", action="store_true", help="draw the console's pictures in docs/images")


def pytest_collection_modifyitems(config, items):
    for item in items:
        if item.get_closest_marker("flaky"):
            raise pytest.UsageError(f"{item.nodeid} is marked as flaky: list it in RETRIED with the reason instead")
        if item.name in RETRIED:
            item.add_marker(pytest.mark.flaky(reruns=1))
        if item.get_closest_marker("soak") and not config.getoption("soak"):
            item.add_marker(pytest.mark.skip(reason="a long test: `cargo xtask soak` runs it"))


@pytest.fixture(scope="module")
def start():
    """`start(process)` returns its argument, and calls its `stop` after the last test of the file."""
    with contextlib.ExitStack() as stack:

        def register(process):
            stack.callback(process.stop)
            return process

        yield register
