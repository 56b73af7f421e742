"""Detects configuration drift: settings that differ between this node and the leader.

Each welcome carries one digest of all settings that should be equal. Only if the leader's differs
does a node ask the leader, once, for the digest of each key.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import Any

import structlog

from nefia.base.clock import NodeClock, sleep
from nefia.base.errors import NefiaError
from nefia.config.diff import differing, listed
from nefia.net.handshake import Welcome
from nefia.node.replication.forwarding import part_of
from nefia.node.settings import digest_of

CHECK_SECONDS = 5.0

_log = structlog.get_logger("nefia.node")


class DriftMonitor:
    """Compares this node's settings with the leader's.

    `leader` returns the leader's welcome, and `ask` forwards a request to it. `machine` names an
    embedding program's state machine, or is "". Peers read it from `digest` (`Welcome.machine`).
    """

    def __init__(
        self,
        clock: NodeClock,
        digests: Mapping[str, str],
        machine: str,
        leader: Callable[[], Welcome | None],
        ask: Callable[[dict[str, Any]], Awaitable[dict[str, Any]]],
    ) -> None:
        self._clock = clock
        self._machine = machine
        self._leader = leader
        self._ask = ask
        self._compared = ("", "")
        self._keys: list[str] = []
        self.update(digests)

    def update(self, digests: Mapping[str, str]) -> None:
        """Set the digest of each key, at the start and after a reload."""
        self.digests = dict(digests)
        own = f"/{self._machine}" if self._machine else ""
        self.digest = digest_of(sorted(self.digests.items())) + own

    def update_files(self, files: Mapping[str, str]) -> None:
        """Replace the digests of files, whose keys are absolute paths."""
        self.update({key: it for key, it in self.digests.items() if key[0] != "/"} | dict(files))

    async def run(self) -> None:
        while True:
            await sleep(self._clock, CHECK_SECONDS)
            leader = self._leader()
            if leader is not None and leader.settings != self.digest:
                await self._compare(leader)

    async def _compare(self, leader: Welcome) -> None:
        now = (self.digest, leader.settings)
        if now == self._compared:
            return
        try:
            theirs = part_of(await self._ask({"action": "settings"}), "settings", dict[str, str])
        except NefiaError as error:
            _log.debug("settings_not_compared", leader=leader.node_id, reason=error.message)
            return
        keys = differing(self.digests, theirs)
        if keys and keys != self._keys:
            _log.warning("settings_differ", leader=leader.node_id, keys=keys)
        self._compared, self._keys = now, keys

    @property
    def warning(self) -> str:
        """The warning for the status, or "" if no drift is known."""
        leader = self._leader()
        if leader is None or not self._keys or self._compared != (self.digest, leader.settings):
            return ""
        return (
            f"configuration differs from leader {leader.node_id}: {listed(self._keys)}. Make it "
            "equal on all nodes, then run systemctl reload nefia, or restart nefia for keys "
            "below cluster.raft"
        )
