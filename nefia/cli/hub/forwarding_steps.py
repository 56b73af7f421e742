"""What `config check` says before an upgrade about the links that will no longer be forwarded.

Only the operator knows whether anybody relies on them. So `upgrade.sh` and `scripts/install` look
for `MARK` in the output, and stop until they get `--yes`.
"""

from collections.abc import Iterator
from contextlib import suppress
from typing import NamedTuple

from nefia.api.hub.access import AccessShow
from nefia.api.hub.tunnels import Peer
from nefia.base.errors import NefiaError
from nefia.base.text import listed
from nefia.cli.framework import Setup
from nefia.cli.paging import all_peers
from nefia.config import Config
from nefia.config.schema.services import WireguardConfig
from nefia.hub.access import edits
from nefia.hub.access.named_networks import named_networks, names_network
from nefia.hub.access.spans import Spans
from nefia.state.tunnels.validation import is_host
lazy from nefia.hub.gateway import closing_links, isolation

MARK = "Before the upgrade:"


class _Devices(NamedTuple):
    """Whom a tunnel's devices talk to."""

    named: Spans
    """These networks will still open connections to them."""
    may_answer_others: bool
    """Some device has a full tunnel, or routes that nefia does not know."""


def forwarding_steps(setup: Setup, config: Config) -> Iterator[str]:
    """Call it only while the cluster has not been upgraded. Blocks."""
    tunnels = [each for each in config.services if isinstance(each, WireguardConfig)]
    for version in closing_links.changing_versions():
        with suppress(OSError):
            yield from _of_version(setup, tunnels, version)


def _of_version(setup: Setup, tunnels: list[WireguardConfig], version: int) -> Iterator[str]:
    routes = closing_links.limited_routes(version, [each.interface for each in tunnels])
    links = sorted({each.link for each in routes})
    sysctl = isolation.SWITCHES[version][0]
    for link in closing_links.routing_links(version, links):
        yield (
            f"{MARK} this machine will no longer forward IPv{version} between {link} and its other "
            f"links. If it is meant to be a router, put {sysctl} = 1 into a file in /etc/sysctl.d "
            "on each such server."
        )
    for tunnel in tunnels:
        devices = _devices_of(setup, tunnel.name)
        losing = [each for each in routes if _loses_devices(each, devices)]
        for link in links:
            if places := sorted({_in_words(each) for each in losing if each.link == link}):
                yield (
                    f"{MARK} hosts in {listed(places)} on {link} will open connections to the "
                    f"devices of {tunnel.name} only if a route or an access rule names them. If "
                    "they need to, add their network to the routes of nefia tunnel defaults."
                )


def _loses_devices(route: closing_links.Route, devices: _Devices) -> bool:
    """Almost each machine has a default route, and DHCP adds routes to single hosts.

    So these count only if some device may answer them.
    """
    if not Spans.of_networks([str(route.network)]) - devices.named:
        return False
    is_links_network = route.is_on_link and route.network.num_addresses > 1
    return is_links_network or devices.may_answer_others


def _in_words(route: closing_links.Route) -> str:
    return str(route.network) if route.network.prefixlen else "the networks of the default route"


def _devices_of(setup: Setup, service: str) -> _Devices:
    """If the cluster cannot tell, assume the worst, so that each link is named."""
    try:
        page = all_peers(setup, service).result
        policy = edits.stored(setup.call(AccessShow(service=service)).policy)
    except NefiaError:
        return _Devices(Spans(), may_answer_others=True)
    usual = page.hub.defaults.client.routes
    active = [each for each in page.peers if each.state == "active"]
    routes = {*(usual or ()), *(route for each in active for route in each.client.routes or ())}
    may_answer_others = any(_may_answer_others(each, usual) for each in active)
    return _Devices(named_networks(routes, policy), may_answer_others)


def _may_answer_others(peer: Peer, usual: tuple[str, ...] | None) -> bool:
    """A device answers what its file routes to. nefia has not seen a router's file, for one."""
    if peer.source == "file" or not all(map(is_host, peer.allowed_ips)):
        return True
    routes = usual if peer.client.routes is None else peer.client.routes
    return routes is None or not all(map(names_network, routes))
