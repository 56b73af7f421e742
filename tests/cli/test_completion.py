"""Shell completion offers the names that the daemon knows, and nothing without a daemon."""

import os
import subprocess
import sys
from pathlib import Path
from shutil import which
from typing import Any

import pytest
from click.shell_completion import BashComplete
from click.testing import CliRunner

from nefia.cli.root import root
from tests.cli.fake_daemon import TASK, FakeDaemon

MEMBERS = {"members": [{"id": "node-1", "state": "Leader"}, {"id": "node-2", "state": "Follower"}]}
SERVICES = {"node_id": "node-1", "services": [{"name": "hub", "kind": "wireguard"}]}
QUEUES = {"queues": {"default": {"pending": 0}, "mail": {"pending": 2}}, "cursor": None}
TASKS = {"tasks": [TASK], "cursor": None}
PEERS = {
    "peers": [{"name": "anna", "allowed_ips": ["10.77.0.2/32", "fd00::2/128"]}],
    "cursor": None,
}


def completed(place: Path, *words: str) -> list[str]:
    """Complete the last word, as bash would request it."""
    asked = {"_NEFIA_COMPLETE": "bash_complete", "COMP_WORDS": " ".join(("nefia", *words))}
    asked |= {"COMP_CWORD": str(len(words)), "NEFIA_STATE_DIR": str(place)}
    done = subprocess.run(
        [sys.executable, "-m", "nefia"],
        env=os.environ | asked,
        capture_output=True,
        text=True,
        check=True,
    )
    assert done.stderr == ""
    return [line.removeprefix("plain,") for line in done.stdout.splitlines() if line]


@pytest.mark.release
@pytest.mark.parametrize(
    ("answers", "words", "expected"),
    [
        ({"members": MEMBERS}, ("cluster", "remove-peer", "node-"), ["node-1", "node-2"]),
        ({"members": MEMBERS}, ("cluster", "transfer-leader", "--to", "node-2"), ["node-2"]),
        ({"service_list": SERVICES}, ("service", "restart", "h"), ["hub"]),
        ({"queue_list": {"tasks": [TASK], "cursor": None}}, ("queue", "ack", "1"), ["12"]),
        ({"queue_stats": QUEUES}, ("queue", "list", "--queue", "m"), ["mail"]),
        ({"members": None}, ("cluster", "remove-peer", "node-"), []),
    ],
)
def test_names_of_the_cluster(
    tmp_path: Path, answers: dict[str, Any], words: tuple[str, ...], expected: list[str]
) -> None:
    with FakeDaemon(tmp_path, **answers):
        assert completed(tmp_path, *words) == expected


@pytest.mark.parametrize(
    ("answers", "line", "offered"),
    [
        ({"members": MEMBERS}, "cluster remove-peer node-2", {"node-2": "Follower"}),
        ({"service_list": SERVICES}, "service logs h", {"hub": "wireguard"}),
        ({"queue_stats": QUEUES}, "queue stats --queue m", {"mail": "2 pending"}),
        ({"queue_list": TASKS}, "queue ack 1", {"12": "leased in default"}),
        ({"tunnel_list": PEERS}, "tunnel remove a", {"anna": "10.77.0.2/32 fd00::2/128"}),
        ({}, "service restart h", {}),
    ],
)
def test_each_name_has_a_description_and_is_read_without_the_leader(
    tmp_path: Path, answers: dict[str, Any], line: str, offered: dict[str, str]
) -> None:
    *words, incomplete = line.split()
    with FakeDaemon(tmp_path, **answers) as daemon:
        items = BashComplete(root, {}, "nefia", "").get_completions(words, incomplete)
    assert {each.value: each.help for each in items} == offered
    if "queue_list" in answers:
        [request] = daemon.requests
        assert (request.params.state, request.raw["consistency"]) == ("leased", "local")


@pytest.mark.release
def test_a_tilde_is_the_home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    words = ("--state-dir", "~/", "service", "restart", "h")
    with FakeDaemon(tmp_path, service_list=SERVICES):
        assert completed(tmp_path / "elsewhere", *words) == ["hub"]


def test_without_a_daemon_there_are_none(tmp_path: Path) -> None:
    assert completed(tmp_path, "service", "restart", "h") == []


@pytest.mark.realtime
@pytest.mark.skipif(which("fish") is None, reason="needs fish")
def test_fish_shows_whole_descriptions(tmp_path: Path) -> None:
    """Some have commas."""
    command = tmp_path / "nefia"
    command.write_text(f'#!/bin/sh\nexec {sys.executable} -m nefia "$@"\n')
    command.chmod(0o755)
    path = f"{tmp_path}:{os.environ['PATH']}"
    script = 'nefia completion fish | source; complete --do-complete "nefia cluster his"'
    shown = subprocess.run(
        ["fish", "--no-config", "-c", script],
        env=os.environ | {"PATH": path, "HOME": str(tmp_path)},
        capture_output=True,
        text=True,
        check=True,
    )
    assert shown.stdout.startswith("history\tShow failovers, switchovers and other events.")


@pytest.mark.realtime
@pytest.mark.skipif(which("zsh") is None, reason="needs zsh")
def test_zsh_completes_at_the_second_tab_too(tmp_path: Path) -> None:
    """The script is in `fpath`, where an installation puts it."""
    (tmp_path / "_nefia").write_text(CliRunner().invoke(root, ["completion", "zsh"]).stdout)
    (tmp_path / "nefia").write_text("#!/bin/sh\necho asked >&2\n")
    (tmp_path / "nefia").chmod(0o755)
    script = f"path=({tmp_path} $path); fpath=({tmp_path}); autoload _nefia; _nefia; _nefia"
    shown = subprocess.run(["zsh", "-fc", script], capture_output=True, text=True)
    assert shown.stderr.splitlines() == ["asked", "asked"]
