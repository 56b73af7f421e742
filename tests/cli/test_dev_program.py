"""How `nefia dev -- COMMAND` hands over the command, and shows its output."""

import json
import os
import subprocess
import sys

import pytest

from nefia.cli.dev import launcher
from nefia.cli.dev.process import DevNode
from nefia.cli.dev.program import LINK, Program


@pytest.fixture
def nodes(tmp_path):
    made = [DevNode(name, tmp_path / name, "", None, None) for name in ("node-1", "node-2")]
    for node in made:
        node.directory.mkdir()
    return made


def write(node, text):
    with node.log.open("a") as file:
        file.write(text)


def logged(second, event, service="app", **details):
    stamp = f"2026-01-02T03:04:{second:02}Z"
    return json.dumps({"timestamp": stamp, "event": event, "service": service, **details}) + "\n"


def test_new_whole_lines_of_the_program_are_shown_in_order(nodes, tmp_path, capsys):
    one, two = nodes
    write(one, logged(0, "output", line="of an earlier run"))
    program = Program(["true"])
    program.prepare(tmp_path, nodes)
    assert one.logs_json
    program.show_output()

    last = logged(4, "output", line="third")
    write(one, logged(2, "output", line="second") + "Killed\n" + "7\n" + last[:20])
    write(two, logged(1, "output", line="first") + logged(3, "output", "web", line="another's"))
    program.show_output()
    assert capsys.readouterr().out == "node-2 | first\nnode-1 | second\n"

    write(one, last[20:] + logged(5, "output_dropped", lines=12))
    program.show_output()
    third, dropped = capsys.readouterr().out.splitlines()
    assert third == "node-1 | third"
    assert dropped.endswith("  12 lines of node-1 came too fast, and are left out")


def test_only_the_first_failure_is_explained(nodes, tmp_path, capsys):
    program = Program(["true"])
    program.prepare(tmp_path, nodes)
    write(nodes[0], 2 * logged(1, "service_failed", error="exit code 3\nmore", failures=1))
    program.show_output()
    first, explanation, second = capsys.readouterr().out.splitlines()
    assert first.endswith("  the program has failed on node-1: exit code 3")
    assert "A service is started again whenever it ends" in explanation
    assert second.endswith("  the program has failed on node-1: exit code 3")


def test_the_launcher_runs_the_command_as_the_users_shell_would(tmp_path, monkeypatch):
    (tmp_path / LINK).write_text("of an earlier run")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TOKEN", "secret")
    monkeypatch.setenv("NEFIA_CONFIG", "of another cluster")
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)
    script = 'pwd; echo "$TOKEN,$NEFIA_CONFIG,$NEFIA_TERM,$NEFIA_STATE_DIR,$PYTHONUNBUFFERED"'
    program = Program(["sh", "-c", script])
    program.prepare(tmp_path, [])
    program.release(tmp_path)

    of_service = {"NEFIA_OWN_SOCKET": "/node-1/admin.sock", "NEFIA_TERM": "4"}
    command = [sys.executable, "-I", launcher.__file__, tmp_path / LINK]
    printed = subprocess.check_output(command, env=of_service, cwd="/", text=True)
    os.close(int((tmp_path / LINK).readlink().name))

    assert printed.splitlines() == [str(tmp_path), "secret,,4,/node-1,1"]
