"""A page of the console in a browser."""

import shutil
import subprocess

from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import Browser, Locator, Page
from testkit import HANG_SECONDS, ROOT

IMAGES = ROOT / "docs" / "images"
CANARY = "canary-in-a-prompt-7f3a"
TOKEN = "canary-operator-token-91c5-0123456789"


class Watched:
    """A page that collects console errors and requests to other origins."""

    def __init__(self, browser: Browser, router: str, scheme: str = "light", width: int = 1440) -> None:
        context = browser.new_context(viewport={"width": width, "height": 900}, color_scheme="dark" if scheme == "dark" else "light")
        self.page: Page = context.new_page()
        self.page.set_default_timeout(1_000 * HANG_SECONDS)
        self.router = router
        self.problems: list[str] = []
        self.page.on("console", lambda message: self.problems.append(message.text) if message.type in ("error", "warning") else None)
        self.page.on("pageerror", lambda error: self.problems.append(str(error)))
        self.page.on("request", lambda request: None if request.url.startswith(f"{router}/cairn/") else self.problems.append(request.url))

    def open(self, view: str = "") -> Page:
        self.page.goto(f"{self.router}/cairn/console{view}")
        return self.page

    def check(self, secrets: bool = True) -> None:
        """No error, no foreign request, no violation of accessibility rules, and none of the secrets."""
        assert not self.problems, self.problems
        results = Axe().run(self.page)
        assert results.violations_count == 0, results.generate_report()
        if secrets:
            text = self.page.content() + self.page.url
            assert CANARY not in text and TOKEN not in text

    def picture(self, name: str, height: int = 900) -> None:
        path = IMAGES / f"console-{name}.png"
        self.page.screenshot(path=path, clip={"x": 0, "y": 0, "width": 1440, "height": height})
        if shutil.which("pngquant"):
            subprocess.run(["pngquant", "--force", "--ext", ".png", "--speed", "1", str(path)], check=True)


def row(page: Page, text: str) -> Locator:
    return page.locator("tbody tr", has_text=text)
