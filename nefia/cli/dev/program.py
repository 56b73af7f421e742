"""The user's own program in `nefia dev -- COMMAND`: hands it to `launcher`, and reads its output.

The output comes from the nodes' logs. `nefia service logs` could not ask a leader that was just
killed, and so would leave out the last lines before each failover.
"""

import json
import os
import shutil
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from nefia.base.errors import InvalidArgument
from nefia.base.linux import memfd_create
from nefia.cli.dev.events import say
from nefia.cli.dev.process import DevNode
from nefia.cli.output import show_event

SERVICE = "app"
LINK = "program"
"""The link in the cluster's directory through which the launcher reads its command."""
MAX_READ_BYTES = 1024 * 1024
"""The most that is read of one log at a time."""


class Program:
    """A command with the variables and the directory of this process, as they are now."""

    def __init__(self, command: Sequence[str]) -> None:
        """Raises InvalidArgument if there is no such program."""
        if not shutil.which(command[0]):
            is_file = os.path.isfile(command[0])
            raise InvalidArgument(
                f"{command[0]} is not {'a program in the PATH' if is_file else 'found'}",
                hint="give the command as you would run it: nefia dev -- python3 importer.py",
            )
        self.command = command
        self._given = {"command": command, "environment": {**os.environ}, "directory": os.getcwd()}
        self._read_bytes: dict[DevNode, int] = {}
        """How much of each node's log has been shown."""
        self._has_explained = False

    def prepare(self, root: Path, nodes: Sequence[DevNode]) -> None:
        """Disregard what an earlier run has left in a kept cluster. No daemon may run yet."""
        (root / LINK).unlink(missing_ok=True)
        for node in nodes:
            node.logs_json = True
            self._read_bytes[node] = node.log.stat().st_size if node.log.exists() else 0

    def release(self, root: Path) -> None:
        """Let the launchers run the program. The variables stay in memory, as secrets should."""
        descriptor = memfd_create("nefia-dev")
        with open(descriptor, "w", closefd=False) as file:
            json.dump(self._given, file)
        (root / LINK).symlink_to(f"/proc/{os.getpid()}/fd/{descriptor}")

    def show_output(self) -> None:
        """Print what the program has printed since the last call, and its failures."""
        events = [(each, node) for node in self._read_bytes for each in self._new_events(node)]
        for event, node in sorted(events, key=lambda pair: pair[0]["timestamp"]):
            self._show(node.id, event)

    def _new_events(self, node: DevNode) -> Iterator[dict[str, Any]]:
        data = b""
        with suppress(FileNotFoundError), node.log.open("rb") as log:
            log.seek(self._read_bytes[node])
            data = log.read(MAX_READ_BYTES)
        whole_lines = data[: data.rfind(b"\n") + 1]
        self._read_bytes[node] += len(whole_lines)
        for line in whole_lines.splitlines():
            with suppress(ValueError):  # A daemon's last words may be plain text.
                event = json.loads(line)
                if isinstance(event, dict) and event.get("service") == SERVICE:
                    yield event

    def _show(self, node_id: str, event: dict[str, Any]) -> None:
        match event:
            case {"event": "output", "line": line}:
                data = {"event": "output", "node_id": node_id, "line": line}
                show_event(data, f"{node_id} | {line}")
            case {"event": "output_dropped", "lines": lines}:
                sentence = f"{lines} lines of {node_id} came too fast, and are left out"
                say("output_dropped", sentence, node_id=node_id)
            case {"event": "service_failed", "error": error, "failures": _}:
                say("program_failed", self._failure(node_id, error), node_id=node_id)

    def _failure(self, node_id: str, error: str) -> str:
        sentence = f"the program has failed on {node_id}: {error.splitlines()[0]}"
        if not self._has_explained:
            self._has_explained = True
            sentence += (
                "\n          A service is started again whenever it ends, and after three failures "
                "in a row on the next node."
            )
        return sentence
