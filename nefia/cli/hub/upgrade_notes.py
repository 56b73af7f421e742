"""Names, for `config check`, a node that the upgrade will show to be unfit for its addresses."""

from contextlib import suppress

from nefia.base.feature_levels import BEFORE_UPGRADE
lazy from nefia.config import Config
lazy from nefia.config.schema.services import WireguardConfig
lazy from nefia.config.tunnel.wg_quick import read_tunnel_file
lazy from nefia.hub.address_check import clause, ip_versions
lazy from nefia.linux.ip_versions import why_new_link_refuses
lazy from nefia.services.virtual_ip.interfaces import ipv6_refusals


def notes_on_addresses(config: Config) -> list[str]:
    """Name this node if it could not start a tunnel or a virtual IP, which 0.11.0 has not seen."""
    services = config.services if config.cluster.may_lead else ()
    clauses = []
    for each in services:
        with suppress(OSError, ValueError):  # The other checks report an unreadable file.
            if isinstance(each, WireguardConfig):
                for version in ip_versions(each, read_tunnel_file(each.config), services):
                    refusal = why_new_link_refuses(version)
                    clauses.append(refusal and clause(each, version, refusal))
    with suppress(OSError):
        clauses += ipv6_refusals(services)
    return [
        f"{BEFORE_UPGRADE} {config.node_id} will be unfit to lead, since {each}."
        for each in dict.fromkeys(filter(None, clauses))
    ]
