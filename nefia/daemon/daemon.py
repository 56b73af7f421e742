"""The daemon: the only place that wires. It opens the nurseries, and nothing else decides here.

daemon > admin server > node > (mesh, replica > leadership scope, discovery)

Cancelling an outer scope would cancel all of these at once, so a planned stop cancels nothing at
first: `Daemon.stop` has the node hand over and say goodbye, then cancels the rest (DESIGN).
"""

from __future__ import annotations

import os
import secrets
import signal
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from random import Random
from typing import TYPE_CHECKING, Any

import structlog
import trio
from attrs import evolve

from nefia.admin import SOCKET_NAME
from nefia.admin.actions.cluster import overrides_checks
from nefia.admin.actions.dispatcher import Dispatcher
from nefia.admin.actions.requeue import ClaimRequeuer
from nefia.admin.actions.session import SessionLifetimes
from nefia.admin.actions.table import PEER_ACTIONS
from nefia.admin.parser import parse_request
from nefia.admin.protocol import AdminRequest, BadLine, Reply, Stream, encode_answer, encode_error
from nefia.admin.server import serve_admin
from nefia.base.clock import BootClock, TrioNodeClock
from nefia.base.errors import (
    DataDamaged,
    DataInUse,
    DiskFailed,
    NefiaError,
    NoLeader,
    NotInitialized,
    ShuttingDown,
    unwrapped,
)
from nefia.base.errors import Permission as PermissionRefused
from nefia.base.streams import Network, TcpNetwork
from nefia.base.text import parse_address
from nefia.config import EXTERNAL_KINDS, ClusterConfig, Config
from nefia.daemon import ports
from nefia.daemon.known_peers import KnownPeers, known_peers
from nefia.daemon.reload import Reloader, watch_files
from nefia.daemon.runtime import (
    ServiceManager,
    collect_at_leisure,
    make_state_dir,
    settle_objects,
    tune_interpreter,
)
from nefia.net.acceptor import plaintext
from nefia.net.dialer import look
from nefia.net.handshake import ClusterClaim, LocalIdentity, tls_required
from nefia.net.interfaces import DialContext
from nefia.net.trust import Trust
from nefia.node.cluster.bootstrap import (
    bootstrap_cluster,
    first_configuration,
    require_uninitialized,
)
from nefia.node.cluster.discovery import PeerProber
from nefia.node.node import Node, open_node
from nefia.node.settings import Settings
from nefia.services.embedded import PROGRAM_STOP_SECONDS, EmbeddedService, Serve
from nefia.services.factory import ServiceFactory
from nefia.services.systemd_units import remove_gates
from nefia.storage.file_store import FileStore, open_store

if TYPE_CHECKING:
    from nefia.daemon.http.server import HttpListener
    from nefia.daemon.invitations import Inviter
    from nefia.services.interface import Guard
    from nefia.state.application import Host
    from nefia.tls.rotation import Rotation

FIRST_RESTART_SECONDS = 1.0
MAX_RESTART_SECONDS = 30.0
STOP_SECONDS = 10.0
"""How long a planned stop may take, besides that of services, before all is cancelled."""

PROGRAM = "program"
"""What the service of an embedding program is called."""
CLUSTER_ACTIONS = frozenset(
    {"init", "members", "add_peer", "remove_peer", "transfer_leader", "drain", "resume"}
)

_log = structlog.get_logger("nefia.daemon")


def run(config: Config) -> int:
    """Run the daemon until it is told to stop; returns the exit code. Raises NefiaError."""
    tune_interpreter()
    try:
        trio.run(Daemon(config).main, clock=BootClock())
    except BaseExceptionGroup as group:
        raise unwrapped(group) from group
    return 0


def initialize(
    config: Config, *, force: bool = False, settle: Callable[[], None] = lambda: None
) -> str:
    """Create a cluster of this one node while its daemon does not run; returns the cluster's id.

    Raises AlreadyInitialized, DataInUse while a daemon runs, what opening the data does and,
    without `force`, what `require_no_cluster` does. `settle()` is called when nothing speaks
    against it any more, right before it is done.
    """
    if not config.cluster.enabled:
        raise _not_clustered()
    make_state_dir(config)
    return trio.run(_initialize, config, force, settle)


