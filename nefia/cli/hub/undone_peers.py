"""Names, for `config check`, the peers that only a restore by 0.10.0 could still bring back."""

from base64 import b64decode

from nefia.api.cluster import SnapshotRecords
from nefia.base.errors import NefiaError
from nefia.cli.framework import Setup
from nefia.cli.hub.forwarding_steps import MARK
from nefia.cli.old_daemon import status_before_upgrade
from nefia.cli.paging import all_pages
from nefia.cli.snapshot import named
lazy from nefia.config import Config
lazy from nefia.config.schema.services import WireguardConfig
lazy from nefia.state.codec import RECORDS
lazy from nefia.state.records import TunnelPeer


def notes_on_undone_peers(setup: Setup, config: Config) -> list[str]:
    """Ask the daemon that has not been upgraded yet. Its `snapshot_records` has the peers too."""
    has_tunnel = any(isinstance(each, WireguardConfig) for each in config.services)
    if not has_tunnel or status_before_upgrade(setup) is None:
        return []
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
