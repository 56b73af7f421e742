"""What a test can do with any node, however it was installed and started."""

import glob
import json
import os
import re
import signal
import socket
import struct
import subprocess
from abc import ABC, abstractmethod
from contextlib import suppress
from pathlib import Path
from typing import Any

from nefia.api.cluster import GetStatus
from nefia.base.errors import NefiaError
from nefia.client.admin_client import AdminClient
from nefia.diagnosis.why import degradations
from nefia.guard.ipc import LOCK_NAME
from tests import fork_server
from tests.waiting import LIMIT_SECONDS, SLOWDOWN, until

CALL_SECONDS = 15.0 * SLOWDOWN


class Node(ABC):
    """A `Daemon` on loopback, or a `Machine` of any kind."""

    node_id: str
    is_supervised = False
    """systemd or a container's entry point starts the daemon again when it dies."""

    # What each kind provides.

    @property
    @abstractmethod
    def socket(self) -> Path:
        """The admin socket, as seen from the test."""

    @property
    @abstractmethod
    def log_text(self) -> str:
        """All that the daemon and the guard have logged, also while the machine is off."""

    @property
    @abstractmethod
    def is_running(self) -> bool:
        """The daemon has a process, which may be frozen."""

    @abstractmethod
    def argv(self, *arguments: str) -> list[str]:
        """Return the command line that runs `nefia` with these arguments for this node."""

    @abstractmethod
    def start(self) -> None: ...

    @abstractmethod
    def stop(self) -> int:
        """Stop the daemon as an operator does, and return the exit code."""

    # Commands.

    @staticmethod
    def execute(
        command: list[str], timeout: float = LIMIT_SECONDS
    ) -> subprocess.CompletedProcess[str]:
        return fork_server.run(command, timeout)

    def cli(
        self, *arguments: str, timeout: float = LIMIT_SECONDS
    ) -> subprocess.CompletedProcess[str]:
        return self.execute(self.argv(*arguments), timeout)

    def ok(self, *arguments: str) -> str:
        """Run a command that must succeed, and return all that it has printed."""
        done = self.cli(*arguments)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout + done.stderr

    def refused(self, *arguments: str) -> str:
        """Run a command that must fail, and return all that it has printed."""
        done = self.cli(*arguments)
        assert done.returncode != 0, done.stdout + done.stderr
        return done.stdout + done.stderr

    def json(self, *arguments: str) -> Any:
        """Run a command that must succeed, and return its result."""
        done = self.cli(*arguments, "-o", "json")
        assert done.returncode == 0, done.stdout + done.stderr
        return json.loads(done.stdout)

    # The admin socket.

    def call(self, action: str, timeout: float = CALL_SECONDS, **params: Any) -> dict[str, Any]:
        with AdminClient(self.socket) as client:
            return client.call(action, timeout=timeout, **params)

    def ask(self, action: str, timeout: float = SLOWDOWN, **params: Any) -> dict[str, Any] | None:
        """Like `call`, but return None on an error."""
        try:
            return self.call(action, timeout=timeout, **params)
        except NefiaError:
            return None

    def status(self) -> dict[str, Any]:
        return self.call("status")

    def wait_ready(self) -> None:
        until(lambda: self.ask("status") is not None, f"{self.node_id} answers")

    def runs_services(self) -> bool:
        """Tell whether it leads, and says that all its services run."""
        status = self.ask("status")
        if status is None or not status["is_leader"]:
            return False
        return all(each["state"] == "running" for each in status["services"])

    def problems(self) -> list[str]:
        """Return the faults and warnings of its status."""
        status = self.ask("status")
        return degradations(GetStatus.result_of(status)) if status else ["it does not answer"]

    # Processes.

    @property
    def pid(self) -> int:
        """The daemon's process, as seen from the test. Raises OSError if there is none."""
        # The kernel names the listener even if that is frozen.
        with socket.socket(socket.AF_UNIX) as client:
            client.setblocking(False)  # A full backlog must not hang the test.
            client.connect(os.fspath(self.socket))
            credentials = client.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)
        pid, _, _ = struct.unpack("3i", credentials)
        return pid

    @property
    def guard_pid(self) -> int | None:
        """The process that holds the guard's lock, as seen from the test."""
        lock = self.socket.with_name(LOCK_NAME)
        for pid in re.findall(r"(?m)^\d+: FLOCK .* WRITE (\d+)", Path("/proc/locks").read_text()):
            if _has_open(pid, lock):
                return int(pid)
        return None

    def kill(self) -> None:
        os.kill(self.pid, signal.SIGKILL)

    def reload(self) -> None:
        os.kill(self.pid, signal.SIGHUP)

    def pause(self) -> None:
        os.kill(self.pid, signal.SIGSTOP)

    def resume(self) -> None:
        os.kill(self.pid, signal.SIGCONT)


def _has_open(pid: str, file: Path) -> bool:
    for descriptor in glob.glob(f"/proc/{pid}/fd/*"):
        with suppress(OSError):
            if file.samefile(descriptor):
                return True
    return False