async def _initialize(config: Config, force: bool, settle: Callable[[], None]) -> str:
    cluster = config.cluster
    store = await open_store(cluster.data_dir, cluster.node_id)
    try:
        require_uninitialized(store)
        if not force:
            await _ask_around(config, store)
        settle()
        utc_ms = time.time_ns() // 1_000_000
        return await bootstrap_cluster(
            store, first_configuration(store, cluster.advertise_addr, utc_ms=utc_ms)
        )
    finally:
        await store.close()


async def _ask_around(config: Config, store: FileStore) -> None:
    """Raises what `require_no_cluster` does."""
    cluster = config.cluster
    network: Network = TcpNetwork(cluster.raft.transport_timeout)
    if cluster.tls_enabled:
        from nefia.config.schema.top_level import tls_files
        from nefia.tls.credentials import load_credentials
        from nefia.tls.network import TlsNetwork, prepare

        credentials = load_credentials(tls_files(cluster), cluster.node_id)
        network = TlsNetwork(network, prepare(credentials))
    identity, incarnation = store.identity, secrets.token_hex(8)
    me = LocalIdentity(
        identity.node_id, identity.instance_id, "", incarnation, cluster.advertise_addr
    )
    setting = DialContext(clock=TrioNodeClock(), network=network, local=lambda: me, trust=Trust)
    around = PeerProber(known_peers(config), lambda: me, partial(look, setting))
    await around.require_no_cluster()


