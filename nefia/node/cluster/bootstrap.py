"""How a node comes to belong to a cluster: it founds one, or a leader adds it to another."""

from __future__ import annotations

import secrets
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import structlog
import trio

from nefia.base.clock import NodeClock, sleep
from nefia.base.errors import AlreadyInitialized, DiskFailed
from nefia.node.cluster.discovery import PeerProber, clustered_peers
from nefia.node.replication.replica import Replica
from nefia.node.settings import Settings
from nefia.raft.configuration import BOOTSTRAPPED, Configuration, Member, Note
from nefia.raft.core import BOOTSTRAP_ENTRY_TERM
from nefia.raft.effects import Write
from nefia.raft.entries import Entry, HardState
from nefia.state.codec import FEATURES
from nefia.storage.interface import LogStore

CLUSTER_ID_BYTES = 8
DISCOVERY_SECONDS = 5.0
"""Between two questions to the configured peers."""

_log = structlog.get_logger("nefia.node")


class Bootstrapper:
    """Of a running node. While it waits, `hint` says what to do next, in a sentence.

    `utc_ms` reads this node's wall clock.
    """

    def __init__(
        self,
        replica: Replica,
        store: LogStore,
        clock: NodeClock,
        settings: Settings,
        prober: PeerProber,
        utc_ms: Callable[[], int],
    ) -> None:
        self._replica = replica
        self._store = store
        self._clock = clock
        self._settings = settings
        self._utc_ms = utc_ms
        self._one_at_a_time = trio.Lock()
        self._prober = prober
        self.hint = prober.hint()

    @property
    def is_waiting(self) -> bool:
        return not self._replica.raft.is_initialized

    async def bootstrap(self, *, force: bool = False) -> str:
        """Make this node the first of a new cluster; returns the cluster's id.

        Raises AlreadyInitialized and, without `force`, as `PeerProber.require_no_cluster`.
        """
        require_uninitialized(self._store)
        if not force:
            await self._prober.require_no_cluster()
        async with self._initializing():
            first = first_configuration(
                self._store,
                self._settings.address,
                utc_ms=self._utc_ms(),
                features=self._settings.features,
            )
            cluster_id = await bootstrap_cluster(self._store, first)
            await self._replica.ask(lambda now: self._replica.raft.bootstrap(now, first))
        _log.info("cluster_initialized", cluster_id=cluster_id)
        return cluster_id

    async def adopt(self, cluster_id: str, lineage: str) -> None:
        """A member of that cluster speaks to this node, so that it has been added there."""
        async with self._initializing():
            if not self._store.identity.cluster_id:
                await self._store.join(cluster_id, lineage)
                _log.info("cluster_joined", cluster_id=cluster_id, lineage=lineage)

    @asynccontextmanager
    async def _initializing(self) -> AsyncIterator[None]:
        """This node ends if its disk refuses it."""
        async with self._one_at_a_time:
            try:
                yield
            except DiskFailed as error:
                self._replica.fail(error)
                raise

    async def discover(self) -> None:
        """Ask the configured peers every few seconds, for as long as the node waits.

        Nothing but a better hint comes of being listed. Who can be dialled nowhere is a single
        node, and waits for nobody.
        """
        if not self._prober.me().address:
            return
        if self.is_waiting:
            _log.info("waiting_to_be_added", hint=self.hint)
        while self.is_waiting:
            answers = await self._prober.ask()
            previous, self.hint = self.hint, self._prober.hint(answers)
            if self.hint != previous:
                event = "cluster_found" if clustered_peers(answers) else "waiting_to_be_added"
                _log.info(event, hint=self.hint)
            await sleep(self._clock, DISCOVERY_SECONDS)


# In the store of a cluster's first node, whether it runs or not.


def first_configuration(
    store: LogStore, address: str, *, utc_ms: int, features: int = FEATURES
) -> Configuration:
    """That of the node whose store it is, which others dial at `address`."""
    identity = store.identity
    first = Member(
        identity.node_id, address, voter=True, instance=identity.instance_id, features=features
    )
    return Configuration((first,), Note(BOOTSTRAPPED, identity.node_id, utc_ms=utc_ms))


async def bootstrap_cluster(store: LogStore, first: Configuration) -> str:
    """Make this node a cluster of its own, as `first` says; returns the cluster's id.

    Raises AlreadyInitialized and DiskFailed. A crash between the two steps leaves an entry without
    a cluster id: `join_own_cluster` completes that.
    """
    require_uninitialized(store)
    if not (await store.load(0)).last_index:
        entry = Entry(1, BOOTSTRAP_ENTRY_TERM, first)
        await store.write(Write(1, HardState(BOOTSTRAP_ENTRY_TERM), (entry,)))
    return await assign_cluster_id(store)


def require_uninitialized(store: LogStore) -> None:
    """Raises AlreadyInitialized if this node belongs to a cluster."""
    if store.identity.cluster_id:
        raise AlreadyInitialized(
            f"this node already belongs to the cluster {store.identity.cluster_id}",
            hint="nothing has to be done; to add other nodes run nefia cluster add-peer "
            "on the leader",
            cluster_id=store.identity.cluster_id,
        )


async def assign_cluster_id(store: LogStore) -> str:
    """Give the cluster of which this node's log has the first entry an id; returns it."""
    cluster_id = secrets.token_hex(CLUSTER_ID_BYTES)
    await store.join(cluster_id)
    return cluster_id
