"""The main process of the container image. It does for the daemon what systemd does elsewhere.

    python -m nefia.cli.supervisor

When a container's main process ends, the kernel kills all others. If that were the daemon, its
crash would also end the guard, which could then neither remove the services nor prove that they are
gone. So the supervisor outlives the daemon, and restarts it.

Without a configuration it waits for `START`, not for the file: `nefia setup` writes nefia.yaml in
several steps, and creates the cluster before a daemon may run.
"""

import json
import math
import os
import select
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path

from nefia.base.container import DAEMON_PID_FILE, START, SUPERVISOR_SOCKET
from nefia.base.errors import EXIT_USAGE
from nefia.base.log_format import LogFormat, choose_log_format
from nefia.base.system import module_command, signal_name
from nefia.cli import output
from nefia.guard.ipc import LOCK_NAME
from nefia.linux.syscalls import is_locked

CONFIG = Path("/etc/nefia/nefia.yaml")
GUARD_LOCK = Path("/var/lib/nefia") / LOCK_NAME
DIRECTORIES = {"/etc/nefia": 0o755, "/etc/wireguard": 0o700, "/var/lib/nefia": 0o700}
"""These are links into the volume, which is empty at first if it is a directory of the host."""
RESTART_SECONDS = 1.0
WATCHDOG_SECONDS = 20.0
"""Both are as in nefia.service."""
GUARD_SECONDS = 60.0
"""How long a guard may clean up after its daemon, as in nefia-guard.service."""
GUARD_POLL_SECONDS = 0.05
TICK_SECONDS = 1.0
MAX_MESSAGE_BYTES = 4096
STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)
WAITS = (
    "This node has no configuration yet. In this container, run nefia setup on the first machine, "
    "or the line that it has printed for this one."
)


class Supervisor:
    """Runs `command` as the daemon, and receives datagrams at `address`."""

    def __init__(
        self, command: Sequence[str], address: Path, watchdog_seconds: float = WATCHDOG_SECONDS
    ) -> None:
        self._command = command
        self._watchdog_seconds = watchdog_seconds
        self._environment = os.environ | {
            "NOTIFY_SOCKET": str(address),
            "WATCHDOG_USEC": str(round(watchdog_seconds * 1e6)),
        }
        self._messages = _listen(address)
        self._pid_file = address.with_name(DAEMON_PID_FILE.name)
        self._signals = _receive_signals(signal.SIGCHLD, signal.SIGHUP, *STOP_SIGNALS)
        self._daemon: subprocess.Popen[bytes] | None = None
        self._start_at = math.inf
        self._patience_seconds = math.inf
        """How much longer the daemon may be silent. It has no limit while it checks its data."""
        self._is_stopping = False

    def run(self, *, is_configured: bool) -> int:
        """Return the container's exit code, once a signal has stopped the daemon and its guard."""
        code = self._supervise(is_configured=is_configured)
        _await_guard()
        return code

    def _supervise(self, *, is_configured: bool) -> int:
        if is_configured:
            self._start_at = 0.0
        else:
            _log("info", "container_waits", WAITS)
        while True:
            if self._daemon is None and time.monotonic() >= self._start_at:
                self._daemon = subprocess.Popen(self._command, env=self._environment)
                with suppress(OSError):
                    self._pid_file.write_text(f"{self._daemon.pid}\n")
            self._handle_next_event()
            if self._daemon is None:
                if self._is_stopping:
                    return 0
            elif (code := self._daemon.poll()) is not None:
                if self._is_stopping:
                    return code if code >= 0 else 128 - code
                self._plan_restart(code)
            elif self._patience_seconds <= 0 and not self._is_stopping:
                hung = f"The daemon has hung for {self._watchdog_seconds:g} s, and is killed."
                _log("warning", "daemon_hangs", hung)
                self._patience_seconds = math.inf
                self._daemon.kill()

    def _handle_next_event(self) -> None:
        began = time.monotonic()
        readable, _, _ = select.select([self._signals, self._messages], [], [], TICK_SECONDS)
        # If the wait took longer, the whole container was paused, and the daemon is not to blame.
        self._patience_seconds -= min(time.monotonic() - began, TICK_SECONDS)
        if self._messages in readable:
            self._handle_message(self._messages.recv(MAX_MESSAGE_BYTES).splitlines())
        if self._signals in readable:
            self._handle_signal(self._signals.recv(1)[0])

    def _handle_message(self, lines: list[bytes]) -> None:
        if self._daemon is None:
            if START in lines:
                self._start_at = 0.0
        elif b"READY=1" in lines or b"WATCHDOG=1" in lines:
            self._patience_seconds = self._watchdog_seconds

    def _handle_signal(self, number: int) -> None:
        if number in STOP_SIGNALS:
            self._is_stopping = True
        if self._daemon is not None and number != signal.SIGCHLD:
            self._daemon.send_signal(number)

    def _plan_restart(self, code: int) -> None:
        self._daemon = None
        self._patience_seconds = math.inf
        if code == EXIT_USAGE:
            self._start_at = math.inf
            mistake = "The daemon refuses its configuration. Correct it, and restart the container."
            _log("error", "container_waits", mistake)
            return
        self._start_at = time.monotonic() + RESTART_SECONDS
        how = f"exit code {code}" if code >= 0 else signal_name(-code)
        _log("warning", "daemon_restarts", f"The daemon has ended with {how}, and starts again.")


def _await_guard() -> None:
    """If the daemon has crashed, its guard is still removing the services."""
    deadline = time.monotonic() + GUARD_SECONDS
    with suppress(OSError):  # No guard has ever run.
        while is_locked(GUARD_LOCK) and time.monotonic() < deadline:
            time.sleep(GUARD_POLL_SECONDS)


def _listen(address: Path) -> socket.socket:
    address.unlink(missing_ok=True)
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    listener.bind(str(address))
    return listener


def _receive_signals(*numbers: int) -> socket.socket:
    """Return a socket from which each of these signals can be read as one byte."""
    reader, writer = socket.socketpair()
    writer.setblocking(False)
    signal.set_wakeup_fd(writer.detach())
    for number in numbers:
        signal.signal(number, lambda number, frame: None)
    return reader


def _log(level: str, event: str, message: str) -> None:
    now = datetime.now(UTC).isoformat().replace("+00:00", "Z")
    fields = {"timestamp": now, "level": level, "event": event, "process": "supervisor"}
    if choose_log_format(os.environ) is LogFormat.JSON:
        line = json.dumps(fields | {"message": message})
    else:
        line = " ".join(f"{name}={value}" for name, value in fields.items())
        line += f" message={json.dumps(message)}"
    with suppress(OSError):
        output.line(line, flush=True)


def main() -> int:
    os.dup2(sys.stdout.fileno(), sys.stderr.fileno())  # All of nefia's processes log to stderr.
    os.chdir("/")  # As under systemd. The image's directory is for the operator's commands.
    os.umask(0)
    for link, mode in DIRECTORIES.items():
        Path(link).resolve().mkdir(mode, exist_ok=True)
    os.umask(0o077)
    supervisor = Supervisor([*module_command("nefia"), "daemon"], SUPERVISOR_SOCKET)
    return supervisor.run(is_configured=CONFIG.exists())


if __name__ == "__main__":
    sys.exit(main())