class Daemon:
    """An admin socket, and a node that is started again when its disk fails.

    `main` makes a process of it. A program that embeds it has a machine of its own (`host`) and a
    service of its own (`serve`), and uses `opened`, `start` and `stop` (`embedding`).
    """

    def __init__(
        self,
        config: Config,
        host: Host | None = None,
        serve: Serve | None = None,
    ) -> None:
        self._config = config
        self._host = host
        self._serve = serve
        self._clock = TrioNodeClock()
        self._manager = ServiceManager(os.environ)
        self._plain_network = TcpNetwork(config.cluster.raft.transport_timeout)
        self._network: Network = self._plain_network
        self._guard: Guard | None = None
        self._equipment: ServiceFactory | None = None
        self._reloading = Reloader()
        self._one_reload = trio.Lock()
        self._rotation = self._secure(config.cluster)
        self._inviter = self._invites() if self._rotation and config.path else None
        self._http = self._listener(config.http.listen)
        self._actions: Dispatcher | None = None
        self._returns = ClaimRequeuer(self.answer)
        self._node: Node | None = None
        self._unavailable: NefiaError = NoLeader(
            "the daemon is starting", hint="try again in a moment"
        )
        self._lifetimes = SessionLifetimes(
            ttl_ms=config.session_ttl_minutes * 60_000,
            idle_timeout_ms=config.session_idle_timeout_minutes * 60_000,
        )

    def _secure(self, cluster: ClusterConfig) -> Rotation | None:
        """With TLS, all that this node says and hears goes through it. Raises TLSFailed."""
        if not (cluster.enabled and cluster.tls_enabled):
            return None
        from nefia.config.schema.top_level import tls_files
        from nefia.tls.rotation import Rotation  # it takes a while, and memory, that only TLS needs

        if not cluster.tls_require_names:
            _log.warning(
                "names_not_required",
                meaning="a certificate of the authority without a name passes for any node",
                hint="give each node one that names it, and leave out tls_require_names",
            )
        rotation = Rotation(
            tls_files(cluster), cluster.node_id, self._network, self._renew, self._to_plaintext
        )
        self._network = rotation.network
        return rotation

    def _to_plaintext(self) -> bytes:
        """Who comes without TLS is not heard, but told why, and what speaks for this cluster."""
        node = self._node
        return plaintext(
            tls_required(ClusterClaim.of(node.cluster_id, node.view()) if node else ClusterClaim())
        )

    def _invites(self) -> Inviter:
        from nefia.daemon.invitations import Inviter

        return Inviter(self._config, lambda: self.node)

    def _listener(self, address: str | None) -> HttpListener | None:
        if address is None:
            return None
        from nefia.daemon.http.server import HttpListener  # it takes a while, and memory

        return HttpListener(address, self.answer)

    async def _renew(self) -> None:
        if self._node is not None and self._actions is not None:
            await self._node.renew_connections()

    async def main(self) -> None:
        async with self.opened() as nursery:
            await nursery.start(self._heed_signals, nursery.cancel_scope)
            await self.start(nursery)
            self._manager.tell("READY=1")
            nursery.start_soon(self._manager.feed_watchdog, self._pulse)
            nursery.start_soon(collect_at_leisure, self._may_pause)

    @asynccontextmanager
    async def opened(self) -> AsyncIterator[trio.Nursery]:
        """The nursery of all there is; the guard outlives it."""
        make_state_dir(self._config)
        async with self._have_guard() as self._guard, trio.open_nursery() as nursery:
            yield nursery

    async def start(self, nursery: trio.Nursery) -> None:
        """Return when requests are answered. Raises NefiaError."""
        socket_path = self._config.state_dir / SOCKET_NAME
        await nursery.start(
            lambda task_status: serve_admin(
                socket_path,
                self.handle,
                proceed=self._proceed,
                unread=self._returns.add,
                state_limit=self._state_limit,
                group=self._config.admin_group,
                task_status=task_status,
            )
        )
        nursery.start_soon(self._returns.run)
        # Clients are answered before, since it may take long, and they should hear why.
        if self._http is not None:  # first: a node that may yet end for want of it must not lead
            await nursery.start(self._http.run, self._wait_for)
        await nursery.start(self._run_node_for_ever)
        if self._rotation is not None:
            nursery.start_soon(self._rotation.run)
        if self._inviter is not None:
            nursery.start_soon(self._inviter.run)
        _log.info("ready", admin_socket=str(socket_path))

    @asynccontextmanager
    async def _have_guard(self) -> AsyncIterator[Guard | None]:
        """It outlives the node, which begins anew when its disk fails."""
        services = self._config.services
        if not any(each.kind in EXTERNAL_KINDS for each in services):
            await remove_gates(self._config.state_dir)
            yield None
            return
        from nefia.guard import NODE_ID
        from nefia.services.guard_client.client import open_guard

        names = {NODE_ID: self._config.node_id}
        async with open_guard(services, self._config.state_dir, self._clock, names) as guard:
            yield guard

    async def _pulse(self) -> None:
        """Return once the node has shown that it goes on, unless it is starting anew."""
        if self._node is not None and self._actions is not None:
            await self._node.replica.pulse()

    def _state_limit(self) -> int | None:
        return self._node.replica.applier.machine.budget.limit_bytes if self._node else None

    def _may_pause(self) -> bool:
        return self._node is None or not self._node.leads

    # Requests.

    def handle(
        self, request: AdminRequest, reply: Reply
    ) -> Callable[[], Awaitable[None]] | Stream | None:
        """The admin server's handler."""
        try:
            return self._acting(request).handle(request, reply)
        except NefiaError as error:
            reply(error)
            return None

    def _proceed(self) -> None:
        """What the admin server has handed over is all there is for now."""
        if self._node is not None:
            self._node.replica.proceed()

    def _acting(self, request: AdminRequest) -> Dispatcher:
        if not self._config.cluster.enabled and request.action in CLUSTER_ACTIONS:
            raise _not_clustered()
        if self._actions is None:
            raise self._unavailable
        return self._actions

    async def answer_member(self, line: bytes) -> bytes:
        """The answer to a request that another member has passed on (SPEC 7)."""
        request = parse_request(line)
        if isinstance(request, AdminRequest) and not self._may_be_asked(request):
            why = f"no member can ask another for {request.action}"
            if request.action in PEER_ACTIONS:
                why += " in a way that skips a check or locks out certificates"
            hint = f"run it on {self._config.node_id} itself"
            return encode_error(request.seq, PermissionRefused(why, hint=hint))
        return await self._answer(request)

    def _may_be_asked(self, request: AdminRequest) -> bool:
        """By a member: what a client may forward, and the addition of who was invited."""
        params = request.params
        if self._rotation is None:
            return request.action in PEER_ACTIONS
        if request.action != "add_peer" or not params.invitation:
            is_checked = not overrides_checks(request.action, params)
            return request.action in PEER_ACTIONS and is_checked
        return self._rotation.vouches(
            params.invitation,
            cluster_id=self.node.cluster_id,
            node_id=params.id,
            address=params.addr,
            first_second=params.first_second,
        )

    async def answer(self, line: bytes) -> bytes:
        """The answer to a request of this process's own, such as its HTTP listener's."""
        return await self._answer(parse_request(line))

    async def _answer(self, request: AdminRequest | BadLine) -> bytes:
        if isinstance(request, BadLine):
            return encode_error(request.seq, request.error)
        try:
            return encode_answer(request.seq, await self._acting(request)(request))
        except NefiaError as error:
            return encode_error(request.seq, error)

    # The node.

    @property
    def node(self) -> Node:
        """Raises NefiaError while there is none that can be asked."""
        if self._node is None or self._actions is None:
            raise self._unavailable
        return self._node

    async def _run_node_for_ever(
        self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Run the node; when its disk fails, begin anew with what the disk holds (SPEC 5)."""
        pause = FIRST_RESTART_SECONDS
        while True:
            began = trio.current_time()
            try:
                await self._run_node(task_status)
            # In use: a write of before still hangs.
            except* (DiskFailed, DataDamaged, DataInUse) as group:
                if self._node is None:
                    raise  # it never ran: that is for the operator and the service manager
                self._actions = None
                error = unwrapped(group)
                assert isinstance(error, NefiaError)
                self._unavailable = error
            if trio.current_time() - began > MAX_RESTART_SECONDS:
                pause = FIRST_RESTART_SECONDS
            _log.warning("node_restarts", after_seconds=pause, reason=self._unavailable.message)
            await trio.sleep(pause)
            pause = min(2 * pause, MAX_RESTART_SECONDS)

    async def _run_node(self, task_status: trio.TaskStatus[None]) -> None:
        cluster = self._config.cluster
        store = await open_store(self._config.data_dir, self._config.node_id)
        if self._http is not None:
            store.wrote = self._http.meters.write_seconds.observe
        try:
            node = await self._open_node(store)
            if self._http is not None:
                self._http.meters.attend(node.replica)
            node.annotate = self._annotate
            if self._rotation is not None:
                node.health_events.certificate_due = self._rotation.due
            settle_objects()
            listeners = await self._listen()
            first_run, self._node = self._node is None, node
            self._actions = Dispatcher(
                node,
                self._lifetimes,
                self._inviter.invite if self._inviter else None,
                self._returns.add,
            )
            async with trio.open_nursery() as nursery:
                self._equipment = ServiceFactory(
                    node,
                    self._config.services,
                    guard=self._guard,
                    clock=self._clock,
                    network=self._plain_network,
                    nursery=nursery,
                    own=self._own_services(nursery),
                )
                nursery.start_soon(KnownPeers(self._config.state_dir, node.replica).run)
                nursery.start_soon(node.run, listeners)
                if cluster.enabled:
                    nursery.start_soon(watch_files, lambda: self._config, node.drift_monitor)
                    nursery.start_soon(node.fence_proofs.listen, cluster.bind_addr)
                if not cluster.enabled and not store.identity.cluster_id:
                    await node.bootstrapper.bootstrap(force=True)
                if first_run:
                    task_status.started()
        finally:
            await store.close()

    async def _open_node(self, store: FileStore) -> Node:
        if self._node is not None:  # two states at once might not fit into memory
            self._node.replica.applier.close()
        peers = known_peers(self._config) if self._config.cluster.enabled else ()
        return await open_node(
            settings=evolve(Settings.of(self._config), peers=peers),
            store=store,
            clock=self._clock,
            network=self._network,
            random=Random(),  # its seed is the kernel's
            answer=self.answer_member,
            host=self._host,
        )

    def _own_services(self, nursery: trio.Nursery) -> list[EmbeddedService]:
        if self._serve is None:
            return []
        return [EmbeddedService(PROGRAM, self._serve, nursery)]

    def _wait_for(self, reason: NefiaError) -> None:
        """What clients hear meanwhile."""
        self._unavailable = reason

    async def _listen(self) -> Sequence[trio.abc.Listener[trio.abc.Stream]]:
        cluster = self._config.cluster
        if not cluster.enabled:
            return []
        listeners = await ports.listen(
            self._network, "cluster.bind_addr", cluster.bind_addr, self._wait_for
        )
        host = parse_address(cluster.bind_addr)[0]
        is_loopback = host in ("localhost", "::1") or host.startswith("127.")
        if self._rotation is None and not is_loopback:
            _log.warning(
                "no_tls",
                bind_addr=cluster.bind_addr,
                meaning="whoever can reach this address can take part in the cluster",
            )
        return listeners

    # Signals.

    async def _heed_signals(
        self,
        everything: trio.CancelScope,
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        stopping = False
        with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT, signal.SIGHUP) as signals:
            task_status.started()
            async with trio.open_nursery() as nursery:
                async for number in signals:
                    if number == signal.SIGHUP:
                        nursery.start_soon(self._reload)
                    elif stopping:
                        everything.cancel()  # asked twice: at once
                    else:
                        stopping = True
                        self._manager.tell("STOPPING=1")
                        nursery.start_soon(self.stop, everything, signal.Signals(number).name)

    async def _reload(self) -> None:
        """Certificates, services, tokens and rules (SPEC 1). All else needs a new start."""
        if self._rotation is not None:
            await self._rotation.reload("SIGHUP")
        if self._one_reload.statistics().tasks_waiting:
            return  # whoever waits already will read the same
        async with self._one_reload:
            await self._reload_services()

    async def _reload_services(self) -> None:
        if self._config.path is None or self._equipment is None:
            return
        reloaded = await self._reloading.read(self._config, has_guard=self._guard is not None)
        if reloaded is None:
            return
        self._config = reloaded.config
        if self._node is not None:
            self._node.member_health.update(priority=self._config.priority)
            self._node.limiter.configure(self._config.state_limit)
        await self._equipment.reload(self._config.services)
        if self._node is not None:
            self._node.drift_monitor.update(reloaded.alike)
        _log.info("configuration_reloaded", services=len(self._config.services))

    def _annotate(self, status: dict[str, Any]) -> None:
        """Add what is known of certificates, flows, virtual IPs and nefia.yaml."""
        if self._rotation is not None:
            self._rotation.annotate(status)
        warnings = [status.get("warning"), self._reloading.warning]
        if self._equipment is not None and (flows := self._equipment.flows.status()):
            status["flows"] = flows
            warnings.append(self._equipment.flows.warning)
        if self._equipment is not None:
            warnings.append(self._equipment.addresses.warning)
        if known := "; ".join(filter(None, warnings)):
            status["warning"] = known

    async def stop(self, everything: trio.CancelScope, reason: str) -> None:
        """A planned stop: services, leadership, goodbye; then cancel `everything`."""
        _log.info("stopping", reason=reason)
        node, self._unavailable = self._node, ShuttingDown("the daemon is shutting down")
        services_seconds = sum(each.stop_timeout for each in self._config.services)
        if self._serve is not None:
            services_seconds += PROGRAM_STOP_SECONDS
        with trio.move_on_after(STOP_SECONDS + services_seconds):
            if node is not None and self._actions is not None:
                await node.leave()
        self._actions = None
        everything.cancel()


def _not_clustered() -> NotInitialized:
    return NotInitialized(
        "this node runs without a cluster, since cluster.enabled is false",
        hint="set cluster.enabled: true, node_id, bind_addr and advertise_addr in nefia.yaml, "
        "and restart the daemon; nefia cluster why says then how the node comes to a cluster",
    )
