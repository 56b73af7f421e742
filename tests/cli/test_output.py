"""What every command prints: JSON on request, YAML that reads back, and no foreign controls."""

import ast
import io
import json
import random
import sys
import unicodedata

import click
import pytest
from ruamel.yaml import YAML

from nefia.base.errors import NoLeader, ServiceFailed
from nefia.base.text import without_controls
from nefia.cli import output
from nefia.cli.formats import to_json, to_yaml
from tests import ROOT
from tests.cli.command_tree import leaves
from tests.cli.fake_daemon import ask, run

DIRECTION_MARKS = "\u061c\u200e\u200f\u202a\u202b\u202c\u202d\u202e\u2066\u2067\u2068\u2069"
C0_DEL_C1 = "".join(c for c in map(chr, range(0x100)) if unicodedata.category(c) == "Cc")
CONTROLS = {*C0_DEL_C1, *DIRECTION_MARKS} - {"\n", "\t"}
NOISY = f"before{''.join(sorted(CONTROLS))}\x1b[2Jafter"


class TestJson:
    """tests/end_to_end/test_scripts.py checks what the commands print when they succeed."""

    def test_every_command_takes_it(self) -> None:
        for name, command in leaves().items():
            with click.Context(command) as context:
                [option] = [each for each in command.params if "-o" in each.opts]
                option.process_value(context, "json")
                assert output.is_data(), name

    def test_tunnel_add_keeps_its_output_file(self) -> None:
        [option] = [each for each in leaves()["tunnel add"].params if "--output" in each.opts]
        assert option.metavar == "FILE"

    def test_an_error_before_a_list_begins_leaves_stdout_empty(self, tmp_path) -> None:
        result, _ = ask(tmp_path, "queue_list", NoLeader("none"), "queue", "list", "-o", "json")
        assert (result.exit_code, result.stdout) == (4, "")

    def test_it_has_fields_that_only_a_newer_daemon_knows(self, tmp_path) -> None:
        answer = {"changed": True, "of_tomorrow": [1]}
        result, _ = ask(tmp_path, "resume", answer, "cluster", "resume", "n", "-o", "json")
        assert json.loads(result.stdout) == answer

    def test_it_is_exact_and_has_no_control(self) -> None:
        value = {NOISY: [NOISY, "\u4e16"]}
        text = to_json(value, "utf-8", 2)
        assert json.loads(text) == value
        assert without_controls(text) == text
        assert "\u4e16" in text

    def test_a_form_lasts_for_one_command(self) -> None:
        said = json.loads(run("version", "-o", "json").stdout)
        assert said.keys() == {"version", "build", "python", "openssl"}
        assert run("version").stdout.startswith("nefia ")


TRICKY = r"""NO no No y N on Off TRUE null Null ~ << = - ? : # ! & * | > % @ ` ' " \ [ ] { } ,
12:30 1:2:3.5 190:20:30 010 0o10 0x1F 0b1 1_000 1e3 e3 E-1 1. .5 +1 .inf .NaN
2026-01-02 2026-01-02T03:04:05.006Z --- ... node-1 /etc/a.b a@b word"""
WORDS = [
    *TRICKY.split(),
    *("", " ", "\n", "\t", ": ", " #", "\x85", "\xa0", "\u2028", "\ufeff", "\uffff", "\ud800"),
    *("\xe9", "\U0001f600", NOISY, "long key " * 12, "k" * 1100),
]
NUMBERS = [None, True, False, 0, -7, 2**70, 0.5, -0.0, 1e16, -1e-7, 1.5e300]


def any_text(rng: random.Random) -> str:
    return "".join(rng.choices(WORDS, k=rng.choice((1, 1, 2, 4))))


def any_value(rng: random.Random, depth: int = 3) -> object:
    size = range(rng.randrange(4))
    match rng.randrange(5 if depth else 3):
        case 0:
            return rng.choice(NUMBERS)
        case 1 | 2:
            return any_text(rng)
        case 3:
            return [any_value(rng, depth - 1) for _ in size]
    return {any_text(rng): any_value(rng, depth - 1) for _ in size}


@pytest.mark.release
@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize(("version", "encoding"), [("1.1", "utf-8"), ("1.2", "ascii")])
def test_yaml_reads_back(version: str, encoding: str) -> None:
    rng = random.Random(version)
    for value in [{word: word for word in WORDS}, NUMBERS, *(any_value(rng) for _ in range(300))]:
        text = to_yaml(value, encoding).encode(encoding).decode()
        read = YAML(typ="safe", pure=True).load(f"%YAML {version}\n---\n{text}")
        assert repr(read) == repr(value), text
        assert without_controls(text) == text


def test_the_command_prints_such_yaml(tmp_path) -> None:
    answer = {"changed": True, "NO": "12:30"}
    result, _ = ask(tmp_path, "resume", answer, "cluster", "resume", "n", "-o", "yaml")
    assert result.stdout == 'changed: true\n"NO": "12:30"\n'


class Terminal(io.StringIO):
    encoding = "utf-8"

    def isatty(self) -> bool:
        return True


class TestControls:
    @pytest.mark.parametrize(
        "show",
        [
            lambda: output.line(NOISY),
            lambda: output.note(NOISY),
            lambda: output.show_event({}, NOISY),
            lambda: output.show_fields({NOISY: [NOISY]}),
            lambda: output.show_table([NOISY, "STATE"], [[{NOISY: 1}, NOISY]]),
            lambda: output.show_error(ServiceFailed(NOISY, hint=NOISY)),
        ],
    )
    def test_none_is_printed(self, capsys, show) -> None:
        show()
        printed = "".join(capsys.readouterr())
        assert "after" in printed
        assert CONTROLS.isdisjoint(printed)

    def test_scripts_and_joiners_stay(self) -> None:
        text = "\u05e9\u05dc\u05d5\u05dd \U0001f469\u200d\U0001f4bb\tb\n"
        assert without_controls(text) == text

    def test_our_own_colours_stay(self, monkeypatch) -> None:
        monkeypatch.setattr(sys, "stdout", terminal := Terminal())
        monkeypatch.setattr(sys, "stderr", terminal)
        output.show_table(["STATE", "ID"], [["Leader", "a"]])
        output.show_error(ServiceFailed("\x1b[31m"))
        assert terminal.getvalue().startswith(
            "STATE  ID\n\x1b[32mLeader\x1b[0m a\n\x1b[31merror:\x1b[0m service_failed: \ufffd[31m"
        )

    @pytest.mark.release
    def test_no_command_prints_by_itself(self) -> None:
        ways = {"print", "click.echo", "click.secho", "sys.stdout.write", "sys.stderr.write"}
        printing = {
            path.name
            for path in (ROOT / "nefia/cli").rglob("*.py")
            for node in ast.walk(ast.parse(path.read_text()))
            if isinstance(node, ast.Call) and ast.unparse(node.func) in ways
        }
        assert printing == {"output.py"}


@pytest.mark.parametrize(
    ("hint", "shown"),
    [
        ("try again", "Try again."),
        ("nefia person list shows them", "nefia person list shows them."),
        ("docs/operate/alerts.md has examples", "docs/operate/alerts.md has examples."),
    ],
)
def test_a_hint_gets_a_capital_unless_it_begins_with_a_command_or_a_page(capsys, hint, shown):
    output.show_error(ServiceFailed("it has failed", hint=hint))
    assert capsys.readouterr().err.endswith(f" {shown}\n")
