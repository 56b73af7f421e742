"""What the machines with Docker and with Podman share: the node is compose.yaml's container."""

import subprocess
from abc import abstractmethod
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from nefia.api.sockets import SOCKET_NAME
from tests.lab.machines.base import Machine

INSIDE = "docker exec nefia"
"""This goes before a line that is to run in the node's container."""


class ContainerMachine(Machine):
    """Its commands run beside compose.yaml. It has a node once a test has made the container."""

    is_supervised = True
    disk: Path
    """The engine keeps its containers and volumes here."""

    @property
    def volume(self) -> Path:
        return self.disk / "volumes/nefia/_data"

    @property
    def config(self) -> Path:
        return self.volume / "config/nefia.yaml"

    @property
    def socket(self) -> Path:
        return self.volume / "state" / SOCKET_NAME

    def argv(self, *arguments: str) -> list[str]:
        return [*self.prefix, *INSIDE.split(), "nefia", *arguments]

    def start(self) -> None:
        self.run("docker", "start", "nefia")

    def stop(self) -> int:
        self.run("docker", "compose", "stop")
        return int(self.inspect("State.ExitCode"))

    def inspect(self, field: str) -> str:
        return self.run("docker", "inspect", f"--format={{{{.{field}}}}}", "nefia").stdout.strip()

    def run(self, *argv: str, **options: Any) -> subprocess.CompletedProcess[str]:
        """The engine deletes a log with its container, so each new log gets a second name."""
        done = super().run(*argv, **options)
        for file in self.log_files():
            if file.stat().st_nlink == 1:
                (self.directory / f"container-{len(self._kept_logs()):03}.log").hardlink_to(file)
        return done

    def _kept_logs(self) -> list[Path]:
        return sorted(self.directory.glob("container-*.log"))

    @property
    def log_text(self) -> str:
        texts = (file.read_bytes().decode(errors="replace") for file in self._kept_logs())
        # What follows the last newline is still being written.
        return "".join(self.text_of(record) for text in texts for record in text.split("\n")[:-1])

    @abstractmethod
    def log_files(self) -> Iterable[Path]:
        """Return the engine's log of the node's container, if there is such a container."""

    @abstractmethod
    def text_of(self, record: str) -> str:
        """Return what the container has written, given a line of the engine's log."""


# The faults that only a container has.


@contextmanager
def kill_container(machine: ContainerMachine) -> Iterator[None]:
    """All of nefia's processes die at once. The engine takes that for a stop."""
    machine.type("docker kill nefia")
    yield
    machine.start()


@contextmanager
def pause_container(machine: ContainerMachine) -> Iterator[None]:
    machine.type("docker pause nefia")
    yield
    machine.type("docker unpause nefia")
