"""The guard gives the command of `nefia service exec` its caller's streams, and its exit code."""

import os
import socket

import pytest

from nefia.guard.console import Attach, Streams, line_of
from nefia.guard.ipc import Exited, Start
from nefia.guard.kinds.factory import to_section
from tests.guard.guard_driver import LEADER, guard, shell
from tests.waiting import LIMIT_SECONDS

pytestmark = pytest.mark.slow


def test_a_console_has_its_callers_streams_and_its_own_terminal(tmp_path):
    streams = Streams(str(tmp_path / "x"), "key")
    console = to_section(shell('read -r word </dev/tty; echo "$word"; exit 3', name="web+exec1"))
    master, slave = os.openpty()
    output, its_output = os.pipe()
    with guard(tmp_path) as process, socket.socket(socket.AF_UNIX) as daemon:
        daemon.bind(streams.socket)
        daemon.listen()
        daemon.settimeout(LIMIT_SECONDS)
        assert process.begin() == ""
        process.send(Start(process.next_seq(), console, LEADER, streams=streams))
        with daemon.accept()[0] as child:
            assert child.recv(100) == line_of(Attach("key"))
            socket.send_fds(child, [b"\n"], [slave, its_output, slave])
        os.write(master, b"hunter2\n")
        assert process.receive(Exited) == Exited("web+exec1", 3)
    assert os.read(output, 100) == b"hunter2\n"
    assert "hunter2" not in process.log.read_text()
    for descriptor in (master, slave, output, its_output):
        os.close(descriptor)
