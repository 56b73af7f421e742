"""Remembers that somebody has changed a link's peers with wg, and what the hub has undone."""

import math
from collections.abc import Collection, Iterator, Mapping

import structlog

from nefia.api.remarks.tunnels import PeersCorrected
from nefia.base.clock import NodeClock
from nefia.base.text import listed
from nefia.config.tunnel.wg_quick import WireguardPeer, name_for
from nefia.hub.link.device import PeerStatus, is_as_told

EDIT_SECONDS = 600.0
"""How long after a change with wg the file is watched, since people may edit it afterwards."""
NOTICE_SECONDS = 3600.0

_log = structlog.get_logger("nefia.services")


class Corrections:
    """The corrections of one tunnel since its start."""

    def __init__(self, service: str, clock: NodeClock) -> None:
        self._service = service
        self._clock = clock
        self._changed_at = self._undone_at = -math.inf
        self._last: PeersCorrected | None = None

    def expects_edit(self, changed: Collection[str]) -> bool:
        """Note the keys that are `changed` now, and return whether the file may explain them."""
        now = self._clock.now()
        if changed:
            self._changed_at = now
        return now < self._changed_at + EDIT_SECONDS

    def report(
        self,
        changed: Collection[str],
        found: Mapping[str, PeerStatus],
        wanted: Mapping[str, WireguardPeer],
    ) -> None:
        """Log the `changed` peers that the hub has reset from what it `found` to `wanted`."""
        undone = sorted(key for key in changed if not is_as_told(wanted.get(key), found.get(key)))
        if not undone:
            return
        removed = [name_for(key) for key in undone if key not in wanted]
        restored = [wanted[key].name for key in undone if key in wanted]
        self._last = PeersCorrected(self._service, listed(removed), listed(restored))
        self._undone_at = self._clock.now()
        _log.warning("peers_corrected", **self._last.data())

    def notices(self) -> Iterator[PeersCorrected]:
        if self._last is not None and self._clock.now() < self._undone_at + NOTICE_SECONDS:
            yield self._last
