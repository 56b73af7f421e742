"""The steps of a restore as older releases have made them. Their entries still have to apply."""

from msgspec.structs import replace

from nefia.state import restore
from nefia.state.commands import RestoreTunnelPeers, RestoreTunnelPeersV3, RestoreTunnelPeersV4
from nefia.state.records import TunnelPeer
from nefia.state.tunnels.validation import MAX_NETWORKS_TO_REMOVE


def steps(restore_id, records, term, level=2):
    """Use no command above `level`, unless a record needs it."""
    begin, *parts, end = restore.steps(restore_id, records, term, "fill")
    kinds = {type(each) for each in parts}
    # Even an empty part said by which level's rules the restore ends.
    if not kinds & {RestoreTunnelPeersV3, RestoreTunnelPeersV4}:
        parts.append(RestoreTunnelPeersV3(restore_id, 0, ()))
    if level >= 4 and RestoreTunnelPeersV4 not in kinds:
        parts.append(RestoreTunnelPeersV4(restore_id, 0, ()))
    of_peers = [each for each in parts if type(each) is RestoreTunnelPeersV3]
    if level < 3 and _fit_level_2(of_peers):
        parts = [*filter(None, map(_at_level_2, parts))]
    yield begin
    for number, part in enumerate(parts):
        yield replace(part, number=number)
    yield replace(end, parts=len(parts), keeps_last_rights=level >= 11, vpn=None)


def _fit_level_2(parts):
    peers = [peer for part in parts for peer in part.peers]
    networks = sum(max(len(peer.allowed_ips), 1) for peer in peers)
    is_newer = any(part.disabled for part in parts) or any(map(TunnelPeer.level_of_values, peers))
    return networks <= MAX_NETWORKS_TO_REMOVE and not is_newer


def _at_level_2(part):
    if type(part) is not RestoreTunnelPeersV3:
        return part
    return RestoreTunnelPeers(part.restore_id, part.number, part.peers) if part.peers else None
