"""Names, for `config check`, what needs a look before an upgrade: peers, links and addresses."""

from base64 import b64decode
from contextlib import closing, suppress

from nefia.api.cluster import SnapshotRecords
from nefia.api.hub.grants import Invitation, TunnelInvitations
from nefia.api.hub.people import LOST
from nefia.api.hub.tunnels import TunnelList
from nefia.base.errors import NefiaError
from nefia.cli.framework import Setup
from nefia.cli.hub.forwarding_steps import MARK
from nefia.cli.paging import all_pages
from nefia.cli.snapshot import named
lazy from nefia.config import Config
lazy from nefia.config.schema.services import AddressConfig, WireguardConfig
lazy from nefia.config.tunnel.wg_quick import read_tunnel_file
lazy from nefia.hub.address_check import clause, ip_versions
lazy from nefia.linux.ip_versions import why_new_link_refuses
lazy from nefia.linux.netlink import NETLINK_ROUTE, Netlink
lazy from nefia.services.virtual_ip.interfaces import why_ipv6_is_refused
lazy from nefia.state.codec import RECORDS
lazy from nefia.state.records import Identity, TunnelPeer


def notes_on_vpn(setup: Setup, config: Config) -> list[str]:
    """Call it only while the cluster has not been upgraded."""
    tunnels = [each.name for each in config.services if isinstance(each, WireguardConfig)]
    notes = _on_addresses(config)
    if not tunnels:
        return notes
    notes += _on_undone_peers(setup)
    for service in tunnels:
        try:
            notes += _on_labels(setup, service) + _on_invitations(setup, service)
        except NefiaError as error:
            notes.append(f"nefia cannot tell whose the peers of {service} are: {error.message}.")
    return notes


def _on_addresses(config: Config) -> list[str]:
    """Name this node if it could not start a tunnel or a virtual IP, which 0.11.0 has not seen."""
    services = config.services if config.cluster.may_lead else ()
    clauses = []
    for each in services:
        with suppress(OSError, ValueError):  # The other checks report an unreadable file.
            if isinstance(each, WireguardConfig):
                for version in ip_versions(each, read_tunnel_file(each.config), services):
                    refusal = why_new_link_refuses(version)
                    clauses.append(refusal and clause(each, version, refusal))
            elif isinstance(each, AddressConfig):
                with closing(Netlink(NETLINK_ROUTE)) as netlink:
                    clauses.append(why_ipv6_is_refused(each, netlink))
    return [
        f"{MARK} {config.node_id} will be unfit to lead, since {each}."
        for each in dict.fromkeys(filter(None, clauses))
    ]


def _on_labels(setup: Setup, service: str) -> list[str]:
    peers = all_pages(setup, TunnelList(service=service), consistency="local").result.peers
    names = [it.name for it in peers if it.owner and not it.person and it.state == "active"]
    if not names:
        return []
    return [
        f"{MARK} the owner of these peers of {service} is only a label: {named(names)}. After the "
        "upgrade, nefia person suspend and remove exit with 1 while one of them works. Give each "
        "to its user with nefia person assign WHO NAME --keep-key, after nefia person add WHO and "
        "nefia person set WHO --group GROUP for a user who is not listed. Or clear its label with "
        "nefia tunnel set NAME --unset owner --keep-key."
    ]


def _on_invitations(setup: Setup, service: str) -> list[str]:
    asked = TunnelInvitations(service=service)
    invitations = all_pages(setup, asked, consistency="local").result.invitations
    names = [each.name for each in invitations if not each.replaces and _may_end(each)]
    if not names:
        return []
    return [
        f"{MARK} these invitations to {service} lack a group or a person: {named(names)}. The "
        "upgrade may revoke them, so send them again afterwards."
    ]


def _may_end(invitation: Invitation) -> bool:
    """See `state.migrations.lost_defaults`. Without a person, a guest is named after the device."""
    has_stand_in = invitation.person == Identity.local(invitation.name).id
    has_label = invitation.owner not in (None, invitation.person_name)
    return invitation.group_in_force == LOST or (has_stand_in and has_label)


def _on_undone_peers(setup: Setup) -> list[str]:
    """The `snapshot_records` of 0.10.0 has the peers too."""
    try:
        page = all_pages(setup, SnapshotRecords(), consistency="local").result
    except NefiaError as error:
        return [f"nefia cannot tell whether a restore has undone VPN peers: {error.message}."]
    records = (RECORDS.decode(b64decode(each)) for each in page.records)
    peers = (each for each in records if isinstance(each, TunnelPeer))
    names = sorted(f"{each.name} of {each.service}" for each in peers if each.is_undone)
    if not names:
        return []
    return [
        f"{MARK} a restore has undone these VPN peers: {named(names)}. After the upgrade, no "
        "restore brings them back. If you need them, first restore a snapshot that has them, or "
        "later add each with nefia tunnel add --public-key."
    ]
