"""The daemon: wires the admin server, the node and its services together, and handles signals.

The nurseries nest like this:

    daemon > admin server > node > (mesh, replica > leadership scope, discovery)

Cancelling an outer scope would cancel all of them at once. So `Daemon.stop` first lets the node
transfer leadership and say goodbye to its peers, and only then cancels the rest.
"""

import math
import os
import secrets
import signal
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterator, Sequence
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from random import Random

import structlog
import trio
from attrs import evolve

from nefia.admin.actions.data import DataActions
from nefia.admin.actions.dispatcher import Dispatcher, MakeOwners
from nefia.admin.actions.requeue import ClaimRequeuer
from nefia.admin.actions.service import LogActions
from nefia.admin.actions.session import SessionLifetimes
from nefia.admin.parser import parse_request
from nefia.admin.protocol import (
    AdminRequest,
    Answers,
    BadLine,
    Reply,
    Stream,
    encode_answer,
    encode_error,
)
from nefia.admin.server import serve_admin, serve_workers
from nefia.admin.worker_gate import WorkerGate
from nefia.alerts.channels import KnownChannels
from nefia.alerts.feature import Alerts
from nefia.api.action import Request
from nefia.api.cluster import AddPeer
from nefia.api.remarks import Remark
from nefia.api.remarks.net import ListensOnLoopback
from nefia.api.remarks.node import CpuScarce
from nefia.api.services import stop_seconds
from nefia.api.sockets import SOCKET_NAME
from nefia.api.status import Status
from nefia.base.clock import BootClock, TrioNodeClock
from nefia.base.errors import (
    DataDamaged,
    DataInUse,
    DiskFailed,
    NefiaError,
    NoLeader,
    NotFound,
    NotInitialized,
    ShuttingDown,
    unwrapped,
)
from nefia.base.errors import Permission as PermissionRefused
from nefia.base.footprint import freeze_objects
from nefia.base.protection import lock_loaded_code
from nefia.base.streams import Network, TcpNetwork
from nefia.base.text import format_address, parse_address
from nefia.base.threads import in_thread
from nefia.config import ClusterConfig, Config
from nefia.config.migrations import carried_over
from nefia.config.privacy import keep_private
from nefia.config.queue_worker import planned_stop_seconds
from nefia.config.schema.grants import Grants
from nefia.config.schema.top_level import WorkerSocketConfig
from nefia.config.service_files import channels_file
from nefia.config.validation.cluster import is_open_without_tls
from nefia.config.validation.loopback_names import are_on_this_machine, loopback_name
from nefia.config.validation.public_addresses import public_names
from nefia.daemon import ports
from nefia.daemon.exec_socket import ExecSocket
from nefia.daemon.known_addresses import KnownAddresses, read_addresses
from nefia.daemon.known_peers import KnownPeers, known_peers, read_members
from nefia.daemon.loaded_features import LoadedFeatures
from nefia.daemon.own_address import why_nobody_connects
from nefia.daemon.portal_socket import PortalSocket
from nefia.daemon.reload import Reloader, ReloadPreview, reload_readers, watch_files
from nefia.daemon.runtime import (
    ServiceManager,
    collect_periodically,
    make_state_dir,
    tune_interpreter,
)
from nefia.daemon.service_sockets import ServiceSockets
from nefia.daemon.startup import take_deferred_reload
from nefia.daemon.worker_socket import WorkerSocket
from nefia.net.congestion import why_no_bbr
from nefia.net.dialer import look
from nefia.net.handshake import LocalIdentity
from nefia.net.interfaces import DialContext
from nefia.net.resolver import Resolver, ResolvingNetwork
from nefia.net.trust import Trust
from nefia.node.cluster.bootstrap import (
    bootstrap_cluster,
    first_configuration,
    require_uninitialized,
)
from nefia.node.cluster.discovery import PeerProber
from nefia.node.monitors.dead_actions import dead_actions
from nefia.node.monitors.starvation import StarvationMonitor
from nefia.node.node import ChangeCheck, Node, open_node
from nefia.node.settings import Settings
from nefia.services import former_variables, machine_faults
from nefia.services.embedded import PROGRAM_STOP_SECONDS, EmbeddedService, Serve
from nefia.services.factory import ServiceFactory
from nefia.services.guarded import promotion_file
from nefia.services.logs import LogCollector
from nefia.services.systemd_units import gated_slices, gated_units
from nefia.storage.file_store import FileStore, open_store
lazy from nefia.daemon.http.server import HttpListener
lazy from nefia.provisioning.provisioner import Provisioner
lazy from nefia.provisioning.reloader import CredentialsReloader
lazy from nefia.services.guard_client.client import GuardClient
lazy from nefia.state.application import Host

