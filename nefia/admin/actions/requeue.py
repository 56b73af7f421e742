"""Requeues the tasks that were leased to a worker that had just disconnected.

The attempt is not counted. Otherwise three workers that exit while they wait could make a task
`dead` that never ran. A worker that has read the answer to its claim may have begun the task, so in
that case the lease must expire.
"""

from __future__ import annotations

import json

import structlog
import trio

from nefia.admin.parameters import json_bytes
from nefia.admin.protocol import AnswerLine

WORKERS = 4
MAX_PENDING_CLAIMS = 4096
"""The most claims that wait to be released. The leases of further claims must expire."""
TRIES = 10
RETRY_SECONDS = 0.5

_log = structlog.get_logger()


class ClaimRequeuer:
    """Releases claims through `answer` while `run` runs."""

    def __init__(self, answer: AnswerLine) -> None:
        self._answer = answer
        self._pending, self._next = trio.open_memory_channel[str](MAX_PENDING_CLAIMS)

    def add(self, claim: str) -> None:
        """Release the claim with this request id, whose client has left without the answer."""
        try:
            self._pending.send_nowait(claim)
        except trio.WouldBlock:
            _log.warning("claim_not_given_back", waiting=MAX_PENDING_CLAIMS)

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            for _ in range(WORKERS):
                nursery.start_soon(self._work)

    async def _work(self) -> None:
        async for claim in self._next:
            request = {"action": "queue_release", "claim": claim, "forward": True}
            for _ in range(TRIES):
                if json.loads(await self._answer(json_bytes(request)))["ok"]:
                    break
                await trio.sleep(RETRY_SECONDS)
