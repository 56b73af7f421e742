"""Tasks that were given to a worker that had just gone: they come back, and no attempt is counted.

Else three workers that end while they wait could make a task `dead` that nobody ever ran. Who has
read the answer to its claim is another matter: it may have begun, and its lease has to run out.
"""

from __future__ import annotations

import json

import structlog
import trio

from nefia.admin.parameters import json_bytes
from nefia.admin.protocol import AnswerLine

RETURNERS = 4
MAX_RETURNS = 4096
"""Claims that wait to be given back; beyond it their leases have to run out."""
TRIES = 10
AGAIN_SECONDS = 0.5

_log = structlog.get_logger()


class ClaimRequeuer:
    """`answer` never raises."""

    def __init__(self, answer: AnswerLine) -> None:
        self._answer = answer
        self._unheard, self._next = trio.open_memory_channel[str](MAX_RETURNS)

    def add(self, claim: str) -> None:
        """Nobody is there to hear what came of the claim with this request id."""
        try:
            self._unheard.send_nowait(claim)
        except trio.WouldBlock:
            _log.warning("claim_not_given_back", waiting=MAX_RETURNS)

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            for _ in range(RETURNERS):
                nursery.start_soon(self._work)

    async def _work(self) -> None:
        async for claim in self._next:
            request = {"action": "queue_release", "claim": claim, "forward": True}
            for _ in range(TRIES):
                if json.loads(await self._answer(json_bytes(request)))["ok"]:
                    break
                await trio.sleep(AGAIN_SECONDS)
