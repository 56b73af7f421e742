"""`nefia session exec`, with an `ssh` that runs its line in a local login shell, as sshd would.

tests/trials/test_fleet.py uses a real sshd.
"""

import os
import shutil

import pytest
from hypothesis import given
from hypothesis import strategies as st

import nefia
from nefia.cli.session import execution
from nefia.cli.session.ssh import ReportFilter
from tests.cli.fake_ssh import remote as remote
from tests.cli.jobs import AWKWARD, SHELLS

pytestmark = pytest.mark.slow


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("shell", SHELLS)
def test_paths_and_arguments_stay_text(remote, monkeypatch, shell):
    monkeypatch.setenv("SHELL", shutil.which(shell))
    (remote.home / AWKWARD).mkdir()
    assert remote.run("cd", f"./{AWKWARD}") == (0, "", "")
    assert remote.session["cwd"] == str(remote.home / AWKWARD)
    assert remote.run("pwd; printf oops >&2; cd ..; exit 7") == (
        7,
        f"{remote.home / AWKWARD}\n",
        "oops",
    )
    assert remote.run("printf", "%s|", AWKWARD, "", "=a") == (0, f"{AWKWARD}||=a|", "")
    assert remote.session["cwd"] == str(remote.home)
    assert list(remote.home.rglob("pwned")) == []


@pytest.mark.landing(first=2)
@pytest.mark.parametrize("shell", SHELLS[:3])
@pytest.mark.parametrize(
    "command",
    [
        "cd /usr; exec >/dev/null 2>&1; exit 3",
        "trap : EXIT; cd /usr; (exit 3) # a comment",
        "set -euC; cd /usr; (exit 3); cd /",
    ],
)
def test_the_directory_is_stored_however_the_command_ends(remote, shell, command):
    remote.session["shell"] = shell
    assert remote.run(command) == (3, "", "")
    assert remote.session["cwd"] == "/usr"


@pytest.mark.landing(first=1)
@pytest.mark.skipif(not shutil.which("pgrep"), reason="needs pgrep")
@pytest.mark.parametrize("shell", SHELLS)
def test_no_shell_of_nefia_has_the_command_in_its_arguments(remote, monkeypatch, shell):
    monkeypatch.setenv("SHELL", shutil.which(shell))
    assert remote.run("pgrep", "-f", f"stopped-program-{os.getpid()}") == (1, "", "")
    assert remote.run("printenv", "_N") == (1, "", "")


def test_the_sessions_user_shell_and_root_apply(remote):
    remote.session |= {"user": "ada", "shell": "bash", "root": "/usr", "cwd": "share"}
    assert remote.run("echo $0 $PWD") == (0, "bash /usr/share\n", "")
    assert remote.arguments.read_text().split("\n")[3:7] == ["-l", "ada", "--", "web-1"]


def test_a_start_up_file_does_not_move_the_session(remote, monkeypatch):
    (remote.home / "start").write_text("cd /\n")
    monkeypatch.setenv("BASH_ENV", str(remote.home / "start"))
    remote.session |= {"shell": "bash", "cwd": "/usr"}
    assert remote.run("pwd") == (0, "/usr\n", "")


def test_a_directory_that_was_not_reported_is_mentioned(remote):
    code, _, errors = remote.run("cd /usr; exec true")
    assert (code, remote.session["cwd"]) == (0, "")
    assert "not reported" in errors


def test_nothing_runs_in_a_missing_directory(remote):
    remote.session["cwd"] = "/gone"
    code, output, errors = remote.run("echo ran")
    assert (code, output) == (255, "")
    assert '"/gone" cannot be entered on web-1' in errors


def test_nothing_runs_in_an_ended_session(remote):
    remote.daemon.answers["session_touch"] = nefia.NotFound("There is no session.")
    code, _, errors = remote.run("true")
    assert (code, remote.arguments.exists()) == (255, False)
    assert "nefia session open" in errors


@pytest.mark.parametrize("key", ["host", "user"])
@pytest.mark.parametrize("name", ["-oProxyCommand=true", "a$(true)", "a b", "a;b", "a`b`"])
def test_a_name_that_could_become_code_is_refused(remote, key, name):
    remote.session[key] = name
    assert (remote.run("true")[0], remote.arguments.exists()) == (255, False)


def test_the_directory_is_stored_through_a_failover(remote):
    errors = [nefia.OutcomeUnknown("?"), nefia.NoLeader("none")]
    remote.daemon.answers["session_update"] = lambda r: errors.pop() if errors else remote.update(r)
    assert remote.run("cd /usr")[0] == 0
    ids = {each.request_id for each in remote.daemon.requests if each.action == "session_update"}
    assert (remote.session["cwd"], len(ids)) == ("/usr", 1)


def test_a_directory_that_cannot_be_stored_is_an_error(remote):
    remote.daemon.answers["session_update"] = nefia.NotFound("There is no session.")
    code, _, errors = remote.run("cd /usr")
    assert code == 255
    assert 'has ended with exit code 0 in "/usr"' in errors


def test_a_long_command_keeps_its_session_alive(remote, monkeypatch):
    def touch(request):
        if len(remote.daemon.requests) > 2:
            (remote.home / "touched").touch()
        return {"session": remote.session}

    monkeypatch.setattr(execution, "TOUCH_SECONDS", 0.01)
    remote.daemon.answers["session_touch"] = touch
    assert remote.run("timeout 30 sh -c 'until [ -e touched ]; do sleep 0.01; done'")[0] == 0


TEXT = st.text("\x1eab\n", max_size=8).map(str.encode)


@pytest.mark.release
@given(TEXT, TEXT, TEXT, st.integers(1, 9))
def test_the_report_is_found_in_any_pieces_of_stderr(before, report, after, size):
    marker = b"\x1eabc"
    whole = before + marker + report + marker + after
    stream = ReportFilter(marker)
    shown = b"".join(stream.feed(whole[at : at + size]) for at in range(0, len(whole), size))
    assert (shown + stream.rest(), stream.report) == (before + after, report)
