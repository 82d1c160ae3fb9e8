"""The console says which configuration its router serves with."""

import socket
import subprocess
from pathlib import Path

from cluster import LOG, engine
from playwright.sync_api import Browser, expect
from testkit import HANG_SECONDS, Port, Role, cairn_binary
from watched import TOKEN, Watched


def router(folder: Path, settings: str) -> Role:
    config = folder / "router.toml"
    config.write_text(f'listen = "127.0.0.1:0"\ndata_dir = "{folder}/router"\n{settings}\n{LOG}')
    return Role("router", "--config", config)


def test_router_that_follows_its_file_says_so(browser: Browser, start, tmp_path: Path) -> None:
    engine_url = start(engine(tmp_path, "engine")).ready["http"]
    page = Watched(browser, start(router(tmp_path, f'[[engine]]\nurl = "{engine_url}"')).ready["http"]).open()
    expect(page.locator(".scope")).to_contain_text("This router follows its own file.")


def test_each_apply_shows_its_version(browser: Browser, start, tmp_path: Path) -> None:
    index = Port()
    (tmp_path / "index.toml").write_text(f'node_id = 1\nlisten = "{index}"\ndata_dir = "{tmp_path}/index"\n{LOG}')
    start(Role("index", "--config", tmp_path / "index.toml"))
    # Until it has a version, a router doesn't know whether it has tenants, and trusts no client on loopback.
    (tmp_path / "token").write_text(TOKEN)
    settings = f'follow = "cluster"\nindex = ["http://{index}"]\noperator_token_file = "{tmp_path}/token"'
    url = start(router(tmp_path, settings)).ready["http"]
    watched = Watched(browser, url)
    page = watched.open()
    page.get_by_label("Operator token").fill(TOKEN)
    page.keyboard.press("Enter")
    line, finding = page.locator(".scope"), page.locator("body > .alert", has_text="[cluster_configuration]")
    expect(line).to_contain_text("This router has no configuration yet.")
    expect(finding).to_contain_text(f"Router {url} on {socket.gethostname()}: ")
    expect(finding.locator(".remedy")).to_contain_text("cairn apply")

    for version in (1, 2):
        (tmp_path / "fleet.toml").write_text(f"[queue]\ntarget_ttft_ms = {version}000\n")
        subprocess.run([cairn_binary(), "apply", tmp_path / "fleet.toml", "--index", str(index)], check=True, timeout=HANG_SECONDS)
        expect(line).to_contain_text(f"This router has configuration version {version}.")
    expect(finding).to_have_count(0)
    # The browser itself reports the responses before the sign-in.
    assert all("401" in problem for problem in watched.problems), watched.problems
    watched.problems.clear()
    watched.check()