FIRST_RESTART_SECONDS = 1.0
MAX_RESTART_SECONDS = 30.0
STOP_SECONDS = 10.0
"""How long a planned stop may take, in addition to the services' timeouts, before all is
cancelled.
"""

PROGRAM = "program"
"""The name of an embedding program's service."""

_log = structlog.get_logger("nefia.daemon")


def run(config: Config) -> int:
    """Run the daemon until it is told to stop, and return the exit code. Raises NefiaError."""
    tune_interpreter()
    daemon = Daemon(config)
    lock_loaded_code()  # That includes TLS by now, but not yet the state.
    try:
        trio.run(daemon.main, clock=BootClock())
    except BaseExceptionGroup as group:
        raise unwrapped(group) from group
    return 0


def initialize(
    config: Config, *, force: bool = False, settle: Callable[[], None] = lambda: None
) -> str:
    """Create a cluster of this one node while its daemon is stopped, and return the cluster's id.

    `settle` is called after all checks have passed, just before the cluster is created. Raises
    AlreadyInitialized, DataInUse while a daemon runs, InvalidConfiguration for a `MachineFault`,
    the errors of `open_store`, and without `force` those of `PeerProber.require_no_cluster`.
    """
    if not config.cluster.enabled:
        raise _not_clustered()
    make_state_dir(config)
    carried_over.mark_if_new(config)
    return trio.run(_initialize, config, force, settle)


async def _initialize(config: Config, force: bool, settle: Callable[[], None]) -> str:
    cluster = config.cluster
    store = await open_store(cluster.data_dir, cluster.node_id)
    try:
        require_uninitialized(store)
        machine_faults.refuse(config, await machine_faults.find(config))
        if not force:
            await _require_no_peer_cluster(config, store)
        settle()
        utc_ms = time.time_ns() // 1_000_000
        return await bootstrap_cluster(
            store, first_configuration(store, cluster.advertise_addr, utc_ms=utc_ms)
        )
    finally:
        await store.close()


async def _require_no_peer_cluster(config: Config, store: FileStore) -> None:
    """Raise if a configured or known peer already belongs to a cluster."""
    cluster = config.cluster
    clock = TrioNodeClock()
    resolver = Resolver(clock)
    resolver.remember(read_addresses(config.state_dir))
    network: Network = ResolvingNetwork(TcpNetwork(cluster.raft.transport_timeout), resolver, clock)
    if cluster.tls_enabled:
        from nefia.config.schema.top_level import tls_files
        from nefia.tls.credentials import load_credentials
        from nefia.tls.network import TlsNetwork, prepare

        credentials = load_credentials(tls_files(cluster), cluster.node_id)
        network = TlsNetwork(network, prepare(credentials))
    identity = store.identity
    incarnation = secrets.token_hex(8)
    me = LocalIdentity(
        identity.node_id, identity.instance_id, "", incarnation, cluster.advertise_addr
    )
    setting = DialContext(clock=clock, network=network, local=lambda: me, trust=Trust)
    former = frozenset(read_members(config.state_dir))
    prober = PeerProber(known_peers(config), lambda: me, partial(look, setting), former)
    await prober.require_no_cluster()


