"""One node of a development cluster, with its daemon as a child process."""

import os
import signal
import subprocess
import time
from functools import partial
from pathlib import Path
from typing import Any

from attrs import define, field

from nefia.api.cluster import GetStatus
from nefia.api.queue import QueueStats
from nefia.api.sockets import SOCKET_NAME
from nefia.api.status import Status
from nefia.base.errors import AddressUnavailable, NefiaError, OutcomeUnknown
from nefia.base.linux import pidfd_open
from nefia.base.system import module_command
from nefia.cli.node_client import NodeClient
from nefia.config.validation.root_only import why_not_root_only
from nefia.linux.syscalls import die_with

ANSWER_SECONDS = 0.25
SILENCE_SECONDS = 1.0
"""How long a daemon that did not answer in time is left alone. It is probably frozen."""
LOG_TAIL_LINES = 10


@define(eq=False)
class DevNode:
    id: str
    directory: Path
    address: str
    """Where the node listens for the other nodes."""
    page_address: str | None
    """Where it serves the status page, if it does."""
    web_port: int | None
    """The port of the web service, if its configuration has that service."""
    pidfd: int = -1
    """Becomes readable when the daemon exits. It is -1 while no daemon runs."""
    logs_json: bool = False
    """The daemon writes its log as JSON, from which a program's output is read."""
    port_error: AddressUnavailable | None = None
    """The daemon's answer while it waits for a port that is in use."""
    _process: subprocess.Popen[bytes] | None = None
    _silent_until: float = 0.0
    client: NodeClient = field(init=False)

    def __attrs_post_init__(self) -> None:
        self.client = NodeClient(self.id, str(self.directory / SOCKET_NAME), None)

    @property
    def pid(self) -> int:
        """The daemon's process id, or 0 while none runs."""
        return self._process.pid if self._process else 0

    @property
    def log(self) -> Path:
        return self.directory / "daemon.log"

    def launch(self, *arguments: str, **options: Any) -> subprocess.Popen[bytes]:
        """Start a nefia command for this node. `options` are those of `Popen`."""
        config = self.directory / "nefia.yaml"
        node = ["--config", str(config), "--state-dir", str(self.directory)]
        return subprocess.Popen(
            [*module_command("nefia"), *node, *arguments],
            env=_environment() | ({"NEFIA_LOG": "json"} if self.logs_json else {}),
            stdin=subprocess.DEVNULL,
            process_group=0,
            preexec_fn=partial(die_with, os.getpid()),
            **options,
        )

    def start(self) -> None:
        with self.log.open("ab") as log:
            self._process = self.launch("daemon", stdout=log, stderr=log)
        self.pidfd = pidfd_open(self.pid)
        self._silent_until = 0.0

    def reap(self) -> int | None:
        """Return the daemon's `Popen.returncode` once after it has exited, and otherwise None."""
        code = self._process.poll() if self._process else None
        if code is not None:
            self._process = None
            os.close(self.pidfd)
            self.pidfd = -1
            self.client.close()
        return code

    def signal(self, *numbers: signal.Signals) -> None:
        """Signal the daemon's process group. The pid cannot be reused before `reap`."""
        for number in numbers:
            if self._process:
                os.killpg(self.pid, number)

    def status(self) -> Status | None:
        """Return the daemon's status, or None if it does not answer."""
        now = time.monotonic()
        if self._process is None or now < self._silent_until:
            return None
        try:
            return self.client.call(GetStatus(), ANSWER_SECONDS)
        except OutcomeUnknown:
            self._silent_until = now + SILENCE_SECONDS
        except AddressUnavailable as error:
            self.port_error = error
        except NefiaError:
            pass  # The daemon is starting or stopping.
        return None

    def is_confirmed_leader(self) -> bool:
        """Return whether the node answers a linearizable read.

        That proves that it has committed an entry of its term, and that a majority still follows
        it.
        """
        try:
            self.client.call(QueueStats(limit=1), ANSWER_SECONDS)
        except NefiaError:
            return False
        return True

    def log_tail(self) -> str:
        lines = self.log.read_text(errors="replace").splitlines()
        return "\n".join(lines[-LOG_TAIL_LINES:])


def _environment() -> dict[str, str]:
    """Return our environment, without the directories in the PATH that root's daemon refuses."""
    if os.geteuid() != 0:
        return dict(os.environ)
    trusted = [each for each in os.get_exec_path() if not why_not_root_only(Path(each))]
    return os.environ | {"PATH": os.pathsep.join(trusted) or os.defpath}
