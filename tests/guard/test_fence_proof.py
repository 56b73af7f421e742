"""A real guard reveals a tenure's secret when its daemon's process has ended, not before."""

import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from nefia.base.commitment import SECRET_BYTES, commitment_of
from nefia.guard.ipc import SOCKET_NAME, Ask, Over, Pledged, Recipients, Statuses
from tests.guard.guard_driver import GuardProcess, guard, hook
from tests.waiting import LIMIT_SECONDS, until

pytestmark = pytest.mark.realtime

CONNECT = """
import socket, sys
with socket.socket(fileno=int(sys.argv[1])) as connection:
    connection.connect(sys.argv[2])
print(flush=True)
sys.stdin.read()
"""


@pytest.fixture
def running(tmp_path: Path) -> Iterator[GuardProcess]:
    """A guard that listens, and has no daemon yet."""
    with guard(tmp_path, listens=True) as process:
        process.connection.close()
        yield process


@pytest.fixture
def member() -> Iterator[socket.socket]:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as listener:
        listener.bind(("127.0.0.1", 0))
        listener.settimeout(LIMIT_SECONDS)
        yield listener


@contextmanager
def daemon_of(running: GuardProcess) -> Iterator[None]:
    """A process that the guard takes for its daemon while the test speaks. It exits with the
    context."""
    running.connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    running.connection.settimeout(LIMIT_SECONDS)
    fd, path = running.connection.fileno(), running.state_dir / SOCKET_NAME
    argv = [sys.executable, "-S", "-c", CONNECT, str(fd), str(path)]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, pass_fds=[fd]) as it:
        assert it.stdout is not None
        assert it.stdout.readline()
        running.welcome()
        yield


def test_the_secret_comes_after_the_clean_up(
    running: GuardProcess, member: socket.socket, tmp_path: Path
) -> None:
    with daemon_of(running):
        running.send(Recipients([member.getsockname()]))
        assert running.begin() == ""
        commitment = running.receive(Pledged).pledge
        assert running.start(hook("true", f"sleep 0.1; touch {tmp_path}/demoted")) == ""
    running.connection.close()
    assert commitment_of(member.recv(SECRET_BYTES)) == commitment
    assert (tmp_path / "demoted").exists()


def test_the_end_of_one_daemon_is_not_taken_for_that_of_the_next(
    running: GuardProcess, member: socket.socket
) -> None:
    """The guard learns of both at once, and the new pidfd gets the number of the old one."""
    state = Path(f"/proc/{running.process.pid}/status")
    with daemon_of(running):
        running.process.send_signal(signal.SIGSTOP)
        until(lambda: "(stopped)" in state.read_text(), "the guard is frozen")
        running.connection.close()
        running.connect()
    running.process.send_signal(signal.SIGCONT)
    running.welcome()
    running.send(Recipients([member.getsockname()]))
    until(lambda: running.begin(lease=0.2) == "", "a short tenure")
    running.receive(Over)
    running.send(Ask())
    running.receive(Statuses)
    member.setblocking(False)
    with pytest.raises(BlockingIOError):
        member.recv(SECRET_BYTES)
