"""Asks the other servers what they have in a directory that the cluster does not know yet.

Suppose that Debian has started an empty PostgreSQL on each machine, and that node-1's has the
orders. A first `nefia data accept` on node-2 would pin an empty database. nefia cannot tell which
copy is the right one, so it shows them all, and the operator names the holder. That gives no data
up, and so does not take `--accept-loss`, which must not become a habit.

Nor does `shared_data` make a directory a share. It is one if another server sees its token.
"""

from collections.abc import Sequence

from attrs import frozen

from nefia.base.clock import NodeClock, sleep
from nefia.base.errors import Conflict, NefiaError, NotMember, PeerUnreachable
from nefia.base.text import format_second, format_size, listed
from nefia.config.data_places import Place
from nefia.net.call import Call
from nefia.node.node import Node
from nefia.services.data.directories import Extent
from nefia.services.data.disk import DIGEST_SECONDS, Disk

ASK_SECONDS = 15.0
ASK_AGAIN_SECONDS = 0.25
LATEST_SECOND = 2**37
"""A file may have any time, but a date ends with the year 9999."""


@frozen
class Look:
    place: Place
    token: str


@frozen
class Seen:
    has_other_files: bool


@frozen
class Found:
    has_token: bool


@frozen
class Inspect:
    path: str
    services: tuple[str, ...]
    """The services that use the directory. Empty if any may."""
    size_bytes: int
    """The size of the asking node's copy."""


@frozen
class Copy:
    extent: Extent
    digest: str
    """Empty if the size already differs, or if a service may still write to the copy."""


LOOK = Call(110, Look, Seen, witness_may_ask=False)
INSPECT = Call(113, Inspect, Copy, max_bytes=16 * 1024, witness_may_ask=False, waits=True)
FIND = Call(114, Look, Found, witness_may_ask=False)


