"""The leader's part of `nefia tunnel test`, and the checks of a client's path against the rules.

The command makes a throwaway key. `admit` puts the key on the hub's link as a *probe*: a
short-lived peer with a free address and the rights of the tested device. `end` removes the probe.
If a connection fails in between, `check_access` says whether the access rules are the cause.
"""

from collections.abc import Collection

import structlog

from nefia.admin.actions.action import performs
from nefia.api.hub import probes as api
from nefia.api.hub.tunnels import Hub
from nefia.api.remarks import answers
from nefia.base.caller import describe_caller
from nefia.base.errors import Conflict, InvalidArgument, InvalidConfiguration, ServiceFailed
from nefia.base.text import format_address, ip_of
from nefia.config.tunnel.client_routes import endpoint_host, is_private
from nefia.config.tunnel.peer_names import as_stored
from nefia.hub.actions.name_servers import of_files, reach_of
from nefia.hub.hubs import Hubs, hub_of
from nefia.hub.peers.address_reuse import reusable_addresses
from nefia.hub.peers.known_peer import KnownPeer
from nefia.hub.peers.peer_directory import PeerDirectory
from nefia.hub.peers.reach import DNS_PORTS, Reach
from nefia.hub.service import Tunnel
from nefia.state.tunnels.validation import Span, host_at, is_key, span_of

LOOPBACK = "127.0.0.1"
SEE_SERVICES = "see nefia service list and nefia why"
ABOUT_MEMBER_PORTS = (
    "nefia closes it to all clients, unless an access rule names that single port. Test a server "
    "that devices use."
)
OUTAGE_CODES = {
    each.code()
    for each in (
        answers.NetworkSilent,
        answers.NameServerSilent,
        answers.HandshakesUnanswered,
        answers.DevicesSilent,
    )
}

_log = structlog.get_logger()


class Probing:
    def __init__(self, hubs: Hubs) -> None:
        self._hubs = hubs
        self._node = hubs.node

    @performs(api.ProbeAdmit)
    async def admit(self, request: api.ProbeAdmit) -> api.Probe:
        key = request.public_key
        if not is_key(key):
            raise InvalidArgument("a public key is 44 characters of base64, as wg pubkey prints it")
        async with self._hubs.adding:
            tunnel, directory = await self._hubs.find_as_leader(request.service)
            if not tunnel.is_up:
                raise ServiceFailed(f"{directory.service} is not running", hint=SEE_SERVICES)
            now = self._hubs.now()
            tunnel.probes.remove(key)  # This may be a retry.
            held = tunnel.probes.networks()

            def look_up() -> tuple[Hub, KnownPeer | None, tuple[str, ...]]:
                _require_new(key, directory)
                device = directory.require(request.device) if request.device else None
                return hub_of(tunnel, directory), device, _addresses(directory, held, now)

            hub, device, addresses = await self._hubs.in_thread(look_up)
            endpoint = self._inner_endpoint(hub, directory)
            shown = self._hubs.view(tunnel, device) if device else None
            if shown and shown.state != "active":
                addresses = ()
            if addresses:
                await _put_on_link(tunnel, key, addresses, device)
        return api.Probe(
            hub=hub,
            node_id=self._node.node_id,
            device=shown,
            addresses=addresses,
            hub_addresses=tuple(str(each.ip) for each in directory.hub.addresses),
            endpoint=endpoint,
            reaches_nothing=Reach(directory, hub).is_nothing(device.group if device else ""),
        )

    def _inner_endpoint(self, hub: Hub, directory: PeerDirectory) -> str:
        """Return the endpoint that a test can dial from inside the site.

        A public endpoint is mostly a router's, which may not forward for its own network.
        """
        host = endpoint_host(hub)
        is_inside = not hub.sources and ip_of(host) is not None and is_private(host)
        if hub.endpoint and (host in hub.sources or is_inside):
            return hub.endpoint
        if not directory.hub.listen_port:
            hint = "write a ListenPort into its file"
            raise InvalidConfiguration(f"the port of {hub.service} is not known", hint=hint)
        own = [ip for ip, member in self._hubs.member_ips().items() if member == self._node.node_id]
        by_preference = (*hub.sources, *own, LOOPBACK)
        return format_address(by_preference[0], directory.hub.listen_port)

    @performs(api.ProbeEnd)
    async def end(self, request: api.ProbeEnd) -> api.ProbeEnded:
        await self._node.replica.read()
        tunnel = self._hubs.tunnel(request.service)
        was_admitted = tunnel.is_up and request.public_key in tunnel.probes.on_link
        tunnel.probes.remove(request.public_key)
        await tunnel.sync_peers()
        warnings = (each for each in self._node.status().remarks if each.level == "warning")
        outages = (each for each in warnings if each.code in OUTAGE_CODES)
        own = (each.message for each in outages if each.data["service"] == tunnel.config.name)
        return api.ProbeEnded(was_admitted, tuple(own))

    @performs(api.AccessCheck)
    async def check_access(self, request: api.AccessCheck) -> api.RuleVerdict:
        await self._hubs.context.machine(request)
        reach = await reach_of(self._hubs, request.service)
        asked = as_stored(request.group), request.address, request.ports
        used = self._hubs.tunnel(request.service).member_ports()
        if await self._hubs.in_thread(lambda: reach.closes_member_port(*asked, used)):
            return api.RuleVerdict(allowed=False, remedy=ABOUT_MEMBER_PORTS, is_member_port=True)
        allowed = await self._hubs.in_thread(lambda: reach.allows(*asked))
        if allowed:
            return api.RuleVerdict(allowed=True, remedy="")
        group, address, ports = asked
        needed = DNS_PORTS if ports in DNS_PORTS else (ports,)  # Large answers come over TCP.
        return api.RuleVerdict(allowed=False, remedy=reach.remedy(group, address, *needed))

    @performs(api.NameServerCheck)
    async def check_name_servers(self, request: api.NameServerCheck) -> api.DroppedNameServers:
        await self._hubs.context.machine(request)
        return await of_files(self._hubs, request.service, request.device)


