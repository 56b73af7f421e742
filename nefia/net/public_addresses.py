"""Keeps a cluster without mTLS away from public addresses, from which anybody could take part.

The members that a node had before this rule are *older*, and may use any address: an upgrade must
not split the cluster. Such a member is known by the random id of its data directory, since NAT or
a second link can give it another source address than the one that it advertises.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal

from nefia.base.text import is_public

Side = Literal["dialled", "accepted"]


class PublicAddresses:
    """Allows every address until `refuse_except` is called."""

    def __init__(self) -> None:
        self._older: Mapping[str, str] | None = None
        self._in_use: dict[tuple[str, Side], str] = {}
        """The public address of the latest connection to or from each older member."""

    def refuse_except(self, older: Mapping[str, str]) -> None:
        """`older` has the id of each such member's data directory, by its node id."""
        self._older = older

    def may_dial(self, host: str, node_id: str) -> bool:
        """Tell whether a hello may go there. `admit` then judges who answers."""
        return self._older is None or node_id in self._older or not is_public(host)

    def admit(self, ip: str, node_id: str, instance_id: str, side: Side) -> bool:
        """Tell whether a handshake with this node may succeed, and remember its address if so."""
        if self._older is None:
            return True
        if not is_public(ip):
            self._in_use.pop((node_id, side), None)
            return True
        if self._older.get(node_id) != instance_id:
            return False
        self._in_use[node_id, side] = ip
        return True

    def admits_datagram(self, ip: str) -> bool:
        return self._older is None or not is_public(ip) or ip in self._in_use.values()

    def in_use(self) -> dict[str, str]:
        """Return the public address of each older member that has last used one."""
        return {node_id: ip for (node_id, _), ip in sorted(self._in_use.items())}


def refusal(ip: str, node_id: str) -> str:
    """Say why the node `node_id` has refused this address."""
    return (
        f"{ip} is a public address, which {node_id} refuses without mTLS; use private addresses, "
        "or set up mTLS (docs/operate/certificates.md#public-addresses)"
    )