class OtherCopies:
    def __init__(self, node: Node, clock: NodeClock, disk: Disk) -> None:
        self._node = node
        self._clock = clock
        self._disk = disk
        node.calls.serve(LOOK, self._look)
        node.calls.serve(INSPECT, self._inspect)
        node.calls.serve(FIND, self._find)

    async def require_share(self, place: Place, token: str, *, may_be_alone: bool) -> None:
        """Raise Conflict if the directory that has just got the token is not shown to be a share.

        No other server can confirm a volume that `may_be_alone`, which is mounted on one server at
        a time. Nor can one that is down. Then it is enough that the directory is not on the
        machine's own disk. A single server has nowhere to lose it to.
        """
        silent = []
        without_token = []
        for peer in await self._other_servers():
            try:
                if (await self._ask(peer, FIND, Look(place, token))).has_token:
                    return
                without_token.append(peer)
            except NefiaError:
                silent.append(peer)
        if not (silent or without_token):
            return
        is_own = await self._disk.is_on_own_disk(place.path)
        if not is_own and (may_be_alone or not without_token):
            return
        found = [f"it is on the own disk of {self._node.node_id}"] if is_own else []
        if without_token:
            found.append(f"a file that was put there did not show on {listed(without_token)}")
        if silent:
            found.append(f"{listed(silent)} could not be asked")
        cure = "mount the share on every server, with this directory in it, and run this again"
        if is_own and await self._disk.has_files(place.path):
            cure = (
                "a mount would hide its files, so first move them aside. Then mount the share on "
                "every server, copy them there with cp -a, and run this again"
            )
        raise Conflict(
            f"{place.path} is no share: {'; '.join(found)}",
            hint=f"{cure}. To keep it on this machine, name it in data instead of shared_data",
        )

    async def doubts(self, place: Place, token: str, services: Sequence[str]) -> list[str]:
        """Return a line on each server that may have other data, after one on this node's copy.

        The leader has to ask too: a switchover, as in an upgrade, may just have left the data.
        Raises NotMember if this node cannot tell whom to ask.
        """
        lines = []
        with_files = []
        for peer in await self._other_servers():
            try:
                seen = await self._ask(peer, LOOK, Look(place, token))
            except NefiaError as error:
                lines.append(f"{peer} may have data in {place.path}: {error.message}")
            else:
                if seen.has_other_files:
                    with_files.append(peer)
        if not (lines or with_files):
            return []
        try:
            own = await self._disk.extent(place.path)
            asked = Inspect(place.path, tuple(services), own.size_bytes)
            lines += await self._unequal(with_files, asked)
            described = _described(own)
        except NefiaError as error:
            lines += [f"{peer} has other files in {place.path}" for peer in with_files]
            described = f"it cannot be read: {error.message}"
        if not lines:
            return []
        return [f"{self._node.node_id} (this node) has {place.path}: {described}", *sorted(lines)]

    async def _other_servers(self) -> list[str]:
        """A node that has only just joined learns the members from the log, which may be late."""
        node = self._node
        if not await node.replica.until(
            lambda: node.node_id in node.configuration.ids, ASK_SECONDS
        ):
            raise NotMember(
                "this node's log does not show it as a member, so it cannot ask the other servers",
                hint="if it has only just joined, try again once it has caught up",
            )
        others = sorted(node.configuration.ids - {node.node_id})
        reports = {each: node.member_health.report_of(each) for each in others}
        return [each for each, report in reports.items() if not report or report.may_lead]

    async def _ask[T](self, peer: str, call: Call[Look, T], look: Look) -> T:
        """A peer that has only just joined takes this node for a stranger until it has the log."""
        deadline = self._clock.now() + ASK_SECONDS
        while self._clock.now() < deadline:
            try:
                return await self._node.calls.ask(peer, call, look, ASK_SECONDS)
            except NotMember:
                await sleep(self._clock, ASK_AGAIN_SECONDS)
        raise PeerUnreachable("it has yet to catch up with the cluster")

    async def _unequal(self, peers: Sequence[str], asked: Inspect) -> list[str]:
        """Return a line on each peer whose files are no verified copy. Raises NefiaError."""
        lines = []
        own_digest = ""
        for peer in peers:
            other_files = f"{peer} has other files in {asked.path}"
            try:
                copy = await self._node.calls.ask(peer, INSPECT, asked, DIGEST_SECONDS)
            except NefiaError as error:
                lines.append(f"{other_files}, which cannot be compared: {error.message}")
                continue
            if copy.digest and not own_digest:
                own_digest = await self._disk.digest(asked.path)
            if not copy.digest or copy.digest != own_digest:
                lines.append(f"{other_files}: {_described(copy.extent)}")
        return lines

    async def _look(self, _peer: str, look: Look) -> Seen:
        if look.place.is_shared and await self._disk.has_mark(look.place, look.token):
            return Seen(has_other_files=False)
        return Seen(await self._disk.has_files(look.place.path))

    async def _find(self, _peer: str, look: Look) -> Found:
        return Found(await self._disk.has_mark(look.place, look.token))

    async def _inspect(self, _peer: str, asked: Inspect) -> Copy:
        extent = await self._disk.extent(asked.path)
        if extent.size_bytes != asked.size_bytes or self._may_write(asked.services):
            return Copy(extent, digest="")
        return Copy(extent, await self._disk.digest(asked.path))

    def _may_write(self, services: Sequence[str]) -> bool:
        """A copy that is equal now would be outdated by the time of the push."""
        active = {each.name for each in self._node.services.status() if each.state != "stopped"}
        return bool(active.intersection(services) if services else active)


def _described(extent: Extent) -> str:
    if not extent.files:
        return "no files"
    files = "1 file" if extent.files == 1 else f"{extent.files} files"
    last_change = format_second(min(extent.changed_at, LATEST_SECOND))
    return f"{format_size(extent.size_bytes)} in {files}, last changed at {last_change}"
