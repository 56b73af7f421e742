"""Runs the real `nefia` command against a simulated cluster."""

import io
import json
import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, redirect_stderr, redirect_stdout
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

from attrs import evolve, frozen

from nefia.base.errors import NoDaemon
from nefia.cli.root import root
from nefia.provisioning.join_files import JoinedFiles
from tests.simulation import blocking
from tests.simulation.daemon_journal import NODE
from tests.simulation.tls_world import TlsWorld


@frozen
class Ended:
    code: int
    stdout: str
    stderr: str


class _AdminSocket(blocking.Socket):
    def __init__(self, world: TlsWorld, path: str) -> None:
        self._world, self._name = world, Path(path).parent.parent.name
        if self._name not in world.up:
            raise NoDaemon(f"no daemon answers at {path}")

    def sendall(self, line: bytes) -> None:
        self._request = json.loads(line)

    def recv(self, _: int) -> bytes:
        answer = blocking.wait(self._world.serve, self._name, self._request, seconds=self.seconds)
        return answer.rstrip(b"\n") + b"\n"

    def close(self) -> None:
        pass


class Shell:
    def __init__(self, world: TlsWorld) -> None:
        self._world = world

    async def run(self, name: str, *arguments: str, directory: Path | None = None) -> Ended:
        """Run a command on a machine. Cancelling it is like Ctrl-C."""
        world = self._world
        directory = directory or world.machines[name].directory
        places = ["--config", f"{directory}/etc/nefia.yaml", "--state-dir", f"{directory}/state"]
        stdout, stderr = io.StringIO(), io.StringIO()

        def command() -> int:
            NODE.set(name)
            try:
                return root.main([*places, *arguments], prog_name="nefia")
            except SystemExit as end:
                return end.code

        @contextmanager
        def captured() -> Iterator[None]:
            with redirect_stdout(stdout), redirect_stderr(stderr):
                yield

        code = await blocking.run_blocking(command, captured)
        ended = Ended(code, stdout.getvalue(), stderr.getvalue())
        what = " ".join(arguments[:2])
        error = ended.stderr.partition("error: ")[2]
        world.journal.record("op", f"{name} {what}: {' '.join(error.split()) or 'done'}")
        world.journal.count(f"{what}: {error.partition(':')[0] or 'done'}")
        return ended

    @contextmanager
    def in_place(self) -> Iterator[None]:
        """Give commands the simulated time and sockets."""
        world, joined = self._world, JoinedFiles.of
        replaced = blocking.clocks(lambda: world.utc().timestamp()) | {
            "nefia.cli.cert.rotation.datetime": world.datetime,
            "nefia.cli.config.os": SimpleNamespace(**vars(os) | {"geteuid": lambda: 0}),
            "nefia.client.admin_client.connect": partial(_AdminSocket, world),
            "nefia.cli.cluster.join_client._connect": lambda address: blocking.connect_to_join(
                partial(world.network.connect, NODE.get()), address
            ),
            # These machines share a file system, so a join would replace the inviter's own scripts.
            "nefia.provisioning.join_files.JoinedFiles.of": lambda answer: evolve(
                joined(answer), replaced={}
            ),
        }
        with ExitStack() as stack:
            for target, replacement in replaced.items():
                stack.enter_context(patch(target, replacement))
            yield
