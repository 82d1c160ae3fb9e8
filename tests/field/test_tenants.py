"""The files of tenants, as operators change them."""

import os
import signal
import subprocess
import threading

import pytest
from mock_engine import MockEngine
from roles import toml


def long(text):
    """A valid key that ends with the text."""
    return f"{text:0>32}"


class Site:
    """A router with the tenant `own` in its configuration, and the tenants `a` and `b` in its tenants_file."""

    def __init__(self, bed):
        self.bed, self.file = bed, bed.folder / "tenants.toml"
        for name in ("own", "a", "b", "c"):
            self.key(name).write_text(long(f"key-of-{name}"))
        self.list("a", "b")
        self.router = bed.router([MockEngine()], tenant=[self.section("own")], tenants_file=str(self.file))

    def key(self, name):
        return self.bed.folder / f"{name}.key"

    def section(self, name):
        return {"name": name, "api_key_file": str(self.key(name))}

    def list(self, *names, more=""):
        self.file.write_text(toml({"tenant": [self.section(name) for name in names]}) + more)

    def status(self, key):
        return self.router.complete({"model": "m", "prompt": "x"}, {"authorization": f"Bearer {long(key)}"}).status

    def refused(self):
        return [finding["problem"] for finding in self.router.status()["findings"] if finding["check"] == "credentials"]

    def reload_until(self, what, check):
        self.router.role.signal(signal.SIGHUP)
        self.bed.eventually(what, 0, check, pause=0.01)


def replace(path, make):
    path.unlink()
    make(path)


# Each fault, and the file that is refused for it.
FAULTS = {
    "key of a new tenant is missing": (lambda site: site.list("a", "b", "d"), "d.key"),
    "key is empty": (lambda site: site.key("b").write_text("\n"), "b.key"),
    "key is a directory": (lambda site: replace(site.key("b"), os.mkdir), "b.key"),
    "key is a pipe": (lambda site: replace(site.key("b"), os.mkfifo), "b.key"),
    "key is another tenant's": (lambda site: site.key("b").write_text(f"{long('key-of-a')}\n{long('key-of-own')}"), "b.key"),
    "name is there twice": (lambda site: site.list("a", "b", "b"), "b.key"),
    "list has a typo": (lambda site: site.list("a", "b", more="wieght = 2"), "did you mean `weight`"),
    "list is no TOML": (lambda site: site.file.write_text("[[tenant"), "tenants.toml"),
    "list is missing": (lambda site: site.file.unlink(), "tenants.toml"),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_replaced_and_deleted_keys_end_despite_another_fault(today, fault):
    site, (cause, named) = Site(today), FAULTS[fault]
    cause(site)
    site.reload_until("the file is refused", lambda: any(named in problem for problem in site.refused()))
    for name in ("a", "own"):
        assert site.status(f"key-of-{name}") == 200
        site.key(name).write_text(long(f"new-key-of-{name}"))
        site.reload_until("the new key works", lambda name=name: site.status(f"new-key-of-{name}") == 200)
        # Unless the operator has given it to tenant b.
        assert site.status(f"key-of-{name}") == (200 if fault == "key is another tenant's" else 401)
        site.key(name).unlink()
        site.reload_until("the deleted key ends", lambda name=name: site.status(f"new-key-of-{name}") == 401)


def test_removed_tenant_loses_access_despite_a_typo(today):
    site = Site(today)
    site.list("b", "c", more="weight = ")
    site.reload_until("the key ends", lambda: site.status("key-of-a") == 401)
    assert (site.status("key-of-b"), site.status("key-of-c")) == (200, 401)
    site.list("b", "c")
    site.reload_until("the new tenant works", lambda: site.status("key-of-c") == 200)
    assert not site.refused()


def test_doctor_names_every_refused_file(today):
    site = Site(today)
    site.list("a", "b", "d", "e", more="weight = 0")
    site.reload_until("the files are refused", lambda: len(site.refused()) == 2)
    report = today.run("doctor", "--router", site.router.url, "--index", today.index())
    assert all(text in report for text in ("d.key", "e.key", "tenant.weight")), report
    site.list("a", "b")
    site.reload_until("the findings end", lambda: not site.refused())
    assert not site.router.status()["config_warnings"]


def test_key_from_a_pipe_stays_valid(today):
    pipe, other = today.folder / "pipe", today.folder / "other"
    os.mkfifo(pipe)
    other.write_text(long("old"))
    threading.Thread(target=pipe.write_text, args=(long("piped"),), daemon=True).start()
    router = today.router([MockEngine()], tenant=[{"name": path.name, "api_key_file": str(path)} for path in (pipe, other)])
    other.write_text(long("new"))
    router.role.signal(signal.SIGHUP)
    today.eventually("the new key works", 0, lambda: router.complete({"prompt": "x"}, {"x-api-key": long("new")}).status == 200)
    assert router.complete({"prompt": "x"}, {"x-api-key": long("piped")}).status == 200


SECTION = '[[tenant]]\nname = "a"\napi_key_file = "a.key"\n'


@pytest.mark.parametrize(
    ("text", "encoding", "says"),
    [
        (SECTION, "utf-16", "is valid"),
        (SECTION, "utf-8-sig", "is valid"),
        (SECTION.replace('"a"', '""'), "utf-8", "would start"),
        (SECTION + "weight = 0", "utf-8", "would start"),
        (SECTION.replace("a.key", "~/a.key"), "utf-8", "would start"),
        (SECTION + "# grün", "latin-1", "save the file as UTF-8"),
        (SECTION + 'weight = "2"', "utf-8", "a whole number without quotes"),
        (SECTION.replace("[[tenant]]", "[tenant]"), "utf-8", "write [[tenant]]"),
        (SECTION * 2, "utf-8", "the same name"),
        (SECTION.replace("a.key", "absent.key"), "utf-8", "absent.key"),
    ],
)
def test_file_is_checked_like_the_routers_own(today, text, encoding, says):
    folder, top = today.folder, 'index = ["127.0.0.1:1"]\n'
    (folder / "~").mkdir()
    for key in ("a.key", "~/a.key"):
        (folder / key).write_text(long("key-of-a"))
    (folder / "own.toml").write_text(top + text, encoding)
    (folder / "tenants.toml").write_text(text, encoding)
    (folder / "other.toml").write_text(top + 'tenants_file = "tenants.toml"')
    for config in ("own.toml", "other.toml"):
        done = subprocess.run([today.program, "router", "--check-config", config], cwd=folder, capture_output=True, text=True, check=False)
        assert says in done.stdout + done.stderr and (done.returncode == 0) == (says == "is valid"), (config, done)