class Daemon:
    """An admin server, and a node that is restarted when its disk fails.

    `main` runs it as a process. A program that embeds it passes its own state machine (`host`) and
    service (`serve`), and calls `opened`, `start` and `stop`; see `embedding`.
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
        lease_seconds = config.cluster.raft.leader_lease
        self._starvation = StarvationMonitor(self._clock, time.process_time, lease_seconds)
        self._manager = ServiceManager(os.environ)
        self._plain_network = TcpNetwork(config.cluster.raft.transport_timeout)
        self._resolver = Resolver(self._clock)
        self._known_addresses = KnownAddresses(config.state_dir, self._resolver, self._addresses)
        self._network: Network = ResolvingNetwork(self._plain_network, self._resolver, self._clock)
        self._on_loopback: ListensOnLoopback | None = None
        self._guard: GuardClient | None = None
        self._service_factory: ServiceFactory | None = None
        self._features = LoadedFeatures.needed_by(config.services)
        self._not_private: Remark | None = None
        self._reloader = Reloader(self._features.load_for)
        self._one_reload = trio.Lock()
        self._started = trio.Event()
        self._credentials: CredentialsReloader | None = None
        self._provisioner: Provisioner | None = None
        if config.cluster.enabled and config.cluster.tls_enabled:
            self._set_up_tls(config.cluster)
        self._http = self._make_http_listener(config.http.listen)
        self._dispatcher: Dispatcher | None = None
        self._requeuer = ClaimRequeuer(self.answer)
        self._worker_socket = WorkerSocket(self._serve_workers)
        channels = KnownChannels(channels_file(config) if config.path else None, self._clock)
        self._alerts = Alerts(config.node_id, self._clock, channels, lambda: self.node)
        self._node: Node | None = None
        self._unavailable: NefiaError = NoLeader("the daemon is starting", hint="retry in a moment")
        self._lifetimes = SessionLifetimes(
            ttl_ms=config.session_ttl_minutes * 60_000,
            idle_timeout_ms=config.session_idle_timeout_minutes * 60_000,
        )

    def _set_up_tls(self, cluster: ClusterConfig) -> None:
        """Route all traffic between nodes through TLS. Raises TLSFailed."""
        # These imports are late, since they cost time and memory.
        from nefia.config.schema.top_level import tls_files
        from nefia.provisioning.clocks_and_io import Surroundings
        from nefia.provisioning.provisioner import Provisioner
        from nefia.provisioning.reloader import CredentialsReloader

        if not cluster.tls_require_names:
            _log.warning(
                "names_not_required",
                meaning="a certificate of the CA that names no node is accepted for any node",
                hint="give each node a certificate with its name, then remove tls_require_names",
            )
        outside = Surroundings(self._clock, self._resolver)
        self._credentials = credentials = CredentialsReloader(
            outside, tls_files(cluster), cluster.node_id, self._network, lambda: self.node
        )
        self._network = credentials.network
        if self._config.path is not None:
            reload = self._reload_services if self._serve is None else None
            self._provisioner = Provisioner(
                outside, lambda: self._config, lambda: self.node, credentials, reload, self._reread
            )

    def _make_http_listener(self, address: str | None) -> HttpListener | None:
        if address is None:
            return None
        from nefia.daemon.http.server import HttpListener, names_of_page  # Late, as for TLS.

        return HttpListener(address, self.answer, names_of_page(self._config))

    async def main(self) -> None:
        async with self.opened() as nursery:
            await nursery.start(self._handle_signals, nursery.cancel_scope)
            await self.start(nursery)
            self._manager.tell("READY=1")
            nursery.start_soon(self._manager.feed_watchdog, self._pulse)
            if self._config.cluster.enabled:  # Not if embedded, where the program may block.
                nursery.start_soon(self._starvation.run, self._report_lateness)
            nursery.start_soon(collect_periodically, self._state_bytes, self._may_pause)

    @asynccontextmanager
    async def opened(self) -> AsyncIterator[trio.Nursery]:
        """Open the daemon's outermost nursery. The guard outlives it."""
        make_state_dir(self._config)
        carried_over.mark_if_new(self._config)
        self._not_private = keep_private(self._config)
        former_variables.remember(self._config.state_dir, self._config.services)
        async with trio.open_nursery() as self._guard_nursery:
            # A promoted hook needs a guard to demote it, even if nefia.yaml no longer has the hook.
            # Its client also removes the gate of a unit or a project that has left that file.
            state_dir = self._config.state_dir
            if (
                promotion_file.exists(state_dir)
                or gated_slices(state_dir)
                or gated_units(state_dir)
            ):
                self._guard = await self._guard_nursery.start(self._keep_guard)
            await self._open_guard()
            async with trio.open_nursery() as nursery:
                yield nursery
            self._guard_nursery.cancel_scope.cancel()

    async def start(self, nursery: trio.Nursery) -> None:
        """Start all parts, and return when the node answers requests. Raises NefiaError."""
        if self._config.cluster.enabled and (reason := why_no_bbr()):
            _log.info("bbr_unavailable", reason=reason)
        socket_path = self._config.state_dir / SOCKET_NAME
        await nursery.start(
            lambda task_status: serve_admin(
                socket_path,
                self.handle,
                propose=self._propose,
                unread=self._requeuer.add,
                state_limit=self._state_limit,
                group=self._config.admin_group,
                task_status=task_status,
            )
        )
        exec_socket = ExecSocket(self._config.state_dir, lambda: self.node, lambda: self._guard)
        await nursery.start(exec_socket.run)
        self._portal_socket = PortalSocket(self.handle, nursery)
        await self._portal_socket.follow(self._config)
        self._sockets_nursery = nursery
        await self._worker_socket.follow(self._config.worker_socket, nursery)
        nursery.start_soon(self._requeuer.run)
        if self._config.cluster.enabled:
            await nursery.start(self._known_addresses.run)
        # The admin server runs already, so that clients learn why a slow start takes so long.
        if self._http is not None:  # Before the node, which must not lead if the daemon may exit.
            await nursery.start(self._http.run, self._set_unavailable)
        try:
            await nursery.start(self._supervise_node)
        except Exception:
            await self._await_demotions()
            raise
        if self._credentials is not None:
            nursery.start_soon(self._credentials.run)
        if self._provisioner is not None:
            self._provisioner.start(nursery)
        nursery.start_soon(self._alerts.run)
        self._started.set()
        _log.info("ready", admin_socket=str(socket_path))

    async def _open_guard(self) -> None:
        """Connect to the guard once a service needs one. It outlives restarts of the node."""
        if self._guard is None and any(s.is_external for s in self._config.services):
            self._guard = await self._guard_nursery.start(self._keep_guard)

    async def _await_demotions(self) -> None:
        """Let the guard demote the recorded hooks, although this daemon is about to exit.

        The power loss that left them promoted may also be why the node cannot start.
        """
        if self._guard is not None and promotion_file.exists(self._config.state_dir):
            with trio.move_on_after(STOP_SECONDS):
                await self._guard.over()

    async def _keep_guard(self, task_status: trio.TaskStatus[GuardClient]) -> None:
        from nefia.guard import NODE_ID
        from nefia.services.guard_client.client import open_guard
        from nefia.services.shares.locate import own_paths

        config = self._config
        names = {NODE_ID: self._config.node_id}
        async with open_guard(
            config.services, config.state_dir, self._clock, names, own_paths(config)
        ) as guard:
            task_status.started(guard)
            await trio.sleep_forever()

    async def _pulse(self) -> None:
        """Return once the node has shown that it makes progress, or at once while it restarts."""
        if self._node is not None and self._dispatcher is not None:
            await self._node.replica.pulse()

    def _report_lateness(self, late_ms: int) -> None:
        if self._node is not None:
            self._node.report_lateness(late_ms)

    def _state_limit(self) -> int | None:
        return self._node.replica.applier.machine.budget.limit_bytes if self._node else None

    def _state_bytes(self) -> float:
        if self._node is None or self._node.replica.applier.failure is not None:
            return math.inf  # A half-changed state cannot be measured.
        return self._node.replica.applier.machine.budget.used_bytes

    def _may_pause(self) -> bool:
        return self._node is None or not self._node.leads

    # Requests.

    def handle(
        self, request: AdminRequest, reply: Reply
    ) -> Callable[[], Awaitable[None]] | Stream | None:
        """Act as the admin server's `Handler`."""
        try:
            return self._dispatcher_for(request).handle(request, reply)
        except NefiaError as error:
            reply(error)
            return None

    def _propose(self, requests: Sequence[AdminRequest], reply: Callable[[Answers], None]) -> None:
        """Act as the admin server's `Proposer`."""
        if self._dispatcher is None:
            reply([(request, self._unavailable) for request in requests])
        else:
            self._dispatcher.propose(requests, reply)

    async def _serve_workers(
        self, listener: trio.SocketListener, config: WorkerSocketConfig
    ) -> None:
        gate = WorkerGate(
            self.handle, self.answer, self._queue_of, config.claim, config.push, config.kv
        )
        await self._serve_through(gate, listener)

    async def _serve_service(
        self, listener: trio.SocketListener, name: str, grants: Grants
    ) -> None:
        gate = WorkerGate(
            self.handle,
            self.answer,
            self._queue_of,
            claim=grants.queues,
            push=grants.queues,
            prefixes=grants.keys,
            service=name,
            runs_here=lambda: name in self._started_services(),
        )
        await self._serve_through(gate, listener)

    async def _serve_through(self, gate: WorkerGate, listener: trio.SocketListener) -> None:
        await serve_workers(
            listener, gate, unread=self._requeuer.add, state_limit=self._state_limit
        )

    def _started_services(self) -> Collection[str]:
        return self._guard.started if self._guard else ()

    def _queue_of(self, task_id: str) -> str | None:
        """See `worker_gate.LocalQueueOf`."""
        if self._node is None or self._node.replica.applier.failure is not None:
            return None
        try:
            return self._node.replica.applier.machine.get_task(task_id).queue
        except NotFound:
            return None

    def _dispatcher_for(self, request: AdminRequest) -> Dispatcher:
        if not self._config.cluster.enabled and request.params.needs_cluster:
            raise _not_clustered()
        if self._dispatcher is None:
            raise self._unavailable
        return self._dispatcher

    async def answer_member(self, line: bytes) -> bytes:
        """Answer a request that another member has forwarded."""
        request = parse_request(line)
        if isinstance(request, AdminRequest) and not self._member_may_send(request):
            why = f"no member can ask another for {request.action}"
            if request.params.members_may_ask:
                why += " in a way that skips a check or locks out certificates"
            hint = f"run it on {self._config.node_id} itself"
            return encode_error(request.seq, PermissionRefused(why, hint=hint))
        return await self._answer(request)

    def _member_may_send(self, request: AdminRequest) -> bool:
        """Return whether a member may send this request: one that clients may forward, or the
        addition of an invited node."""
        params: Request[object] = request.params
        if self._credentials is None:
            return params.members_may_ask
        if not (isinstance(params, AddPeer) and params.invitation):
            return params.members_may_ask and not params.overrides_checks
        return self._credentials.vouches(
            params.invitation,
            cluster_id=self.node.cluster_id,
            node_id=params.id,
            address=params.addr,
            first_second=params.first_second,
        )

    async def answer(self, line: bytes) -> bytes:
        """Answer a request from within this process, such as the HTTP listener's."""
        return await self._answer(parse_request(line))

    async def _answer(self, request: AdminRequest | BadLine) -> bytes:
        if isinstance(request, BadLine):
            return encode_error(request.seq, request.error)
        try:
            return encode_answer(request.seq, await self._dispatcher_for(request)(request))
        except NefiaError as error:
            return encode_error(request.seq, error)

    # The node.

    @property
    def node(self) -> Node:
        """The running node. Raises NefiaError while it is starting, restarting or stopping."""
        if self._node is None or self._dispatcher is None:
            raise self._unavailable
        return self._node

    async def _supervise_node(
        self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Run the node. When its disk fails, restart it from what the disk holds."""
        pause = FIRST_RESTART_SECONDS
        while True:
            began = trio.current_time()
            try:
                await self._run_node(task_status)
            # DataInUse means that a write from before the restart still hangs.
            except* (DiskFailed, DataDamaged, DataInUse) as group:
                if self._node is None:
                    raise  # A failed first start is for the operator and the service manager.
                self._dispatcher = None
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
            members = await in_thread(read_members, self._config.state_dir)
            node = await self._open_node(store)
            if self._http is not None:
                self._http.meters.attach(node.replica)
            node.annotate = self._annotate
            node.resolver = self._resolver
            node.public_addresses.are_refused = self._config.cluster.refuses_public_addresses
            node.conditions.add_source(partial(public_names, self._config, node.resolver.known))
            node.conditions.ignored = self._config.ignore_warnings
            node.conditions.add_source(self._conditions)
            freeze_objects()
            listeners = await self._listen()
            alert_actions = self._alerts.attach(node)
            first_run = self._node is None
            self._node = node
            provisioner = self._provisioner
            logs = LogCollector(
                node,
                self._clock,
                lambda: self._config.services,
                lambda: self._guard,
                self._config.state_dir,
            )
            dispatcher = make_dispatcher(
                node,
                self._lifetimes,
                self._requeuer,
                provisioner,
                alert_actions,
                LogActions(logs),
                DataActions(node, lambda: factory.acceptance),
                ReloadPreview(lambda: self._config, node.check_change),
                features=self._features,
            )
            async with trio.open_nursery() as nursery:
                self._service_factory = factory = ServiceFactory(
                    node,
                    self._config.services,
                    guard=self._guard,
                    clock=self._clock,
                    network=self._plain_network,
                    nursery=nursery,
                    own=self._embedded_services(nursery),
                    hold=provisioner.hold if provisioner else lambda: "",
                    is_installing=provisioner.is_installing if provisioner else lambda: False,
                    is_catching_up=provisioner.is_catching_up if provisioner else lambda: False,
                    versions=provisioner.trials if provisioner else None,
                    raft_addresses=self._addresses,
                    extensions=[each.extension for each in self._features.parts],
                    sockets=ServiceSockets(
                        lambda: self._config,
                        self._started_services,
                        self._serve_service,
                        nursery,
                        node,
                    ),
                )
                nursery.start_soon(KnownPeers(self._config.state_dir, node.replica, members).run)
                nursery.start_soon(node.run, listeners)
                if provisioner is not None:
                    provisioner.start_beside_node(node, nursery)
                if cluster.enabled:
                    nursery.start_soon(watch_files, lambda: self._config, node.drift_monitor)
                    host, port = parse_address(cluster.bind_addr)
                    for ip in self._resolver.known(host):  # `_listen` has resolved it.
                        nursery.start_soon(node.udp_port.listen, format_address(ip, port))
                if not cluster.enabled and not store.identity.cluster_id:
                    await node.bootstrapper.bootstrap(force=True)
                # Any earlier, a node without a cluster would answer `not_initialized`.
                self._dispatcher = dispatcher
                if first_run:
                    task_status.started()
        finally:
            await store.close()

    async def _open_node(self, store: FileStore) -> Node:
        if self._node is not None:  # Two states at once might not fit into memory.
            self._node.replica.applier.close()
        return await open_node(
            settings=await in_thread(_read_settings, self._config),
            store=store,
            clock=self._clock,
            network=self._network,
            random=Random(),  # The kernel seeds it.
            answer=self.answer_member,
            host=self._host,
        )

    def _addresses(self) -> list[str]:
        """Return the addresses that this node needs: its own, and those of the members."""
        cluster = self._config.cluster
        members = self._node.replica.raft.log.configuration.members if self._node else ()
        own = (cluster.bind_addr, cluster.advertise_addr) if cluster.enabled else ()
        return [*own, *(each.address for each in members)]

    def _embedded_services(self, nursery: trio.Nursery) -> list[EmbeddedService]:
        if self._serve is None:
            return []
        return [EmbeddedService(PROGRAM, self._serve, nursery)]

    def _set_unavailable(self, reason: NefiaError) -> None:
        """Set the error that clients get while the daemon waits for an address."""
        self._unavailable = reason

    async def _listen(self) -> Sequence[trio.abc.Listener[trio.abc.Stream]]:
        cluster = self._config.cluster
        if not cluster.enabled:
            return []
        key = "cluster.bind_addr"
        listeners = await ports.listen(self._network, key, cluster.bind_addr, self._set_unavailable)
        # The listeners keep their address, whatever the name stands for later.
        self._on_loopback = loopback_name(key, cluster.bind_addr, self._resolver.known)
        if self._on_loopback is not None:
            _log.warning("listens_on_loopback", reason=str(self._on_loopback))
        elif is_open_without_tls(cluster):
            _log.warning(
                "no_tls",
                bind_addr=cluster.bind_addr,
                meaning="anyone who can reach this address can take part in the cluster",
            )
        return listeners

    # Signals.

    async def _handle_signals(
        self,
        everything: trio.CancelScope,
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        stopping = False
        with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT, signal.SIGHUP) as signals:
            task_status.started()
            async with trio.open_nursery() as nursery:
                if take_deferred_reload():
                    nursery.start_soon(self._reload)
                async for number in signals:
                    if number == signal.SIGHUP:
                        nursery.start_soon(self._reload)
                    elif stopping:
                        everything.cancel()  # A second signal stops the daemon at once.
                    else:
                        stopping = True
                        self._manager.tell("STOPPING=1")
                        nursery.start_soon(self.stop, everything, signal.Signals(number).name)

    async def _reload(self) -> None:
        """Reload certificates and the keys in `reload.RELOADABLE_KEYS`. Others need a restart."""
        await self._started.wait()
        if self._credentials is not None:
            await self._credentials.reload("SIGHUP")
        # A reload that is already waiting will read the same file.
        if not self._one_reload.statistics().tasks_waiting:
            # A push is checked before its commit. After that, every node has to install it.
            check = self._node.check_change if self._node else None
            is_loaded = await self._reload_services(check=check)
            if is_loaded and self._provisioner is not None:
                await self._provisioner.note_reload()

    async def _reload_services(
        self, on_applied: Callable[[], None] = lambda: None, check: ChangeCheck | None = None
    ) -> bool:
        """Apply nefia.yaml, and return whether it was valid. See `Receiver` for `on_applied`."""
        async with self._one_reload:
            return await self._apply_file(on_applied, check)

    async def _reread(self, paths: Collection[Path]) -> None:
        """Apply the files that an amendment has replaced, and leave nefia.yaml unread."""
        async with self._one_reload:
            node = self.node
            node.drift_monitor.apply_files(*map(str, paths))
            await self._alerts.channels.refresh()
            await reload_readers(node.services, self._config.services, paths)

    async def _apply_file(self, on_applied: Callable[[], None], check: ChangeCheck | None) -> bool:
        if self._config.path is None or self._service_factory is None:
            return False
        # An editor may have replaced the file, whether or not it is valid now.
        self._not_private = await in_thread(keep_private, self._config)
        reloaded = await self._reloader.read(self._config, check)
        if reloaded is None:
            return False
        await in_thread(former_variables.remember, self._config.state_dir, reloaded.config.services)
        self._config = reloaded.config
        if self._node is not None:
            self._node.member_health.update(priority=self._config.priority)
            self._node.limiter.configure(self._config.state_limit)
            self._node.conditions.ignored = self._config.ignore_warnings
        await self._open_guard()
        await self._portal_socket.follow(self._config)
        await self._worker_socket.follow(self._config.worker_socket, self._sockets_nursery)

        def on_replaced() -> None:
            """Publish the new configuration's digests before its services start.

            Failures are counted for a digest. Under the old digest, the failures of the old
            services would move the new ones away.
            """
            if self._node is not None:
                self._node.drift_monitor.update(reloaded.alike)
            on_applied()

        extensions = [each.extension for each in self._features.parts]
        await self._service_factory.reload(
            self._config.services, self._guard, on_replaced, extensions
        )
        await self._alerts.channels.refresh()
        _log.info("configuration_reloaded", services=len(self._config.services))
        return True

    def _annotate(self, status: Status) -> None:
        """Add the state of certificates, pushes and connection tracking."""
        if self._credentials is not None:
            status.certificate_expires_at = self._credentials.expires_at
        if self._provisioner is not None:
            self._provisioner.annotate(status)
        if self._service_factory is not None:
            status.flows = self._service_factory.flows.status()

    def _conditions(self) -> Iterator[Remark | None]:
        if self._credentials is not None:
            yield from self._credentials.warnings()
        if self._provisioner is not None:
            yield from self._provisioner.remarks()
        yield from self._known_addresses.notices()
        if self._on_loopback is not None and not self._is_local_trial():
            yield self._on_loopback
        if self._node is not None and self._node.leader_id is None:
            facts = self._node.conditions.read_facts()
            yield why_nobody_connects(facts, self._config.cluster, self._resolver.known)
        yield CpuScarce(self._config.node_id) if self._starvation.is_scarce else None
        yield self._reloader.warning
        yield self._not_private
        yield self._worker_socket.warning
        if self._node is not None and self._node.replica.applier.failure is None:
            yield dead_actions(self._node.replica.applier.machine)

    def _is_local_trial(self) -> bool:
        members = self._node.configuration.members if self._node else ()
        others = [each.address for each in members if each.id != self._config.node_id]
        return are_on_this_machine(others, self._resolver.known)

    async def stop(self, everything: trio.CancelScope, reason: str) -> None:
        """Stop the services, transfer leadership, say goodbye, and then cancel `everything`."""
        _log.info("stopping", reason=reason)
        node = self._node
        self._unavailable = ShuttingDown("the daemon is shutting down")
        services_seconds = sum(map(planned_stop_seconds, self._config.services))
        if node is not None:  # A worker that a reload has removed may still be finishing its jobs.
            services_seconds = max(services_seconds, stop_seconds(node.services.status()))
        if self._serve is not None:
            services_seconds += PROGRAM_STOP_SECONDS
        seconds = STOP_SECONDS + services_seconds
        # The unit's own timeout may be shorter than a job. The exit gets a little time more.
        self._manager.tell(f"EXTEND_TIMEOUT_USEC={round((seconds + STOP_SECONDS) * 1e6)}")
        with trio.move_on_after(seconds):
            if node is not None and self._dispatcher is not None:
                await node.leave()
        self._dispatcher = None
        everything.cancel()


def make_dispatcher(
    node: Node,
    lifetimes: SessionLifetimes,
    requeuer: ClaimRequeuer,
    parts: Provisioner | None,
    *owners: object,
    features: LoadedFeatures | None = None,
) -> Dispatcher:
    """Return the dispatcher for a node, with the actions of its provisioner and of `owners`.

    Without `features`, all are loaded now.
    """
    loaded = features or LoadedFeatures()
    if parts is not None:
        provisioning = parts.statements, parts.certificates, parts.sender, parts.trials
        owners += tuple(filter(None, provisioning))

    async def load_features() -> list[MakeOwners]:
        await loaded.load_all(node)
        return [each.owners for each in loaded.parts]

    known: list[MakeOwners] = [*(each.owners for each in loaded.parts), lambda _: owners]
    invite = parts.inviter.invite if parts else None
    find_key_holders = parts.certificates.key_holders if parts else None
    return Dispatcher(node, lifetimes, invite, requeuer.add, known, load_features, find_key_holders)


def _read_settings(config: Config) -> Settings:
    """Blocks, since it reads the known peers and the services' files."""
    peers = known_peers(config) if config.cluster.enabled else ()
    former = frozenset(read_members(config.state_dir))
    return evolve(Settings.of(config), peers=peers, former_members=former)


def _not_clustered() -> NotInitialized:
    return NotInitialized(
        "this node runs without a cluster, since cluster.enabled is false",
        hint="set cluster.enabled: true, node_id, bind_addr and advertise_addr in nefia.yaml, "
        "and restart the daemon; nefia why then says how to create or join a cluster",
    )
