"""What `config check` says before an upgrade about the links that will no longer be forwarded.

Only the operator knows whether anybody relies on them. So `upgrade.sh` and `scripts/install` look
for `MARK` in the output, and stop until they get `--yes`.
"""

from collections.abc import Iterator
from contextlib import suppress

from nefia.api.hub.access import AccessShow
from nefia.base.errors import NefiaError
from nefia.cli.framework import Setup
from nefia.cli.paging import all_peers
from nefia.config import Config
from nefia.config.schema.services import WireguardConfig
from nefia.hub.access import edits
from nefia.hub.access.named_networks import named_networks
from nefia.hub.access.spans import Spans
lazy from nefia.hub.gateway import closing_links, isolation

MARK = "Before the upgrade:"


def forwarding_steps(setup: Setup, config: Config) -> Iterator[str]:
    """Call it only while the cluster has not been upgraded. Blocks."""
    tunnels = [each for each in config.services if isinstance(each, WireguardConfig)]
    for version in closing_links.changing_versions():
        with suppress(OSError):
            yield from _of_version(setup, tunnels, version)


def _of_version(setup: Setup, tunnels: list[WireguardConfig], version: int) -> Iterator[str]:
    networks = closing_links.networks_by_link(version, [each.interface for each in tunnels])
    sysctl = isolation.SWITCHES[version][0]
    for link in closing_links.routing_links(version, networks):
        yield (
            f"{MARK} this machine will no longer forward IPv{version} between {link} and its other "
            f"links. If it is meant to be a router, put {sysctl} = 1 into a file in /etc/sysctl.d."
        )
    for tunnel in tunnels:
        named = _named_networks(setup, tunnel.name)
        for link, of_link in sorted(networks.items()):
            wide = sorted(str(each) for each in of_link if each.num_addresses > 1)
            if unnamed := [each for each in wide if Spans.of_networks([each]) - named]:
                yield (
                    f"{MARK} hosts in {', '.join(unnamed)} on {link} will open connections to the "
                    f"devices of {tunnel.name} only if a route or an access rule names them. If "
                    "they need to, add their network to the routes of nefia tunnel defaults."
                )


def _named_networks(setup: Setup, service: str) -> Spans:
    """Return none if the cluster cannot tell, so that each link is named."""
    try:
        page = all_peers(setup, service).result
        policy = edits.stored(setup.call(AccessShow(service=service)).policy)
    except NefiaError:
        return Spans()
    clients = [page.hub.defaults.client, *(it.client for it in page.peers if it.state == "active")]
    return named_networks({route for each in clients for route in each.routes or ()}, policy)