async def _put_on_link(
    tunnel: Tunnel, key: str, addresses: tuple[str, ...], device: KnownPeer | None
) -> None:
    """Raises Overloaded and ServiceFailed."""
    tunnel.probes.add(key, addresses, device.public_key if device else "")
    await tunnel.probes.announce()
    if not await tunnel.sync_peers() or key not in tunnel.probes.on_link:
        tunnel.probes.remove(key)
        raise ServiceFailed(f"{tunnel.config.name} cannot admit a new peer", hint=SEE_SERVICES)
    like = device.name if device else "a peer without a group"
    what = (
        f"{tunnel.config.name} admits a test at {', '.join(addresses)}, with the rights of {like}"
    )
    _log.info("tunnel_changed", what=what, by=describe_caller("this node"))


def _require_new(key: str, directory: PeerDirectory) -> None:
    """A removed or disabled key must not get in this way, and a device's must not be taken over."""
    registry = directory.registry
    is_recorded = any(peer.public_key == key for peer in registry.peers.values())
    if is_recorded or key in registry.disabled or directory.file_has(key):
        raise Conflict("the cluster knows this key already", hint="make a new one")


def _addresses(directory: PeerDirectory, held: Collection[str], now: int) -> tuple[str, ...]:
    """Return a free address of each IP version: the one that a new device would get last."""
    recorded = (it for it in directory.registry.peers.values() if it.service == directory.service)
    used = [*held, *directory.file.reserved, *(ip for it in recorded for ip in it.allowed_ips)]
    taken = sorted(map(span_of, used), key=lambda span: span[1], reverse=True)
    free = [_last_free(span_of(network), taken) for network in directory.file.networks]
    reusable = [each for each in reusable_addresses(directory, now) if each not in held]
    by_version: dict[bool, str] = {}
    for address in filter(None, (*free, *reusable)):
        by_version.setdefault(":" in address, address)
    return tuple(by_version.values())


def _last_free(network: Span, taken: list[Span]) -> str:
    """Return the highest free host address, or "". In `taken`, the highest end comes first."""
    number = network[1] - 1
    for first, last in taken:
        if last < number:
            break
        number = min(number, first - 1)
    return host_at(number) if number > network[0] else ""
