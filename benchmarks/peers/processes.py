"""The server processes of another system, started and killed together, each with a log."""

import os
import signal
import subprocess
from abc import abstractmethod
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

from tests.opened import Opened
from tests.waiting import until

HOST = "127.0.0.1"


class Servers(Opened):
    """A cluster of processes. Entering it waits for a leader."""

    def __init__(self, directory: Path, commands: Sequence[Sequence[str]]) -> None:
        self._directory = directory
        self._commands = commands
        self._processes: list[subprocess.Popen[bytes]] = []

    @property
    def pids(self) -> Sequence[int]:
        return [process.pid for process in self._processes]

    @abstractmethod
    def find_leader(self) -> Any:
        """Return the leader's client address, or None while there is no leader."""

    @property
    def leader(self) -> Any:
        return until(self.find_leader, "a leader")

    def open(self, stack: ExitStack) -> None:
        stack.push(self._end)
        for number, command in enumerate(self._commands):
            with (self._directory / f"{number}.log").open("wb") as log:
                self._processes.append(
                    subprocess.Popen(
                        command,
                        stdin=subprocess.DEVNULL,
                        stdout=log,
                        stderr=log,
                        start_new_session=True,
                    )
                )
        assert self.leader

    def _end(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        for process in self._processes:
            # Kill its children too: PySyncObj writes its dumps in one.
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
        if error is not None:
            for log in sorted(self._directory.glob("*.log")):
                print(f"=== {log}\n{log.read_text(errors='replace')[-2000:]}")
