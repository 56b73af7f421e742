"""Reads a tunnel's wg-quick file, and decides what a running tunnel takes from an edit."""

from collections.abc import Container
from pathlib import Path

import trio
from attrs import evolve

from nefia.config.tunnel.wg_quick import TunnelFile, WireguardPeer, read_tunnel_file

MAX_READS = 2
"""The most threads that wait for the tunnel's file at a time."""


class SettingsFile:
    """The file of one tunnel."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._reads = trio.CapacityLimiter(MAX_READS)

    async def read(self) -> TunnelFile:
        """Read the file in a thread, since a disk may hang. Raises OSError and ValueError."""
        hub = await trio.to_thread.run_sync(
            read_tunnel_file, self._path, abandon_on_cancel=True, limiter=self._reads
        )
        # A full disk leaves an empty file. wg-quick would bring up a tunnel without peers.
        if hub == TunnelFile():
            raise ValueError("is empty")
        return hub


def with_reloaded(in_force: TunnelFile, file: TunnelFile) -> TunnelFile:
    """Return `in_force` with what a reload takes from `file`, apart from the private key."""
    return evolve(in_force, peers=file.peers, reserved=file.reserved, former_keys=file.former_keys)


def changed_peers(
    file: TunnelFile, before: TunnelFile, found: Container[str]
) -> tuple[WireguardPeer, ...] | None:
    """Return the peers to serve after an edit, or None if they are the same.

    A file with a new mistake only revokes the keys that neither it nor the link has.
    """
    peers = file.peers
    if not {*file.peer_errors()} <= {*before.peer_errors()}:
        if evolve(file, peers=before.peers, reserved=before.reserved) != before:
            return None  # Even its [Interface] differs, so it may be no more than a fragment.
        kept = {peer.public_key for peer in peers}
        peers = tuple([p for p in before.peers if p.public_key in kept or p.public_key in found])
    return None if peers == before.peers else peers
