"""Detects configuration drift: settings that differ between a member and the leader.

Each health report carries one digest of all settings that should be equal, and so does each
welcome, for members of earlier versions. Only if a member's differs from its own does a node ask
that member, once, for the digest of each key. Every node judges all members, since drift also
decides who campaigns first.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import Any

import structlog
import trio

from nefia.api.cluster import GetSettings
from nefia.api.remarks.node import ConfigDrift
from nefia.base.clock import NodeClock, next_tick, sleep
from nefia.base.errors import NefiaError
from nefia.base.text import listed, printable
from nefia.config.diff import differing
from nefia.net.handshake import Welcome
from nefia.node.placement.member_health import MAX_REASON_CHARACTERS, MemberHealth
from nefia.node.settings import digest_of

CHECK_SECONDS = 5.0
ASK_SECONDS = 1.0
NOT_COMPARED = "its settings are not compared yet"
_OF_WITNESSES = "cluster."
"""A witness runs no services, so only its keys with this prefix count."""

_log = structlog.get_logger("nefia.node")


class DriftMonitor:
    """Compares the members' settings with the leader's, once `attach` has been called.

    `machine` names an embedding program's state machine, or is "". Peers read it from `digest`
    (`Welcome.machine`).
    """

    _health: MemberHealth

    def __init__(self, clock: NodeClock, digests: Mapping[str, str], machine: str) -> None:
        self._clock = clock
        self._machine = machine
        self._known: dict[str, tuple[str, Mapping[str, str]]] = {}
        """For each other member, the digest that it last had, and the digests of its keys."""
        self._set(digests)

    def attach(
        self,
        member_health: MemberHealth,
        met: Callable[[str], Welcome | None],
        ask: Callable[[str, dict[str, Any], float], Awaitable[dict[str, Any]]],
    ) -> None:
        """Take the parts that are built later, because the mesh needs `digest`."""
        self._health, self._met, self._ask = member_health, met, ask
        member_health.drift_of = self._drift_of
        member_health.update(settings=self.digest)

    def update(self, digests: Mapping[str, str]) -> None:
        """Set the digest of each key after a reload."""
        self._set(digests)
        self._health.update(settings=self.digest)

    def _set(self, digests: Mapping[str, str]) -> None:
        self.digests = dict(digests)
        own = f"/{self._machine}" if self._machine else ""
        self.digest = digest_of(sorted(self.digests.items())) + own

    def update_files(self, files: Mapping[str, str]) -> None:
        """Replace the digests of files, whose keys are absolute paths."""
        self.update({key: it for key, it in self.digests.items() if key[0] != "/"} | dict(files))

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._follow_members)
            nursery.start_soon(self._log_drift)

    async def _follow_members(self) -> None:
        """Keep the members' settings known, until cancelled."""
        health = self._health
        while True:
            changed = health.changed
            self._known = {peer: it for peer, it in self._known.items() if peer in health.members}
            async with trio.open_nursery() as nursery:
                for peer in health.connected():
                    if (digest := self._digest_of(peer)) == self.digest:
                        self._known[peer] = digest, self.digests
                    elif self._settings_of(peer) is None:
                        nursery.start_soon(self._fetch, peer, digest)
            health.refresh()
            with self._clock.deadline_scope(next_tick(self._clock, CHECK_SECONDS)):
                await changed.wait()

    async def _log_drift(self) -> None:
        """Log this node's drift once it has lasted, since every change causes some at first."""
        before = logged = None
        while True:
            await sleep(self._clock, CHECK_SECONDS)
            keys = self._keys_of(self._health.node_id)
            if keys == before != logged:
                logged = keys
                if keys:
                    _log.warning("settings_differ", leader=self._health.leader_id, keys=keys)
            before = keys

    async def _fetch(self, peer: str, digest: str) -> None:
        try:
            answer = await self._ask(peer, {"action": GetSettings.action}, ASK_SECONDS)
            self._known[peer] = digest, GetSettings.result_of(answer).settings
        except NefiaError as error:
            _log.debug("settings_not_compared", peer=peer, reason=error.message)

    def _digest_of(self, node_id: str) -> str:
        """Return the member's latest digest, or "" if it has never been met."""
        report = self._health.report_of(node_id)
        if report is not None and report.settings:
            return report.settings
        welcome = self._met(node_id)
        return welcome.settings if welcome else self._known.get(node_id, ("",))[0]

    def _settings_of(self, node_id: str) -> Mapping[str, str] | None:
        digest = self._digest_of(node_id)
        if digest == self.digest:
            return self.digests
        known_digest, settings = self._known.get(node_id, ("", None))
        return settings if known_digest == digest else None

    def _keys_of(self, node_id: str) -> list[str] | None:
        """Return the keys in which the member differs from the leader, or None if not known yet."""
        pair = node_id, self._health.leader_id
        digests = [*map(self._digest_of, pair)]
        if not all(digests) or digests[0] == digests[1]:
            return []
        own, leaders = map(self._settings_of, pair)
        if own is None or leaders is None:
            return None
        reports = map(self._health.report_of, pair)
        prefix = "" if all(each is None or each.may_lead for each in reports) else _OF_WITNESSES
        return [key for key in differing(own, leaders) if key.startswith(prefix)]

    def _drift_of(self, node_id: str) -> str:
        keys = self._keys_of(node_id)
        return NOT_COMPARED if keys is None else printable(listed(keys), MAX_REASON_CHARACTERS)

    @property
    def warning(self) -> ConfigDrift | None:
        """The warning for the status, if drift is known. A leader's is about the other members."""
        health = self._health
        node_id, leader_id = health.node_id, health.leader_id
        if node_id == leader_id:
            judged = health.connected()
        else:
            judged = [node_id] if self._met(leader_id) else []
        found = {each: self._drift_of(each) for each in judged if self._keys_of(each)}
        if not found:
            return None
        keys = [key for each in health.members for key in self._keys_of(each) or ()]
        push_helps = not keys or any(key.startswith("services") for key in keys)
        return ConfigDrift(leader_id, node_id, found, push_helps)
