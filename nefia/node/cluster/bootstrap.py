"""Initializes a node: it bootstraps a new cluster, or joins the cluster whose leader adds it."""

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
"""The interval between two probes of the configured peers."""

_log = structlog.get_logger("nefia.node")


class Bootstrapper:
    """Initializes a running node. `utc_ms` reads the wall clock."""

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
        """Tells the operator what to do next while the node is uninitialized."""

    @property
    def is_waiting(self) -> bool:
        return not self._replica.raft.is_initialized

    async def bootstrap(self, *, force: bool = False) -> str:
        """Make this node the first member of a new cluster, and return the cluster id.

        Raises AlreadyInitialized and, without `force`, like `PeerProber.require_no_cluster`.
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
        """Join the cluster of a member that has connected, which means that this node was added."""
        async with self._initializing():
            if not self._store.identity.cluster_id:
                await self._store.join(cluster_id, lineage)
                _log.info("cluster_joined", cluster_id=cluster_id, lineage=lineage)

    @asynccontextmanager
    async def _initializing(self) -> AsyncIterator[None]:
        """Serialize initialization, and stop the node if the disk fails during it."""
        async with self._one_at_a_time:
            try:
                yield
            except DiskFailed as error:
                self._replica.fail(error)
                raise

    async def discover(self) -> None:
        """Probe the configured peers every few seconds until the node is initialized.

        The probes only improve `hint`. A node without an address is standalone and does not probe.
        """
        if not self._prober.me().address:
            return
        if self.is_waiting:
            _log.info("waiting_to_be_added", hint=self.hint)
        while self.is_waiting:
            answers = await self._prober.ask()
            previous = self.hint
            self.hint = self._prober.hint(answers)
            if self.hint != previous:
                event = "cluster_found" if clustered_peers(answers) else "waiting_to_be_added"
                _log.info(event, hint=self.hint)
            await sleep(self._clock, DISCOVERY_SECONDS)


# These functions work on the store of a cluster's first node, whether or not the node is running.


def first_configuration(
    store: LogStore, address: str, *, utc_ms: int, features: int = FEATURES
) -> Configuration:
    """Return a configuration whose only member is the store's node, at `address`."""
    identity = store.identity
    first = Member(
        identity.node_id, address, voter=True, instance=identity.instance_id, features=features
    )
    return Configuration((first,), Note(BOOTSTRAPPED, identity.node_id, utc_ms=utc_ms))


async def bootstrap_cluster(store: LogStore, first: Configuration) -> str:
    """Write `first` as the first entry of a new cluster, and return the cluster id.

    Raises AlreadyInitialized and DiskFailed. A crash between the two steps leaves an entry without
    a cluster id, and `open_node` then completes the bootstrap.
    """
    require_uninitialized(store)
    if not (await store.load(0)).last_index:
        entry = Entry(1, BOOTSTRAP_ENTRY_TERM, first)
        await store.write(Write(1, HardState(BOOTSTRAP_ENTRY_TERM), (entry,)))
    return await assign_cluster_id(store)


def require_uninitialized(store: LogStore) -> None:
    """Raise AlreadyInitialized if this node belongs to a cluster."""
    if store.identity.cluster_id:
        raise AlreadyInitialized(
            f"this node already belongs to the cluster {store.identity.cluster_id}",
            hint="nothing has to be done; to add other nodes run nefia cluster add-peer "
            "on the leader",
            cluster_id=store.identity.cluster_id,
        )


async def assign_cluster_id(store: LogStore) -> str:
    """Store and return a new cluster id, for a log that has its first entry."""
    cluster_id = secrets.token_hex(CLUSTER_ID_BYTES)
    await store.join(cluster_id)
    return cluster_id
