"""Builds the manual into target/manual, and checks the site that readers get."""

import re
import subprocess
import tomllib
from html.parser import HTMLParser
from urllib.parse import unquote, urlsplit

import pytest
from playwright.sync_api import sync_playwright
from testkit import CACHE, HANG_SECONDS, ROOT, chromium_options, tool

BOOK = tomllib.loads((ROOT / "book.toml").read_text())
DOCS = ROOT / BOOK["book"]["src"]
LISTED = re.findall(r"\]\((.+)\)", (DOCS / "SUMMARY.md").read_text())


class Page(HTMLParser):
    def __init__(self, path):
        super().__init__()
        self.ids, self.links = {""}, []
        self.feed(path.read_text())

    def handle_starttag(self, _, attributes):
        self.ids |= {value for name, value in attributes if name == "id"}
        self.links += [value for name, value in attributes if name in ("href", "src")]


def broken_links(site):
    pages = {path: Page(path) for path in site.rglob("*.html") if path.name != "404.html"}

    def works(path, link):
        url = urlsplit(link)
        if url.scheme:
            return True
        target = (path.parent / unquote(url.path)).resolve() if url.path else path
        return unquote(url.fragment) in pages[target].ids if target in pages else target.is_relative_to(site) and target.is_file()

    return [f"{path.name}: {link}" for path, page in pages.items() for link in page.links if not works(path, link)]


@pytest.fixture(scope="module")
def site():
    build = subprocess.run([tool(str(CACHE / "bin/mdbook")), "build"], cwd=ROOT, capture_output=True, text=True)
    # mdBook only warns of text that it takes for HTML, and that readers then can't see.
    assert build.returncode == 0 and not re.search("WARN|ERROR", build.stderr), build.stderr
    return (ROOT / BOOK["build"]["build-dir"]).resolve()


def test_summary_lists_every_page():
    assert {*LISTED, "SUMMARY.md"} == {str(page.relative_to(DOCS)) for page in DOCS.rglob("*.md")}


def test_links_and_images_work_on_the_site(site):
    assert broken_links(site) == [], "name a file outside docs/ by its path, without a link"


def test_search_covers_every_page(site):
    [index] = (path.read_text() for path in site.glob("searchindex*.js"))
    assert [page for page in LISTED if f'"{page.removesuffix(".md")}.html#' not in index] == []


# Puts a page's content into the open page, which is faster than loading it. The site's script gives all code the class `hljs`.
CUT_OFF = """content => {
    document.querySelector("main").innerHTML = content;
    document.querySelectorAll("main code").forEach(code => code.classList.add("hljs"));
    const parts = [...document.querySelectorAll(".table-wrapper, pre > .language-sh")];
    return parts.filter(part => part.scrollWidth > part.clientWidth + 2).map(part => part.innerText.slice(0, 60));
}"""


def test_tables_and_commands_are_not_cut_off(site):
    contents = {path.name: re.findall("<main>(.*)</main>", path.read_text(), re.DOTALL) for path in site.rglob("*.html")}
    with sync_playwright() as playwright, playwright.chromium.launch(**chromium_options()) as browser:
        page = browser.new_page(viewport={"width": 1280, "height": 720})
        page.goto((site / "index.html").as_uri(), timeout=1_000 * HANG_SECONDS)
        cut = {name: page.evaluate(CUT_OFF, "".join(content)) for name, content in contents.items()}
        assert page.evaluate(CUT_OFF, f'<div class="table-wrapper"><table><td>{"x" * 500}</td></table></div>')
    assert contents["configuration.html"] and {name: parts for name, parts in cut.items() if parts} == {}


def test_broken_links_are_found(tmp_path):
    broken = ["b.html", "#other", "../outside", "."]
    links = [*broken, "a.html#here", "https://example.com/"]
    (tmp_path / "outside").touch()
    (tmp_path / "site").mkdir()
    (tmp_path / "site/a.html").write_text('<img id="here" src="a.png">' + "".join(f'<a href="{link}"></a>' for link in links))
    assert broken_links(tmp_path / "site") == [f"a.html: {link}" for link in ["a.png", *broken]]
