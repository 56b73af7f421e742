"""Requeues the tasks that were leased to a worker that never got the answer to its claim.

The worker has just disconnected, or the answer was lost on its way from the leader. The attempt is
not counted. Otherwise three workers that exit while they wait could make a task `dead` that never
ran. A worker that has read the answer may have begun the task, so then the lease must expire.

A release can arrive late, and more than once. By then the worker may have repeated its claim under
the same request id, through any node, and be at work. So each sending of a claim is a *delivery*
with a random name, the state records which delivery got the tasks, and a release undoes only that
one. Only the node that the client was connected to releases it: a leader that loses a follower's
connection cannot know whether the follower goes on with the next leader.

Below feature level 4 the state knows no deliveries, and nothing is released.
"""

import json
import secrets

import structlog
import trio
from msgspec.structs import replace

from nefia.admin.protocol import REQUEST_ID_BYTES, AdminRequest, AnswerLine
from nefia.api.parameters import json_bytes

DELIVERY_BYTES = 8
"""The random bytes in the name of a delivery."""
WORKERS = 4
MAX_PENDING_CLAIMS = 4096
"""The most claims that wait to be released. The leases of further claims must expire."""
TRIES = 10
RETRY_SECONDS = 0.5

_log = structlog.get_logger()


def with_delivery(claim: AdminRequest) -> AdminRequest:
    """Name the delivery of a claim that can be released: one that has a request id or waits."""
    if not (claim.request_id or claim.wait_ms):
        return claim
    request_id = claim.request_id or secrets.token_hex(REQUEST_ID_BYTES)
    return replace(claim, request_id=request_id, delivery=secrets.token_hex(DELIVERY_BYTES))


class ClaimRequeuer:
    """Releases claims through `answer` while `run` runs."""

    def __init__(self, answer: AnswerLine) -> None:
        self._answer = answer
        self._pending, self._next = trio.open_memory_channel[bytes](MAX_PENDING_CLAIMS)

    def add(self, claim: AdminRequest) -> None:
        """Release the delivery of `claim`, whose client has not got the answer."""
        which = {"claim": claim.request_id, "delivery": claim.delivery}
        release = json_bytes({"action": "queue_release", **which, "forward": True})
        try:
            self._pending.send_nowait(release)
        except trio.WouldBlock:
            _log.warning("claim_not_given_back", waiting=MAX_PENDING_CLAIMS)

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            for _ in range(WORKERS):
                nursery.start_soon(self._work)

    async def _work(self) -> None:
        async for release in self._next:
            for _ in range(TRIES):
                answer = json.loads(await self._answer(release))
                if answer["ok"]:
                    break
                await trio.sleep(RETRY_SECONDS)
