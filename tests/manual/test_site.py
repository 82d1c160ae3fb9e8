"""Builds the manual into target/manual, and checks the site that readers get."""

import json
import re
import shutil
import subprocess
import tempfile
import tomllib
from pathlib import Path

import pytest
from playwright.sync_api import sync_playwright
from testkit import CACHE, HANG_SECONDS, ROOT, chromium_options, tool

BOOK = tomllib.loads((ROOT / "book.toml").read_text())
DOCS = ROOT / BOOK["book"]["src"]
LISTED = re.findall(r"\]\((.+)\)", (DOCS / "SUMMARY.md").read_text())


def broken_links(root, *files):
    """The links in these files that lead to no file or heading. Links to other hosts aren't followed."""
    command = [tool("lychee"), "--offline", "--include-fragments", "--no-progress", "--format=json", "--root-dir", root, *files]
    done = subprocess.run(command, cwd=root, capture_output=True, text=True, check=False)
    assert done.stdout, done.stderr
    report = json.loads(done.stdout)
    assert report["total"] > 0
    return sorted(f"{file}: {link['url']}" for file, links in report["error_map"].items() for link in links)


def broken_links_of_site(site):
    # In a copy, no link finds a file of the repository that readers don't get.
    with tempfile.TemporaryDirectory() as folder:
        copy = shutil.copytree(site, Path(folder, "site"))
        return broken_links(copy, *(page for page in copy.rglob("*.html") if page.name != "404.html"))


@pytest.fixture(scope="module")
def site():
    build = subprocess.run([tool(str(CACHE / "bin/mdbook")), "build"], cwd=ROOT, capture_output=True, text=True)
    # mdBook only warns of text that it takes for HTML, and that readers then can't see.
    assert build.returncode == 0 and not re.search("WARN|ERROR", build.stderr), build.stderr
    return (ROOT / BOOK["build"]["build-dir"]).resolve()


def test_summary_lists_every_page():
    assert {*LISTED, "SUMMARY.md"} == {str(page.relative_to(DOCS)) for page in DOCS.rglob("*.md")}


def test_links_work_in_markdown_files():
    listed = subprocess.check_output([tool("git"), "ls-files", "--cached", "--others", "--exclude-standard", "*.md"], cwd=ROOT, text=True)
    assert broken_links(ROOT, *(name for name in listed.splitlines() if (ROOT / name).exists())) == []


def test_links_and_images_work_on_the_site(site):
    assert broken_links_of_site(site) == [], "name a file outside docs/ by its path, without a link"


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
    broken = ["b.html", "#other", "../outside"]
    links = [*broken, "a.html#here", "https://example.com/"]
    (tmp_path / "outside").touch()
    (tmp_path / "site").mkdir()
    (tmp_path / "site/a.html").write_text('<img id="here" src="a.png">' + "".join(f'<a href="{link}"></a>' for link in links))
    found = {link.rpartition("/")[2] for link in broken_links_of_site(tmp_path / "site")}
    assert found == {"a.png", "b.html", "a.html#other", "outside"}
