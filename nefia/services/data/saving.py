"""Asks the holder of `data` about a service that may save there for a while after its lease.

That saving is safe because no other node may start the service. So before the data gets another
holder, the leader has the old one forbid it. tests/model/data.pml shows why each step is needed.
"""

from collections.abc import Collection
from contextlib import suppress

from attrs import frozen

from nefia.base.clock import NodeClock
from nefia.base.errors import Conflict, NefiaError
from nefia.base.feature_levels import LEVEL_OF_0_12
from nefia.base.text import listed
from nefia.guard.stop_budget import SAVING_KILL_SECONDS, SAVING_SECONDS
from nefia.net.call import Call
from nefia.node.node import Node

WAIT_SECONDS = SAVING_SECONDS + SAVING_KILL_SECONDS
FORBID_SECONDS = 8.0
ANSWER_SECONDS = 2.0
"""The time for the holder's answer to travel."""


@frozen
class EndSaving:
    services: tuple[str, ...]
    forbids: bool
    """Kill them if they save, and let them not save after the current tenure. Otherwise wait."""


@frozen
class SavingEnded:
    pass


END_SAVING = Call(
    117,
    EndSaving,
    SavingEnded,
    level=LEVEL_OF_0_12,
    max_bytes=64 * 1024,
    witness_may_ask=False,
    waits=True,
)


class HolderSaving:
    """Both sides of that call."""

    def __init__(self, node: Node, clock: NodeClock) -> None:
        self._node = node
        self._clock = clock
        node.calls.serve(END_SAVING, self._answer)

    async def wait(self, holder: str, services: Collection[str]) -> None:
        """Wait until these services have saved on the holder. Raises NefiaError."""
        await self._ask(holder, EndSaving(tuple(services), forbids=False))

    async def wait_if_it_answers(self, holder: str, services: Collection[str]) -> None:
        with suppress(NefiaError):
            await self.wait(holder, services)

    async def forbid(self, holder: str, services: Collection[str]) -> None:
        """Have the holder end their saving, now and after its tenure. Raises NefiaError."""
        await self._ask(holder, EndSaving(tuple(services), forbids=True))

    async def _ask(self, holder: str, request: EndSaving) -> None:
        node = self._node
        if holder == node.node_id:
            await self._answer(holder, request)
        elif holder not in node.member_health.connected():
            raise Conflict(f"{holder} does not answer")
        elif node.calls.knows(holder, END_SAVING):  # With 0.11.0, nothing saves.
            await node.calls.ask(holder, END_SAVING, request, _limit_of(request) + ANSWER_SECONDS)

    async def _answer(self, _peer: str, request: EndSaving) -> SavingEnded:
        with self._clock.deadline_scope(self._clock.now() + _limit_of(request)):
            await self._node.services.end_saving(request.services, forbids=request.forbids)
            return SavingEnded()
        raise Conflict(
            f"{listed(request.services)} may still run on {self._node.node_id}",
            hint="see nefia why on that node",
        )


def _limit_of(request: EndSaving) -> float:
    return FORBID_SECONDS if request.forbids else WAIT_SECONDS
