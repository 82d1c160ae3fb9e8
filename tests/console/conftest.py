"""The browser of the console's tests."""

import pytest
from playwright.sync_api import expect, sync_playwright
from testkit import HANG_SECONDS, chromium_options


@pytest.fixture(scope="module")
def chromium():
    expect.set_options(timeout=1_000 * HANG_SECONDS)
    with sync_playwright() as playwright, playwright.chromium.launch(**chromium_options()) as launched:
        yield launched


@pytest.fixture
def browser(chromium):
    """Closes a test's pages. They would go on polling and drawing."""
    yield chromium
    for context in chromium.contexts:
        context.close()
