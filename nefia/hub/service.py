"""The `wireguard` service: the guard creates the link, and this module keeps its peers in sync."""

import math
import time
from collections.abc import (
    Awaitable,
    Callable,
    Collection,
    Container,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from contextlib import closing, suppress
from functools import partial
from heapq import nlargest
from operator import attrgetter

import structlog
import trio
from attrs import evolve
from msgspec.structs import replace

from nefia.api.remarks import Remark
from nefia.api.remarks.access import AccessNotApplied
from nefia.api.remarks.forwarding import ForwardingOff, OnlyHubReachesPeers
from nefia.api.remarks.gateways import HookNatGone
from nefia.api.remarks.tunnels import (
    EndpointsNotKept,
    EndpointsUnresolved,
    FileNamesLockedOut,
    NatMissing,
    PeersLeftOut,
    PeersNotSet,
    RoutesMissing,
    TunnelNeedsRestart,
    TunnelsNearlyFull,
)
from nefia.api.services import ServiceDetail
from nefia.base.clock import NodeClock, sleep, tick
from nefia.base.errors import Conflict, NefiaError, ServiceFailed, first_of
from nefia.base.execute import Execute, execute
from nefia.base.text import listed
from nefia.config import ServiceConfig
from nefia.config.schema.services import WireguardConfig
from nefia.config.tunnel.references import tunnel_names
from nefia.config.tunnel.wg_quick import TunnelFile, WireguardPeer, without_keys
from nefia.hub import ports
from nefia.hub.access.enforcer import Enforcer
from nefia.hub.access.member_ports import MemberPorts
from nefia.hub.connections.succession import Connections
from nefia.hub.gateway.keeper import Gateways
from nefia.hub.gateway.nat import Nat, portal_ports
from nefia.hub.link import quarantine
from nefia.hub.link.corrections import Corrections
from nefia.hub.link.device import USUAL_MTU, Device, PeerStatus, link_exists
from nefia.hub.link.endpoints import (
    CONNECTED_SECONDS,
    EndpointRecorder,
    last_sightings,
    missing_source,
    peers_to_call,
)
from nefia.hub.link.foreign_links import require_free_name
from nefia.hub.link.forwarding import IPV4_FORWARDING, HookNat, forwarding_off, is_gateway
from nefia.hub.link.hook_overrides import HookOverrides
from nefia.hub.link.repeated_calls import removable
from nefia.hub.link.resolver import Resolver
from nefia.hub.link.roll_call import RollCalls
from nefia.hub.link.route_watch import RouteWatch
from nefia.hub.link.routes import Routes, routed_networks
from nefia.hub.link.settings_file import SettingsFile, changed_peers, with_reloaded
from nefia.hub.link.shared_files import SharedFiles
from nefia.hub.link.working_devices import WorkingDevices
from nefia.hub.peers.admission import Admission, named_endpoints
from nefia.hub.peers.admitter import Admitter, Inputs
from nefia.hub.peers.free_addresses import FreeAddresses
from nefia.hub.peers.probes import Probes
from nefia.hub.peers.replicated_state import TunnelStore
from nefia.hub.tunnel_changes import require_copies_kept, why_rules_are_orphaned
from nefia.node.outages.attendance import Attendance
from nefia.services.interface import GuardedService, Service, Tenure

POLL_SECONDS = 3.0
"""How often the link's peers and routes are read and corrected."""
STATE_POLL_SECONDS = 0.2
"""The pause between reads of the replicated state, which may change a thousand times a second."""
WORKING_KEYS_SECONDS = 1.0
"""How often the standbys are told of the working devices, since one may just have restarted."""
RESOLVE_SECONDS = 2.0
"""How long a reload waits for host names."""
REREAD_SECONDS = 2.0
"""How long a correction waits for the file."""
LOOK_UP_AGAIN_SECONDS = 15.0
"""A peer's host name is resolved again if it has not answered for this long."""
COMMAND_TIMEOUT_SECONDS = 5.0
"""The timeout for wg and ip, and for the disk that has the tunnel's file."""
HUNG_SECONDS = 15.0
"""The service fails if wg hangs for this long, since such a link forwards nothing either."""
LAST_ENDPOINT_SECONDS = 10.0
"""Time for two handshakes at a peer's last endpoint. Then its configured endpoint is used."""
RECORD_SECONDS = 0.5
"""How long a tunnel goes on serving so that its newest endpoints are committed before it stops."""
HAND_OVER_SHARE = 0.25
"""The most of `stop_timeout` that each of the two steps of a hand-over may take."""
MAX_SHOWN_PEERS = 100
ROUTE_EXISTS = "File exists"
"""What ip says about a route that is there already. Hooks run in the C locale."""
NEARLY_FULL = 0.8
"""Status warns when this fraction of a limit on peers is used."""
LIVE_KEYS = ("endpoint", "gateway", "nat", "nat_source", "replicate_connections")
"""The keys that a reload changes while the tunnel runs."""


_log = structlog.get_logger("nefia.services")


class Tunnel:
    """A `Service` that wraps the guard's service `inner`, and manages the link's peers."""

    # These five are set by the first start.
    _file: TunnelFile
    """The settings of the file that are in force."""
    _hub: TunnelFile
    """`_file`, with the key and the port that the hooks have set."""
    _device: Device
    _routes: Routes
    _hook_nat: HookNat

    def __init__(
        self,
        inner: GuardedService,
        store: TunnelStore,
        clock: NodeClock,
        run: Execute = execute,
        gateways: Gateways | None = None,
        enforcer: Enforcer | None = None,
        connections: Connections | None = None,
        await_later_services: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint,
        send_working_keys: Callable[[Sequence[str]], None] = lambda _keys: None,
        on_file_followed: Callable[[], None] = lambda: None,
    ) -> None:
        """`await_later_services` returns once the services after this one are ready."""
        assert isinstance(inner.config, WireguardConfig)
        self.config: WireguardConfig = inner.config
        self._inner = inner
        self.store = store
        self._clock = clock
        self._run = run
        self._gateways = gateways or Gateways(clock, run)
        self._enforcer = enforcer or Enforcer(self.config.interface, clock)
        self._connections = connections or Connections()
        self._await_later_services = await_later_services
        self._send_working_keys = send_working_keys
        self._on_file_followed = on_file_followed
        self.working = WorkingDevices()
        self.roll_call = RollCalls(self, clock)
        """The calls of its last start."""
        self._on_disk = SettingsFile(self.config.config)
        self._device_lock = trio.Lock()
        self._sync_lock = trio.Lock()
        self.peer_status: Mapping[str, PeerStatus] = {}
        """The link's peers by public key, as last read. The probes are not among them."""
        self.shared_files = SharedFiles()
        self.probes = Probes(clock)
        self._term = 0
        """The term in which the tunnel was started, or 0 if it is stopped."""
        self.started_at = -math.inf
        """When its last start began."""
        self._admitter = Admitter(self.config.name)
        self.overrides = HookOverrides()
        self._forwarding_off: list[str] = []
        self._recorder = EndpointRecorder(store)
        self._free_addresses = FreeAddresses(self.config.name)
        self.client_mtu: int | None = None
        """The link's MTU if it is less than usual. Clients get it unless the file has an MTU."""
        self._resolver = Resolver()
        self._corrections = Corrections(self.config.name, clock)
        self._needs_restart = False
        """The file has changes that a reload cannot apply."""
        self._has_routes_for_post_up = False
        """PostUp runs, or has failed, after nefia has added routes that it may add too."""
        self._unanswered_since = math.inf
        """Since when wg has been hanging."""
        self._last_endpoints_deadline = math.inf
        """When the peers that have not answered get their configured endpoint back."""
        self._error = ""
        """The error of wg or ip while they fail."""
        self._has_warned = False

    @property
    def in_force(self) -> tuple[TunnelFile, Admission]:
        """The settings and the peers of a tunnel that has been started."""
        return self._hub, self._admission

    def member_ports(self) -> MemberPorts:
        """Return the ports that are closed to the peers, unless a rule names them."""
        return self._enforcer.find_ports()

    @property
    def last_file(self) -> TunnelFile | None:
        """The settings as they were last read, also on a standby."""
        return self._admitter.last_file

    # Starting.

    async def prepare(self) -> None:
        """Work out what a start would admit now.

        If this machine has a table of what it forwards, that learns of the tunnel. Nothing else on
        the machine is changed.
        """
        with suppress(OSError, ValueError):  # The start would report it.
            file = await self._on_disk.read()
            inputs = Inputs(file, self.store.registry(), {}, HookOverrides())
            admission = await self._admitter.compute(inputs)
            await self._connections.prepare(admission.peers)
            if admission.restriction:
                await self._enforcer.prepare(admission.restriction)
            # A link of this name is either somebody else's, whose packets must not be forwarded,
            # or that of a start that has overtaken this work and has newer networks.
            if not link_exists(self.config.interface):
                await self._gateways.forward(self.config.interface, admission.named_networks)

    async def start(self, tenure: Tenure) -> None:
        deadline = self._clock.now() + self.config.start_timeout
        try:
            with self._gateways.starting():
                await self._start(tenure, routes_first=True)
        except ServiceFailed as failure:
            # PostUp may add a route to a peer itself, since version 0.1 added none before it. A
            # script may hide ip's error, so only a second attempt can tell.
            if not self._has_routes_for_post_up or self._clock.now() >= deadline:
                raise
            await self.stop("it starts again, and adds its routes after PostUp")
            try:
                await self._start(tenure, routes_first=False)
            except ServiceFailed as second:
                raise (second if ROUTE_EXISTS in failure.message else failure) from None
            _log.warning("hook_adds_route", service=self.config.name, error=failure.message)

    async def _start(self, tenure: Tenure, *, routes_first: bool) -> None:
        config = self.config
        self.peer_status = {}
        self._term = 0
        self.started_at = self._clock.now()
        self._connections.end()
        self._error = ""
        self._forwarding_off = []
        self._needs_restart = False
        self._has_routes_for_post_up = False
        self._unanswered_since = math.inf
        self._resolver.keep(())
        self.probes.clear()
        self.overrides = HookOverrides()
        self._corrections = Corrections(config.name, self._clock)
        try:
            self._file = self._hub = await self._on_disk.read()
            await require_free_name(config)  # The access rules would apply to a foreign link.
            with self._enforcer.starting():
                await self._restrict()  # PreUp may already configure the link.
                await _hiding_keys(self._inner.start(tenure))
            async with self._device_lock:
                self._device = Device(config.interface, math.ceil(config.keepalive), self._run)
                self._routes = Routes(config.interface, self._file, self._run)
                await self._admit(self._file)
                await self._gateways.forward(config.interface, self._admission.named_networks)
                present = await self._bring_up_with_gateway(routes_first=routes_first)
                self._hook_nat = HookNat(config.interface, self._file)
                self._term = tenure.term
                await self._admit(self._hub)
                connected, others = peers_to_call(self.store, self._admission.peers, time.time())
                working = self.working.keys(self._clock.now())
                self.roll_call = RollCalls(self, self._clock, connected, others, working)
                await self._apply_peers(self._hub, present, first=self.roll_call.working)
                self._last_endpoints_deadline = self._clock.now() + LAST_ENDPOINT_SECONDS
            self._enforcer.check_soon()
            self._replicate_connections()
        except (OSError, ValueError) as error:
            raise self._failure("did not start", error) from None

    async def _restrict(self) -> None:
        """Put the access rules in force for a link that has no peers yet."""
        with_rules = self.store.registry().access
        has_rules = self.config.name in with_rules
        # No reload lets a renamed tunnel get here, but a restart of the daemon does. A tunnel that
        # has had clients under this name was open before, and goes on with a warning.
        if with_rules and not has_rules and not last_sightings(self.store):
            tunnels = tunnel_names(self.store.configured())
            if why_not := why_rules_are_orphaned(self.config.name, with_rules, tunnels):
                raise ServiceFailed(why_not)
        if has_rules:
            await self._admit(self._file)
        await self._enforcer.apply(self._admission.restriction if has_rules else None)

    async def _apply_gateway(self) -> None:
        config = self.config
        if not config.gateway:
            self._gateways.close(config.interface)
            return
        own_ports = {*portal_ports(self.store.configured()), self._hub.listen_port or 0} - {0}
        nat = Nat(config.nat_sources, frozenset(own_ports)) if config.nat else None
        await self._gateways.open(config.interface, self.ip_versions, nat)

    def _replicate_connections(self) -> None:
        if self.config.keeps_connections and self._term:
            virtual_ips = (ip for each in self.store.configured() for ip in each.ips)
            moving = [*virtual_ips, *(str(each.ip) for each in self._file.addresses)]
            self._connections.serve(self._term, moving, lambda: self.is_up)

    @property
    def ip_versions(self) -> set[int]:
        """The IP versions inside a tunnel that has been started."""
        return {each.version for each in self._file.addresses} or {4}

    async def _bring_up_with_gateway(self, *, routes_first: bool) -> Mapping[str, PeerStatus]:
        """The gateway has to be there before the first peer, which only a hook gets this early.

        Without hooks, the gateway's commits therefore run while wg and ip configure the link.
        """
        if self._file.pre_up or self._file.post_up:
            await self._apply_gateway()
            return await self._bring_up(routes_first=routes_first)
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._apply_gateway)
                present = await self._bring_up(routes_first=routes_first)
        except* (OSError, ValueError, NefiaError) as group:
            raise first_of(group) from None
        return present

    async def _bring_up(self, *, routes_first: bool) -> Mapping[str, PeerStatus]:
        """Configure the link and run PostUp. Return the peers that the link has afterwards."""
        file = self._file
        device = self._device
        has_hooks = bool(file.pre_up or file.post_up)
        blocked = self.store.registry().blocked_keys(self.config.name) if has_hooks else set()
        if file.pre_up:
            await self._adopt_hook_changes({}, blocked)
        if file.listen_port != device.port:  # PreUp may have given the link its port.
            ports.require_free(self.config.name, file.listen_port)
        mtu = await device.bring_up(file)
        self.client_mtu = mtu if mtu < USUAL_MTU else None
        if not has_hooks:
            if file.dns:
                await _hiding_keys(self._inner.finish())
            return {}
        # PostUp finds the peers and the routes that it would find under wg-quick.
        await self._admit(file)
        admitted = self._admission
        await self._enforcer.apply(admitted.restriction)
        await self._connections.admit(admitted.peers, are_all=False)
        dormant = admitted.known - admitted.peers.keys() - admitted.left_out
        # A hook that turns a keepalive off leaves a trace only if the keepalive was on.
        sets_keepalives = any("keepalive" in hook.lower() for hook in file.post_up)
        staged = await device.stage(
            admitted.peers, dormant, last_sightings(self.store), with_keepalives=sets_keepalives
        )
        if routes_first:
            routes = await trio.to_thread.run_sync(routed_networks, file, file.peers)
            await self._routes.route(routes & admitted.routes)
            self._has_routes_for_post_up = bool(file.post_up and routes & admitted.routes)
        is_quarantined = bool(blocked) and await self._quarantine()
        await _hiding_keys(self._inner.finish())
        self._has_routes_for_post_up = False
        present = await self._adopt_hook_changes(staged, blocked)
        if is_quarantined:
            await trio.to_thread.run_sync(quarantine.end, self.config.interface)
        await self._routes.accept_changes()
        private_key, port = await device.identity()
        ports.require_after_hooks(file, self.config.interface, port)
        self._hub = evolve(file, private_key=private_key, listen_port=port)
        return present

    async def _quarantine(self) -> bool:
        """Begin the quarantine. Return False without nftables, which has its own warning."""
        with suppress(OSError):
            await trio.to_thread.run_sync(quarantine.begin, self.config.interface)
            return True
        return False

    async def _adopt_hook_changes(
        self, staged: Mapping[str, WireguardPeer], blocked: set[str]
    ) -> dict[str, PeerStatus]:
        """Record what the hooks changed in the `staged` peers, and return the peers that stay."""
        present = await self._device.read_peers()
        self.overrides = await trio.to_thread.run_sync(
            self.overrides.after, staged, present, blocked, self._file.peers
        )
        # A handshake from before a hook set the preshared key has to be repeated.
        rekeyed = {
            key
            for key, status in present.items()
            if (status.received_bytes or status.sent_bytes)
            and key in staged
            and status.preshared_key != staged[key].preshared_key
        }
        out = rekeyed | (present.keys() & blocked)
        await self._device.remove(out)
        return {key: status for key, status in present.items() if key not in out}

    # Running.

    async def failed(self) -> ServiceFailed:
        """Keep the peers in sync until the tunnel fails, and return the failure."""
        failures: list[ServiceFailed] = []

        async def end_with(failure: Callable[[], Awaitable[ServiceFailed]]) -> None:
            failures.append(await failure())
            nursery.cancel_scope.cancel()

        with closing(RouteWatch(self.config.interface)) as watch:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(end_with, self._inner.failed)
                nursery.start_soon(end_with, partial(self._monitor, watch))
                nursery.start_soon(self._follow_state)
                nursery.start_soon(self._resolve)
                nursery.start_soon(self._follow_names)
                nursery.start_soon(self._tell_standbys)
                nursery.start_soon(self.roll_call.run, self._await_later_services)
        return failures[0]

    async def attendance(self, since: float, deadline: float) -> Attendance | None:
        """See `CallsDevices`. A tunnel that was kept through the outage has called nobody."""
        if not self.is_up or self.started_at < since:
            return None
        return await self.roll_call.attendance(deadline)

    # The next three methods are the `roll_call.Link`. If wg fails, `_monitor` reports that.

    async def peers_with_handshake(self) -> set[str]:
        with suppress(OSError):
            handshakes = await self._with_timeout(self._device.handshakes)
            return {key for key, has_one in handshakes.items() if has_one}
        return set()

    async def repeat_calls(self, keys: Collection[str]) -> None:
        await self._try(partial(self._sync_peers, call_again=keys))

    async def send_keepalives(self, keys: Collection[str]) -> None:
        if keys and self.is_up:
            with suppress(OSError):
                await self._with_timeout(partial(self._send_keepalives, keys))

    async def _send_keepalives(self, keys: Collection[str]) -> None:
        async with self._device_lock:
            await self._send_to_present(keys)

    async def _send_to_present(self, keys: Collection[str]) -> None:
        """Somebody may have revoked a peer with `wg`, and a keepalive would add its key again."""
        present = await self._device.handshakes()
        await self._device.send_keepalives(present.keys() & keys)

    async def _monitor(self, watch: RouteWatch) -> ServiceFailed:
        """Correct the peers and record their endpoints, until the link hangs or lacks its rules.

        This also undoes changes from outside that the file does not explain: a habitual
        `wg syncconf` drops the cluster's peers, and admits removed ones.
        """
        while True:
            if await self._try(partial(self._inspect, watch)):
                if wrong := ports.why_wrong(self._hub.listen_port, self._device.port):
                    self.fence()  # No client would find it, and its lease covers the other port.
                    return ServiceFailed(f"{self.config.name} has stopped: {wrong}")
                heard = self.peer_status.values()
                await self._recorder.update(heard, self._admission.known, self._clock.now())
                await self._free_addresses.update(
                    self._hub, self.overrides, self.store.registry(), self._clock.now()
                )
            elif self._enforcer.is_open:
                self.fence()
                return ServiceFailed(f"{self.config.name} has stopped: {self._enforcer.problem}")
            elif self._clock.now() > self._unanswered_since + HUNG_SECONDS:
                self.fence()  # A link that hangs does not stop by itself.
                name = self.config.name
                return ServiceFailed(f"{name} hangs: wg has not answered for {HUNG_SECONDS:g} s")
            await sleep(self._clock, POLL_SECONDS)
            self._warn_of_missing_kernel_lease()

    async def _tell_standbys(self) -> None:
        """Send them the working devices until cancelled. An idle hub sends nothing."""
        while True:
            if keys := self.working.keys(self._clock.now()):
                self._send_working_keys(keys)
            await tick(self._clock, WORKING_KEYS_SECONDS)

    async def _follow_state(self) -> None:
        """Apply changes for which no request waits: expiries, and those whose client has gone."""
        seen = self.store.registry()
        while True:
            while seen == (now := self.store.registry()):
                await self.store.applied()
                await sleep(self._clock, STATE_POLL_SECONDS)
            seen = now
            await self._sync_if_changed()

    async def _resolve(self) -> None:
        """Retry the lookups of unresolved endpoints until cancelled."""
        while True:
            await self._look_up(self._admission.unresolved)
            await tick(self._clock, POLL_SECONDS)

    async def _follow_names(self) -> None:
        """Look for silent peers at their host names, as for dynamic DNS, until cancelled."""
        while True:
            before = self.peer_status
            await sleep(self._clock, LOOK_UP_AGAIN_SECONDS)
            names = await trio.to_thread.run_sync(named_endpoints, self._hub)
            silent = [
                now
                for key in names.keys() & before.keys()
                if (now := self.peer_status.get(key)) and now.is_silent_since(before[key])
            ]
            await self._look_up({names[each.public_key] for each in silent})
            # A peer may have roamed to an address that it has left since.
            since = time.time() - CONNECTED_SECONDS
            async with self._device_lock:
                lost = (each for each in silent if 0 < each.latest_handshake < since)
                self._device.return_to_endpoints(lost)

    async def _look_up(self, names: Iterable[str]) -> None:
        async def look_up(name: str) -> None:
            if await self._resolver.resolve(name):
                await self._sync_if_changed()

        async with trio.open_nursery() as nursery:
            for name in names:
                nursery.start_soon(look_up, name)

    async def _sync_if_changed(self) -> None:
        async with self._sync_lock:
            if self._admitter.inputs != self._admission_inputs(self._hub):
                await self.sync_peers()

    def is_left_out(self, public_key: str) -> bool:
        """Tell whether the hub cannot serve this active peer. `status` says why."""
        return self.is_up and public_key in self._admission.left_out

    @property
    def is_up(self) -> bool:
        """True from the middle of `start` until `stop`, `fence` or the end of the tenure."""
        return self.store.leads_in(self._term)

    async def sync_peers(self) -> bool:
        """Bring the link's peers up to date. Return False if the tunnel is down or wg fails."""
        return await self._try(self._sync_peers)

    async def recall_peers(self) -> None:
        """Send each peer a packet, so that one that has roamed to another hub comes back."""
        await self._try(self._recall_peers)

    async def _recall_peers(self) -> None:
        await self._sync_peers()  # The file may have been edited together with the link.
        async with self._device_lock:
            peers = await self._read_peers()
            await self._device.send_keepalives(key for key in peers if peers[key].latest_handshake)

    async def _try(self, change: Callable[[], Awaitable[None]]) -> bool:
        """Make a change to a running link, and return whether it worked. Status shows an error."""
        if not self.is_up:
            return False
        try:
            await self._with_timeout(change)
        except OSError as error:
            if not self.is_up:  # The link was taken down meanwhile, which is no fault.
                return False
            if not self._error:
                _log.error("peers_not_set", service=self.config.name, error=str(error))
            self._error = str(error) or repr(error)
            return False
        self._error = ""
        return True

    async def _inspect(self, watch: RouteWatch) -> None:
        await self._sync_peers()
        if watch.take_change() or self._routes.missing:
            try:
                async with self._device_lock:
                    await self._routes.restore()
            except BaseException:
                watch.close()
                raise
        self._forwarding_off = forwarding_off(
            self.config.interface, self._hub, self._admission.routes, gateway=self.config.gateway
        )
        await self._hook_nat.check()

    async def _sync_peers(self, call_again: Collection[str] = ()) -> None:
        async with self._device_lock:
            found = await self._read_peers()
            before = self.peer_status
            self.peer_status = self.probes.hidden_in(found)
            self.shared_files.update(before, self.peer_status, self._clock.now())
            self.working.update(before, self.peer_status, self._clock.now())
            changed = await self._device.changed_by_others(found)
            if self._corrections.expects_edit(changed):
                await self._follow_file(found)
            if self._clock.now() > self._last_endpoints_deadline:
                self._last_endpoints_deadline = math.inf
                self._device.abandon_last_endpoints(found)
            present = found
            if call_again and (removed := await self._remove_unanswered(call_again, found)):
                present = {key: status for key, status in found.items() if key not in removed}
            await self._apply_peers(self._hub, present)
            self._corrections.report(changed, found, self._admission.peers)

    async def _remove_unanswered(
        self, keys: Collection[str], found: Mapping[str, PeerStatus]
    ) -> set[str]:
        """Return the keys of the removed peers. Each is called when it is added again."""
        if removed := await trio.to_thread.run_sync(removable, keys, found):
            await self._device.remove(removed)
            _log.info("peers_called_again", service=self.config.name, peers=len(removed))
            # They return with their last endpoint, which may have been given up already.
            deadline = self._clock.now() + LAST_ENDPOINT_SECONDS
            self._last_endpoints_deadline = min(self._last_endpoints_deadline, deadline)
        return removed

    async def _follow_file(self, found: Container[str]) -> None:
        """Take the peers that the file has now, unless it cannot be used.

        Installers edit the file and run `wg syncconf`. Correcting the link by the old file would
        admit a client that they have revoked.
        """
        with (
            self._clock.deadline_scope(self._clock.now() + REREAD_SECONDS),
            suppress(OSError, ValueError),
        ):
            file = await self._on_disk.read()
            peers = await trio.to_thread.run_sync(changed_peers, file, self._file, found)
            if peers is not None:
                self._file = evolve(self._file, peers=peers, reserved=file.reserved)
                self._hub = evolve(self._hub, peers=peers, reserved=file.reserved)
                self._on_file_followed()
                _log.info("tunnel_file_reread", service=self.config.name)

    async def _read_peers(self) -> Mapping[str, PeerStatus]:
        """Read the peers, and note for how long wg hangs.

        An error counts as an answer: if wg cannot be run, that is no reason to end the tunnel.
        """
        self._unanswered_since = min(self._unanswered_since, self._clock.now())
        try:
            status = await self._device.read_peers()
        except OSError:
            self._unanswered_since = math.inf
            raise
        self._unanswered_since = math.inf
        return status

    async def file(self) -> TunnelFile:
        """Return the settings in force, or the file's if the tunnel is down.

        Raises ServiceFailed.
        """
        try:
            return self._hub if self.is_up else await self._with_timeout(self._on_disk.read)
        except (OSError, ValueError) as error:
            raise self._failure("cannot use its file", error) from None

    def _warn_of_missing_kernel_lease(self) -> None:
        # It is None until the guard has been asked.
        if self._inner.status().lease_in_kernel is False and not self._has_warned:
            self._has_warned = True
            _log.warning(
                "no_lease_in_kernel",
                service=self.config.name,
                hint="if the daemon and its guard froze together, the tunnel would keep sending; "
                "load the kernel module nf_tables",
            )

    # Stopping.

    async def stop(self, reason: str) -> None:
        """Hand the newest connections and endpoints to the standbys, and stop."""
        was_up = bool(self._term)
        self._term = 0
        self.roll_call.abandon()
        try:
            if was_up:
                # Await nothing before `prepare_stop`, or the copying would find the tunnel down.
                seconds = HAND_OVER_SHARE * self.config.stop_timeout
                await self._connections.prepare_stop(seconds)
                await self._record_endpoints(min(seconds, RECORD_SECONDS))
            await self._inner.stop(reason)
            await self._connections.finish_stop()
        finally:
            self._connections.end()

    async def _record_endpoints(self, seconds: float) -> None:
        """A client that the next hub cannot call waits for 15 s before it calls by itself."""
        with self._clock.deadline_scope(self._clock.now() + seconds), suppress(OSError):
            heard = await self._device.read_peers()
            self.working.update(self.peer_status, heard, self._clock.now())
            self._send_working_keys(self.working.keys(self._clock.now()))
            await self._recorder.update(heard.values(), self._admission.known, self._clock.now())

    def fence(self) -> None:
        self._term = 0
        self.roll_call.abandon()
        self._inner.fence()
        self._connections.end()

    # Reloading.

    def adopt(self, config: ServiceConfig) -> bool:
        """A change of `endpoint`, which is only for clients, or of the gateway needs no restart."""
        if not isinstance(config, WireguardConfig):
            return False
        if config != evolve(self.config, **{key: getattr(config, key) for key in LIVE_KEYS}):
            return False
        self.config = config
        return True

    async def refresh(self) -> bool:
        await self._apply_gateway()
        self._replicate_connections()
        await self.reload()
        self._enforcer.check_soon()
        return not self._needs_restart and await self._inner.refresh()

    async def reload(self) -> None:
        """Apply the file's peers and private key. If that fails, the previous ones stay."""
        try:
            await self._with_timeout(self._reload_file)
        except (OSError, ValueError, Conflict) as error:
            raise self._failure("was not reloaded", error) from None

    async def _reload_file(self) -> None:
        file = await self._on_disk.read()
        if mistake := next(file.peer_errors(), ""):
            raise ValueError(mistake)
        if file.peers is not self._file.peers:
            edit = self.config.name, self.store.registry(), self._file, file
            await trio.to_thread.run_sync(require_copies_kept, *edit)
        has_new_key = file.private_key not in ("", self._file.private_key)
        key = file.private_key if has_new_key else self._hub.private_key
        hub = evolve(with_reloaded(self._hub, file), private_key=key)
        names = {*named_endpoints(file).values()}
        with self._clock.deadline_scope(self._clock.now() + RESOLVE_SECONDS):
            async with trio.open_nursery() as nursery:
                for name in names:
                    nursery.start_soon(self._resolver.resolve, name)
        async with self._device_lock:
            await self._apply_peers(hub, await self._device.read_peers())
            if has_new_key:
                await self._device.set_key(key)
                self._file = evolve(self._file, private_key=key)
            self._file = with_reloaded(self._file, file)
            self._hub = hub
            self._needs_restart = self._file != file
            self._resolver.keep(names)

    # Admitting peers.

    async def _apply_peers(
        self, hub: TunnelFile, present: Mapping[str, PeerStatus], first: Sequence[str] = ()
    ) -> None:
        """Make the link's peers, routes and access rules match.

        Keys are removed first, whatever nftables does, and added only once it has their groups. New
        peers are contacted at their last endpoint, and those in `first` before all others.
        """
        await self._admit(hub)
        admission = await self.probes.beside(self._admission, hub)
        wanted = admission.peers
        restriction = admission.restriction
        await self._device.remove(present.keys() - wanted.keys())
        self._gateways.set_probed(self.config.interface, bool(self.probes.on_link))
        await self._gateways.forward(self.config.interface, admission.named_networks)
        await self._routes.route(admission.routes)
        await self._connections.admit(wanted)
        async with self._enforcer.changing_peers(restriction, wanted, present):
            sightings = last_sightings(self.store)
            after_batch = self._run_due_round if first else None
            await self._device.set_peers(
                wanted, present, sightings, self.roll_call.uncalled, first, after_batch
            )

    async def _run_due_round(self) -> None:
        """Repeat the working devices' lost packets, while the start adds the other peers."""
        due = await self.roll_call.take_due_round()
        if due is None:
            return
        await self._send_to_present(due.to_confirm)
        if due.to_call_again:
            found = await self._device.read_peers()
            removed = await self._remove_unanswered(due.to_call_again, found)
            peers = {key: self._admission.peers[key] for key in removed}
            await self._device.add_peers(peers, {}, last_sightings(self.store))

    def _admission_inputs(self, hub: TunnelFile) -> Inputs:
        return Inputs(hub, self.store.registry(), self._resolver.addresses, self.overrides)

    async def _admit(self, hub: TunnelFile) -> None:
        await self._admitter.put_in_force(self._admission_inputs(hub))

    @property
    def _admission(self) -> Admission:
        return self._admitter.in_force

    # Errors and status.

    async def _with_timeout[T](self, do: Callable[[], Awaitable[T]]) -> T:
        """Await `do` with a time limit. Raises TimeoutError, which is an OSError."""
        with self._clock.deadline_scope(self._clock.now() + COMMAND_TIMEOUT_SECONDS):
            return await do()
        raise TimeoutError(f"wg or the disk has not answered for {COMMAND_TIMEOUT_SECONDS:g} s")

    def _failure(self, what: str, error: Exception) -> ServiceFailed:
        return ServiceFailed(f"{self.config.name} {what}: {self.config.config}: {error}")

    def _remarks(self) -> Iterator[Remark]:
        name = self.config.name
        admitted = self._admission
        if self._enforcer.problem:
            yield AccessNotApplied(name, self._enforcer.problem)
        elif self._error:
            yield PeersNotSet(name, self._error)
        yield from PeersLeftOut.of(name, admitted.problems)
        if admitted.locked_out_names:
            file = str(self.config.config)
            yield FileNamesLockedOut(file, listed(admitted.locked_out_names))
        if not self.is_up:
            return
        yield from self._admitter.access_remarks(self.store)
        if self._inner.status().lacks_nat:
            yield NatMissing(name)
        yield from missing_source(self.config, self.peer_status, admitted.peers)
        if self._needs_restart:
            yield TunnelNeedsRestart(name)
        yield from self._forwarding_remarks()
        yield from self._gateways.remarks(name, self.config.interface)
        yield from self._connections.remarks()
        if self._hook_nat.is_gone and not self.config.gateway:
            yield HookNatGone(name)
        yield from self._corrections.notices()
        if self._recorder.problem:
            yield EndpointsNotKept(name, self._recorder.problem)
        for count, most, what in self.store.usage():
            if count >= NEARLY_FULL * most:
                yield TunnelsNearlyFull(name, count, most, what)
        yield from self._free_addresses.notices()
        yield from EndpointsUnresolved.of(name, admitted.unresolved & self._resolver.failed)
        yield from RoutesMissing.of(name, self._routes.missing)

    def _forwarding_remarks(self) -> Iterator[Remark]:
        closed = self._admission.closed_gateway
        if closed and (self.config.gateway or is_gateway(self._hub)):
            yield closed
        if self._forwarding_off:
            is_meant = is_gateway(self._hub) and IPV4_FORWARDING in self._forwarding_off
            is_meant |= self.config.gateway
            remark = ForwardingOff if is_meant else OnlyHubReachesPeers
            yield remark(self.config.name, self._forwarding_off)

    def status(self) -> ServiceDetail:
        """Return the guard's status, and the peers as last read, newest handshake first."""
        admitted = self._admission.peers
        peers = [each for key, each in self.peer_status.items() if key in admitted]
        newest = nlargest(MAX_SHOWN_PEERS, peers, attrgetter("latest_handshake"))
        since = time.time() - CONNECTED_SECONDS
        open_connections, copies = self._connections.status() or (None, None)
        return replace(
            self._inner.status(),
            open_connections=open_connections,
            copies=copies,
            peer_count=len(admitted),
            connected_count=sum([each.latest_handshake > since for each in peers]),
            peers=tuple([each.traffic(admitted[each.public_key].name) for each in newest]),
        ).with_remarks(*self._remarks())


def tunnels_among(services: Iterable[Service]) -> dict[str, Tunnel]:
    """Return the tunnels by name."""
    return {each.config.name: each for each in services if isinstance(each, Tunnel)}


async def _hiding_keys(hooks: Awaitable[None]) -> None:
    """Hide keys in the output of a failed hook, which goes into status and history."""
    try:
        await hooks
    except ServiceFailed as error:
        raise ServiceFailed(without_keys("; ".join(error.message.splitlines()))) from None
