"""Fetches the earlier versions of the pushed configuration that this server lacks.

Every server keeps the last pushes, so that an operator can roll back. Suppose that this server was
down during versions 4 and 5. It installs only version 5, and this module fetches version 4.

Version 0 is the state before the first push. Even the sender of that push asks for it, since
the operator had edited its files in place. Other local edits stay on the node where they were made.
"""

from collections.abc import Callable
from contextlib import suppress

import structlog
import trio

from nefia.base.errors import NefiaError, NotFound, PeerUnreachable, Permission
from nefia.config.push.bundle import Bundle
from nefia.config.push.content_store import body_named_by
from nefia.config.push.history import KEPT_VERSIONS, History
from nefia.config.push.store import Kept, Version
from nefia.node.node import Node
from nefia.provisioning.clocks_and_io import Surroundings
from nefia.provisioning.push.bundles import FETCH_SECONDS, Bundles
from nefia.provisioning.push.messages import LIST_KEPT, KeptVersions, ListKept
from nefia.state.records import Statement

RETRY_SECONDS = 5.0

_log = structlog.get_logger("nefia.push")


class Collector:
    """Asks the other servers for their kept versions, and answers their requests.

    `in_force` returns this node's version, and `accepted` the newest signed push that it has
    verified. `node` raises NefiaError while no node runs.
    """

    def __init__(
        self,
        outside: Surroundings,
        node: Callable[[], Node],
        bundles: Bundles,
        in_force: Callable[[], Version],
        accepted: Callable[[], Statement | None],
    ) -> None:
        self._outside = outside
        self._node = node
        self._bundles = bundles
        self._in_force = in_force
        self._accepted = accepted
        self._woken = trio.Event()
        self._one_round = trio.Lock()

    def wake(self) -> None:
        self._woken.set()

    async def run(self) -> None:
        """Ask each server once after every installation, until cancelled."""
        node = self._node()
        while node.node_id not in node.configuration.ids:  # A new node knows no members yet.
            await node.replica.changed.wait()
        while True:
            self._woken = trio.Event()
            asked = set[str]()
            while not self._woken.is_set() and self._unasked(asked):
                is_lacking = await self.collect(asked)
                if not is_lacking:
                    break
                with self._outside.move_on_after(RETRY_SECONDS):
                    await self._woken.wait()
            await self._woken.wait()

    def _unasked(self, asked: set[str]) -> list[str]:
        node = self._node()
        others = sorted(node.configuration.ids - {node.node_id} - asked)
        reports = {peer: node.member_health.report_of(peer) for peer in others}
        return [peer for peer, report in reports.items() if report is None or report.may_lead]

    async def collect(self, asked: set[str]) -> bool:
        """Ask the connected servers that are not in `asked`. Return whether a version is lacking.

        A server is added to `asked` once it has given all that it has.
        """
        async with self._one_round:
            missing = await self._missing()
            for peer in self._unasked(asked):
                if missing and self._bundles.may_lead(peer):
                    try:
                        await self._take_from(peer, missing)
                        asked.add(peer)
                    except NefiaError as error:
                        _log.debug("versions_not_fetched", peer=peer, reason=error.message)
            return bool(missing)

    async def keep_edited_away(self, base: int, state: Bundle | None) -> None:
        """On the sender of a push, keep the `state` that the operator has overwritten by hand.

        `base` is the version that was edited. For version 0, another server's copy is preferred,
        since it also has the files that no service named yet.
        """
        with suppress(NefiaError):
            history = self._bundles.history()
            on_disk = self._bundles.on_disk
            if not base:
                await self.collect(set())
            if state and (base or "0" not in await on_disk(history.by_name)):
                await on_disk(history.add_local, base, state, int(self._outside.utc().timestamp()))

    async def _missing(self) -> set[int]:
        """Return the numbers that this node lacks, or has only without a valid signature."""
        if not (newest := self._in_force().number):
            return set()
        first = newest - KEPT_VERSIONS + 1 if newest > KEPT_VERSIONS else 0
        settled = set()
        with suppress(NefiaError):
            settled = await self._bundles.on_disk(_settled, self._bundles.history())
        return {number for number in range(first, newest + 1) if str(number) not in settled}

    async def _take_from(self, peer: str, missing: set[int]) -> None:
        history = self._bundles.history()
        on_disk = self._bundles.on_disk
        for kept in reversed(await self._kept_by(peer)):  # The newest get the room.
            if kept.number in missing and await on_disk(_is_wanted, history, kept):
                try:
                    data = await self._bundles.fetch_from(peer, kept.version)
                    if (body := body_named_by(data)) and not await on_disk(
                        history.has_room_for, body
                    ):
                        continue
                    await self._bundles.fetch_body_from(peer, data)
                except NotFound, Permission:  # Its copy is damaged. Its others may be whole.
                    continue
                await on_disk(history.add, kept, data)
        missing &= await self._missing()

    async def _kept_by(self, peer: str) -> tuple[Kept, ...]:
        calls = self._node().calls
        if not calls.knows(peer, LIST_KEPT):
            raise PeerUnreachable("it is not reachable")
        return (await calls.ask(peer, LIST_KEPT, ListKept(), FETCH_SECONDS)).versions

    async def answer(self, peer: str, _: ListKept) -> KeptVersions:
        """List this node's versions, without its local edits. Raises Permission for a witness."""
        self._bundles.require_may_lead(peer)
        named = await self._bundles.on_disk(self._bundles.history().by_name)
        return KeptVersions(tuple(kept for name, kept in named.items() if name.isdigit()))


def _settled(history: History) -> set[str]:
    """Return the names of the versions of which there is no better copy."""
    named = history.by_name().items()
    return {name for name, it in named if not (it.is_pushed and history.why_unverified(it))}


def _is_wanted(history: History, offered: Kept) -> bool:
    """Return whether to fetch a version that another member offers.

    An unverified copy only fills a gap, so no member can displace what this node has kept.
    """
    if offered.cluster_id != history.cluster_id or offered.edit:
        return False
    return str(offered.number) not in history.by_name() or not history.why_unverified(offered)
