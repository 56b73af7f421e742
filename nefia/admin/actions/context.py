"""What the handlers of all actions share: the node, and the ways to read and change its state."""

from typing import Any

import structlog
import trio
from msgspec import Raw
from msgspec.structs import asdict

from nefia.admin.protocol import AdminRequest
from nefia.admin.views import Views
from nefia.api.action import Read, Request
from nefia.api.parameters import json_bytes
from nefia.base.caller import caller_key, describe_caller
from nefia.base.errors import DataDamaged
from nefia.base.fairness import turn
from nefia.node.node import Node
from nefia.state.commands import Command
from nefia.state.machine import Machine
from nefia.state.records import Outcome, unless_refused

READS_PER_ROUND = 4
"""The most reads that are answered in one round of the event loop, for all clients together. A page
of a list takes some milliseconds, and heartbeats must get through in between."""

_log = structlog.get_logger()


class Context:
    """Gives the handlers access to one node."""

    def __init__(self, node: Node) -> None:
        self.node = node
        self.reads = trio.Semaphore(READS_PER_ROUND)
        self._views = Views(0)

    async def commit(self, command: Command, request_id: str) -> Outcome:
        """Propose `command` and return its outcome. A refusal is raised as its NefiaError."""
        return unless_refused(await self.node.replica.change(command, request_id, caller_key()))

    async def machine(self, request: Read[Any]) -> Machine:
        """Wait for this read's turn, and return the state machine.

        For a linearizable read, the state is at least as new as `Replica.read` has confirmed.
        """
        replica = self.node.replica
        if request.consistency == "linearizable":
            await replica.read()
        if replica.raft.repair.lacks_snapshot:
            raise DataDamaged(
                "this node has no state to read until its snapshot is repaired",
                hint="ask the leader, or see nefia why",
            )
        await turn(self.reads)
        return await replica.applier.consistent_machine()

    def views(self) -> Views:
        """Return the views for the current offset between cluster time and the wall clock."""
        offset_ms = self.node.wall_offset_ms()
        if offset_ms != self._views.offset_ms:
            self._views = Views(offset_ms)
        return self._views


def to_forward(request: AdminRequest, **changed: str) -> dict[str, object]:
    """Return `request` as it is sent to the leader.

    The values stay encoded while they wait, since decoded JSON can take twenty times the memory.
    """
    passed = {
        name: Raw(json_bytes(value))
        for name, value in request.raw.items()
        if name not in ("seq", "forward")
    }
    return {**passed, **changed}


def log_request(request: Request[Any]) -> None:
    """Log an operator's change with its parameters and its caller."""
    unlogged = {"seq", *request.options.__struct_fields__}
    given = {
        name: value
        for name, value in asdict(request).items()
        if name not in unlogged and value not in ("", None, ())
    }
    _log.info("change_asked", action=request.action, by=describe_caller("this node"), **given)
