"""One tunnel's connections on one node, as it goes from standby to leader and back.

standby     `take` updates the copy
elected     `insert_copy` puts it into the kernel, while the node still waits for its turn
starting    `admit` deletes the entries of devices that are gone, before the link gets its peers
serving     `serve` starts a `Serving`, which feeds the standbys
stopping    `prepare_stop` and `finish_stop` send the newest changes, around the link's end
standby     `end` makes the ledger this node's copy, in case it leads again at once
"""

import os
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial

import structlog
import trio

from nefia.api.remarks import Remark
from nefia.api.remarks.gateways import ConnectionsAtRisk
from nefia.api.services import StandbyCopy
from nefia.base.clock import sleep
from nefia.config.tunnel.wg_quick import WireguardPeer
from nefia.hub.connections import conntrack
from nefia.hub.connections.connection import Connection, Devices, Path
from nefia.hub.connections.copy import Batch, Copy, Receipt
from nefia.hub.connections.serving import Serving, Surroundings
from nefia.linux.netlink import packed

INSERT_SECONDS = 2.0
"""How long a tunnel's start waits for the insertion. If that takes longer, it goes on meanwhile."""
PREPARE_SECONDS = 1.0
"""How long a tunnel goes on serving so that the standbys can catch up."""
FINISH_SECONDS = 0.1
"""How long a switchover waits for the last changes to arrive. Nothing is forwarded meanwhile."""
DELAY_PER_ENTRY = 10e-6
MAX_DELAY_SECONDS = 0.5
"""A new leader with a large table leaves the CPU to the peers' handshakes before it reads that."""
SHOWN_ERROR_SECONDS = 3600.0

_log = structlog.get_logger("nefia.services")


class Connections:
    """What a `Tunnel` tells about its life. This base class replicates nothing."""

    async def prepare(self, peers: Mapping[str, WireguardPeer]) -> None:
        """A start would now admit these peers."""

    async def admit(self, peers: Mapping[str, WireguardPeer], *, are_all: bool = True) -> None:
        """Call it before the link gets these peers. Unless `are_all`, a hook may add others."""

    def serve(self, term: int, moving: Iterable[str], goes_on: Callable[[], bool]) -> None:
        """The tunnel runs, and is to be replicated. `moving` are the addresses that go with it."""

    async def prepare_stop(self, seconds: float) -> None:
        """The link will go in a moment, as planned. Take at most `seconds`."""

    async def finish_stop(self) -> None:
        """The link has gone, as planned."""

    def end(self) -> None:
        """The tunnel does not run. Call it at any time."""

    def status(self) -> tuple[int, tuple[StandbyCopy, ...]] | None:
        """Return the number of connections to copy and the standbys' copies, while it serves."""
        return None

    def remarks(self) -> Iterator[Remark]:
        yield from ()


