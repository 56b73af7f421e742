"""The container's supervisor, with a stand-in for the daemon. tests/trials/test_podman.py has the
real one."""

import fcntl
import os
import signal
import socket
import subprocess
import sys
from contextlib import contextmanager

import pytest

from nefia.base.container import START
from nefia.base.errors import ServiceFailed
from nefia.cli import units
from tests import ROOT

SUPERVISOR = """
import sys
from pathlib import Path
from nefia.cli import supervisor
supervisor.RESTART_SECONDS = supervisor.TICK_SECONDS = 0.02
address, script, state = sys.argv[1:]
supervisor.GUARD_LOCK = Path(address).with_name("guard.lock")
it = supervisor.Supervisor(["bash", "-c", script], Path(address), watchdog_seconds=0.1)
sys.exit(it.run(is_configured=state == "configured"))
"""
DAEMON = """
trap 'echo reloads' HUP
trap 'echo stops; exit 7' TERM
echo runs $$
while true; do read -r -t 0.05 code && exit $code; done
"""
"""It exits with the code that it reads."""


@contextmanager
def supervising(tmp_path, state="configured"):
    argv = [sys.executable, "-c", SUPERVISOR, tmp_path / "socket", DAEMON, state]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True, "bufsize": 1}
    with subprocess.Popen(argv, cwd=ROOT, start_new_session=True, **pipes) as process:
        try:
            yield process
        finally:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)


def send(tmp_path, message):
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
        sender.sendto(message, str(tmp_path / "socket"))


def next_daemon(supervisor):
    word, pid = supervisor.stdout.readline().split()
    assert word == "runs"
    return int(pid)


def test_it_says_that_it_waits_and_can_be_stopped_meanwhile(tmp_path):
    with supervising(tmp_path, "new") as supervisor:
        assert "run nefia setup" in supervisor.stdout.readline()
        supervisor.send_signal(signal.SIGHUP)
        supervisor.terminate()
        assert supervisor.stdout.read() == ""
        assert supervisor.wait() == 0


def test_it_starts_one_daemon_when_told_and_passes_signals_on(tmp_path):
    with supervising(tmp_path, "new") as supervisor:
        supervisor.stdout.readline()
        send(tmp_path, START)
        next_daemon(supervisor)
        send(tmp_path, START)
        supervisor.send_signal(signal.SIGHUP)
        assert supervisor.stdout.readline() == "reloads\n"
        supervisor.terminate()
        assert supervisor.stdout.read() == "stops\n"
        assert supervisor.wait() == 7


@pytest.mark.release
def test_a_daemon_that_dies_or_hangs_is_restarted(tmp_path):
    with supervising(tmp_path) as supervisor:
        os.kill(next_daemon(supervisor), signal.SIGKILL)
        assert "has ended with SIGKILL" in supervisor.stdout.readline()
        next_daemon(supervisor)
        send(tmp_path, b"READY=1")
        assert "event=daemon_hangs" in supervisor.stdout.readline()
        assert "event=daemon_restarts" in supervisor.stdout.readline()
        next_daemon(supervisor)


@pytest.mark.release
@pytest.mark.parametrize("has_died_before", [False, True])
def test_a_stop_waits_for_the_guard_of_a_daemon_that_has_failed(tmp_path, has_died_before):
    with supervising(tmp_path) as supervisor, (tmp_path / "guard.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        next_daemon(supervisor)
        if has_died_before:
            print(2, file=supervisor.stdin)
            supervisor.stdout.readline()
        supervisor.terminate()
        with pytest.raises(subprocess.TimeoutExpired):
            supervisor.wait(0.3)
        lock.close()
        assert supervisor.wait() == (0 if has_died_before else 7)


def test_after_a_wrong_configuration_it_waits(tmp_path):
    with supervising(tmp_path) as supervisor:
        next_daemon(supervisor)
        print(2, file=supervisor.stdin)
        assert "refuses its configuration" in supervisor.stdout.readline()
        send(tmp_path, START)
        next_daemon(supervisor)


def test_setup_is_refused_in_a_container_that_has_no_supervisor(tmp_path, monkeypatch):
    monkeypatch.setenv("NEFIA_CONTAINER", "1")
    monkeypatch.setattr(units, "SUPERVISOR_SOCKET", tmp_path / "socket")
    with pytest.raises(ServiceFailed, match="nothing in this container would start the daemon"):
        units.start(None, lambda status: ())
