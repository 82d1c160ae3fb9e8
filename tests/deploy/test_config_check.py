"""`cairn config check` and `cairn config schema`, as a user's CI and editor use them."""

import json
import re
import subprocess
import tomllib

import pytest
from jsonschema import Draft7Validator
from testkit import HANG_SECONDS, ROOT, cairn_binary

ROLES = ("index", "agent", "router", "tier", "engine")
TENANT = '[[tenant]]\nname = "a"\napi_key_file = "a.key"\n'


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def cairn(line, text=""):
    return subprocess.run([cairn_binary(), *line.split()], input=text, capture_output=True, text=True, timeout=HANG_SECONDS, check=False)


def uncommented(text):
    return text.replace("\n# ", "\n")


@pytest.fixture(scope="module")
def validators():
    schemas = json.loads(cairn("config schema").stdout)
    assert schemas.keys() == {"fleet", *ROLES}
    for kind, schema in schemas.items():
        Draft7Validator.check_schema(schema)
        assert json.loads(cairn(f"config schema {kind}").stdout) == schema
    return {kind: Draft7Validator(schema) for kind, schema in schemas.items()}


def test_generated_files_are_valid_without_any_secret(tmp_path, validators):
    assert "use --dir" in cairn("config check").stderr
    assert cairn("config generate a b --tier-gib 1 --revision v1").returncode == 0
    for file in (tmp_path / "cairn-config").rglob("*"):
        if file.is_file() and file.suffix != ".toml":
            file.unlink()
    fleet = tmp_path / "cairn-config/fleet.toml"
    for text in (fleet.read_text(), uncommented(fleet.read_text())):
        fleet.write_text(text)
        result = json.loads(cairn("config check --json").stdout)
        assert result["valid"], result
        assert [file["kind"] for file in result["files"]] == ["fleet", "index", "agent", "router", "agent", "router"]
        for file in result["files"]:
            validators[file["kind"]].validate(tomllib.loads((tmp_path / file["file"]).read_text()))
    assert tomllib.loads(text).keys() == {"queue", "tenant", "pool"}


@pytest.mark.parametrize(
    ("name", "text", "expected"),
    [
        ("prod.toml", "[queue]\ntarget_tft_ms = 1", "(?s)line 2.*did you mean `target_ttft_ms`"),
        ("prod.toml", "\n", "leave a comment"),
        ("prod.toml", TENANT * 2, r"tenant\[1\].name: another tenant"),
        ("prod.toml", TENANT + 'class = "gold"', "queue.classes lacks this class"),
        ("prod.toml", TENANT.replace("a.key", "~/a.key"), "write the whole path"),
        ("prod.toml", 'listen = "127.0.0.1:1"', "(?s)fleet's file.*line 1"),
        ("router.toml", f'follow = "cluster"\n{TENANT}', "move it into the file of `cairn apply`"),
        ("router.toml", 'index = ["a:1"]\ntelemetry.log = "inof"', "is not a level"),
        ("router.toml", 'index = ["a:1"]\nlisten = "0.0.0.0:1"', "other hosts can reach it"),
        ("router.toml", "", "no index node and no engine"),
        ("router.toml", f'index = ["a:1"]\n{TENANT}class = "gold"', "queue.classes lacks this class"),
        ("router.toml", 'index = ["a:1"]\npool = [{ name = "m", policy = "prefix", options = { x = 1 } }]', r"pool\[0\].options"),
        ("agent.toml", "[engine]\nurl = 'http://a:1'", r"(?s)line 1.*write \[\[engine\]\]"),
        ("index.toml", "node_id = 0", "use 1 or more"),
        ("tier.toml", 'listen = "0.0.0.0:1"', "there is no password"),
    ],
)
def test_fault_is_named_and_later_files_are_checked(tmp_path, name, text, expected):
    (tmp_path / name).write_text(text)
    (tmp_path / "good.toml").write_text(TENANT)
    done = cairn(f"config check {name} good.toml")
    assert (done.returncode, done.stdout) == (1, "good.toml is valid\n")
    assert re.search(expected, done.stderr) and done.stderr.endswith(f"error: correct {name}\n"), done.stderr


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_files_from_windows_have_the_kind_of_name_or_option(tmp_path, encoding):
    router = 'index = ["a:1"]\r\n'
    for name, text in {"Router.toml": router, "edge.toml": router, "fleet.toml": TENANT.replace("\n", "\r\n")}.items():
        (tmp_path / name).write_bytes(text.encode(encoding))
    assert cairn("config check Router.toml edge.toml fleet.toml").stdout == "Router.toml is valid\nfleet.toml is valid\n"
    assert cairn("config check Router.toml edge.toml fleet.toml - --kind router", router).returncode == 0


@pytest.mark.parametrize("role", ROLES)
def test_schema_accepts_all_settings_and_no_misspelt_one(validators, role):
    printed, packaged = cairn(f"{role} --print-config").stdout, ROOT / f"deploy/config/{role}.toml"
    for text in (printed, uncommented(printed), packaged.read_text()):
        validators[role].validate(tomllib.loads(text))
    assert cairn(f"config check {packaged}").returncode == 0

    lines = uncommented(printed).splitlines()
    for at in (at for at, line in enumerate(lines) if re.match(r"\w+ = ", line)):
        misspelt = "\n".join([*lines[:at], f"x{lines[at]}", *lines[at + 1 :]])
        assert not validators[role].is_valid(tomllib.loads(misspelt)), lines[at]


def test_schema_knows_both_forms_of_events(validators):
    for events, is_valid in [("auto", True), ("off", True), ({"endpoint": "tcp://a:1"}, True), ("of", False), ({}, False)]:
        assert validators["agent"].is_valid({"engine": [{"url": "http://a:1", "events": events}]}) == is_valid, events


def test_examples_of_the_manual_fit_a_schema(validators):
    pages = [ROOT / "README.md", *(ROOT / "docs").glob("*.md")]
    examples = [text for page in pages for text in re.findall(r"^```toml\n(.*?)^```", page.read_text(), re.DOTALL | re.MULTILINE)]
    assert len(examples) >= 10
    for text in examples:
        settings = tomllib.loads(text)
        assert any(validator.is_valid(settings) for validator in validators.values()), text
        if settings.keys() <= {"tenant", "pool", "queue"}:
            validators["fleet"].validate(settings)
    assert not validators["fleet"].is_valid({"tenant": [{"name": "a", "api_key_file": "k", "wieght": 2}]})