class Succession(Connections):
    """Carries a tunnel's connections from one leader to the next.

    It outlives its `Tunnel`, which a reload may replace. The kernel's errors become warnings.
    """

    def __init__(self, service: str, node: Surroundings, nursery: trio.Nursery) -> None:
        self._service = service
        self._node = node
        self._nursery = nursery
        self._clock = node.clock
        self._copy = Copy()
        self._inherited: list[Connection] = []
        """What is in the kernel from a copy, or from an earlier run, and has yet to be checked."""
        self._inserted = trio.Event()
        self._inserted.set()
        self._serving: Serving | None = None
        self._served_term = 0
        """The last term in which the tunnel has run here."""
        self._peers: Mapping[str, WireguardPeer] = {}
        self._devices = Devices()
        self._indexed: tuple[Mapping[str, WireguardPeer], Devices] = {}, Devices()
        """The peers for which `_devices_of` was last asked, with its answer."""
        self._is_checked = False
        """All entries belong to `_peers`."""
        self._failure: tuple[float, str] | None = None
        """The time and the cause of the last change that the kernel has refused."""

    @property
    def is_serving(self) -> bool:
        """True if the tunnel runs here, and is not about to stop."""
        return self._serving is not None and not self._serving.is_stopping

    @property
    def awaits_successor(self) -> bool:
        """True if the tunnel has stopped with open connections, and no later hub has been heard."""
        return bool(self._copy.connections) and self._copy.term == self._served_term

    @property
    def own_sources(self) -> Mapping[bytes, int]:
        """See `Ledger.own_sources`."""
        return self._serving.ledger.own_sources if self._serving else {}

    def refused_networks(self) -> list[str]:
        return self._serving.refused_networks(self._peers) if self._serving else []

    # On a standby.

    def take(self, batch: Batch) -> Receipt:
        if self._serving and batch.term > self._serving.term:
            self.end()
        if self._inherited:  # It was elected, and has passed the lead on without serving.
            self._copy = Copy(connections={each.original: each for each in self._inherited})
            self._inherited = []
        if not batch.connections:
            return self._copy.take(batch, 0, lambda _: b"")
        insertion = partial(conntrack.insertion, timeouts=conntrack.timeouts())
        return self._copy.take(batch, self._node.caps().total, insertion)

    async def prepare(self, peers: Mapping[str, WireguardPeer]) -> None:
        await self._devices_of(peers)

    async def _devices_of(self, peers: Mapping[str, WireguardPeer]) -> Devices:
        known, devices = self._indexed
        if known is not peers:
            devices = await trio.to_thread.run_sync(Devices.of, peers, abandon_on_cancel=True)
            self._indexed = peers, devices
        return devices

    # On a new leader.

    def insert_copy(self, term: int) -> None:
        """Begin to put the copy into the kernel, unless the kernel has those entries already."""
        if self._serving and self._serving.term != term:
            self.end()
        copy = self._copy
        # This node's entries stay until another node has led, and that would have taken a term.
        is_in_kernel = copy.term == self._served_term and term <= self._served_term + 1
        if copy.connections and not is_in_kernel:
            self._copy = Copy()
            self._inherited = [*copy.connections.values()]
            self._is_checked = False
            self._inserted = trio.Event()
            self._nursery.start_soon(self._insert, copy, self._inserted)

    async def _insert(self, copy: Copy, inserted: trio.Event) -> None:
        def insertions() -> list[bytes]:
            if len(copy.insertions) == len(copy.connections):
                return [*copy.insertions.values()]
            timeouts = conntrack.timeouts()
            return [
                copy.insertions.get(path) or conntrack.insertion(each, timeouts)
                for path, each in copy.connections.items()
            ]

        began = self._clock.now()
        try:
            errors = await self._node.kernel.insert(insertions)
        except OSError as error:
            self._fail(f"the kernel has refused the copy: {error.strerror or error}")
        else:
            _log.info(
                "connections_inherited",
                service=self._service,
                count=len(copy.connections) - len(errors),
                seconds=round(self._clock.now() - began, 3),
            )
            if errors:
                self._fail(f"the kernel has refused {len(errors)} copies: {os.strerror(errors[0])}")
        finally:
            inserted.set()

    async def admit(self, peers: Mapping[str, WireguardPeer], *, are_all: bool = True) -> None:
        if peers is self._peers and self._is_checked:
            return
        serving = self._serving
        if serving is None and self._copy.connections:  # This node was the last to serve.
            self._inherited = [*self._copy.connections.values()]
            self._copy = Copy()
        self._peers = peers
        if not (serving or self._inherited):
            return  # `serve` finds the devices later, so that the start does not wait for it.
        self._is_checked = False
        devices = await self._devices_of(peers)
        known = self._inherited
        if serving:
            await serving.tracker.read_events()  # These belong to the devices as they were.
            serving.ledger.devices = devices
            known = [*serving.ledger.tracked.values()] if devices != self._devices else []
        find = partial(_strangers, known, devices, are_all=are_all)
        strangers = await trio.to_thread.run_sync(find, abandon_on_cancel=True) if known else []
        with self._clock.deadline_scope(self._clock.now() + INSERT_SECONDS):
            await self._inserted.wait()
        await self._delete(strangers)
        if are_all:
            self._inherited = []
            self._devices = devices
            self._is_checked = True

    async def _delete(self, paths: list[Path]) -> None:
        try:
            await self._node.kernel.delete(paths)
        except OSError as error:
            self._fail(f"the kernel has refused a deletion: {error.strerror or error}")
        if self._serving:
            await self._serving.tracker.remove(paths)

    def _fail(self, cause: str) -> None:
        self._failure = self._clock.now(), cause
        _log.warning("connections_at_risk", service=self._service, reason=cause)

    # On the leader.

    def serve(self, term: int, moving: Iterable[str], goes_on: Callable[[], bool]) -> None:
        ips = frozenset(map(packed, moving))
        if self._serving is None:
            self._served_term = term
            self._serving = Serving(self._service, term, self._node)
            self._nursery.start_soon(self._run, self._serving, goes_on)
            self._node.update_table()
        elif ips != self._serving.ledger.moving:
            self._serving.tracker.read_again()
        self._serving.ledger.moving = ips

    async def _run(self, serving: Serving, goes_on: Callable[[], bool]) -> None:
        peers = self._peers
        devices = await self._devices_of(peers)
        if peers is self._peers:  # Otherwise `admit` has newer ones.
            serving.ledger.devices = self._devices = devices
        await sleep(self._clock, min(conntrack.entry_count() * DELAY_PER_ENTRY, MAX_DELAY_SECONDS))
        await serving.run(goes_on)
        if self._serving is serving:
            self.end()

    async def prepare_stop(self, seconds: float) -> None:
        if serving := self._serving:
            serving.is_stopping = True
            with self._clock.deadline_scope(self._clock.now() + min(seconds, PREPARE_SECONDS)):
                is_silent = self._node.update_table()
                await serving.flush(probe=True)
                await is_silent.wait()

    async def finish_stop(self) -> None:
        if (serving := self._serving) and serving.is_stopping:
            with self._clock.deadline_scope(self._clock.now() + FINISH_SECONDS):
                await serving.flush(probe=False)
            serving.warn_of_gaps()

    def end(self) -> None:
        if serving := self._serving:
            self._serving = None
            serving.scope.cancel()
            self._copy = Copy(serving.term, serving.ledger.copied)
            self._is_checked = False
            self._node.update_table()

    def forget(self) -> None:
        """Drop all that is known, since the tunnel is not replicated any more."""
        self.end()
        self._copy = Copy()
        self._inherited = []
        self._failure = None

    def status(self) -> tuple[int, tuple[StandbyCopy, ...]] | None:
        if self._serving is None:
            return None
        return len(self._serving.ledger.copied), self._serving.copies()

    def remarks(self) -> Iterator[Remark]:
        if self._failure and self._clock.now() < self._failure[0] + SHOWN_ERROR_SECONDS:
            yield ConnectionsAtRisk(self._service, self._failure[1])
        if self._serving:
            yield from self._serving.remarks(self._peers)


def _strangers(known: list[Connection], devices: Devices, *, are_all: bool) -> list[Path]:
    """Return the connections of devices that are not admitted at their address any more."""
    gone = (each for each in known if not devices.admit(each))
    return [each.original for each in gone if are_all or devices.has_reassigned(each)]
