"""The warnings and notices about a tunnel's peers, their endpoints and their routes."""

from collections.abc import Collection
from heapq import nsmallest
from typing import Self

from nefia.api.fields import Public
from nefia.api.remarks.remark import Notice, StatusWarning
from nefia.base.text import MAX_LISTED_KEYS


class TunnelWarning(StatusWarning):
    """A warning whose sentence begins with the tunnel's name."""

    service: Public[str]

    def _says(self, clause: str) -> str:
        return f"{self.service}: {clause}"


class TunnelListWarning(TunnelWarning):
    """A warning about peers, routes or groups. There may be thousands, so only some are sent."""

    first: Public[list[str]]
    """The first items in alphabetical order."""
    count: int
    """The number of all items."""

    @classmethod
    def of(cls, service: str, items: Collection[str]) -> list[Self]:
        """Return one warning about all the items, or none if there are no items."""
        return [cls(service, nsmallest(MAX_LISTED_KEYS, items), len(items))] if items else []

    def _says(self, clause: str) -> str:
        more = f" and {self.count - len(self.first)} more" if self.count > len(self.first) else ""
        return super()._says(", ".join(map(clause.format, self.first)) + more)


class PeersNotSet(TunnelWarning, tag="tunnel_peers_not_set"):
    """`wg` or `ip` fails, so changes of the peers do not reach the hub."""

    says = "{service}: its peers cannot be set: {error}"
    step = (
        "repair the cause on the leader. If a change of the peers cannot wait, move the hub with "
        "`nefia cluster transfer-leader`"
    )
    error: str


class PeersLeftOut(TunnelListWarning, tag="tunnel_peers_left_out"):
    """The hub cannot serve some peers, or not at all of their addresses."""

    headline = "{service}: some peers are left out"
    step = (
        "see `nefia tunnel list`, and correct those peers. If a peer is no longer in use, remove "
        "it instead"
    )
    scope = "cluster"

    def fact(self) -> str:
        return self._says("{}")


class EndpointsUnresolved(TunnelListWarning, tag="tunnel_endpoints_unresolved"):
    """The host names of some peers cannot be resolved."""

    headline = "{service}: the endpoint of a peer cannot be resolved"
    step = (
        "correct the host name in each of those peers' endpoints, or repair the leader's name "
        "servers"
    )
    scope = "cluster"
    first: list[str]
    """The first of the endpoints. Its name may lead to somebody's home, so alerts hide it."""

    def fact(self) -> str:
        return self._says("the endpoint {} cannot be resolved")


class RoutesMissing(TunnelListWarning, tag="tunnel_routes_missing"):
    """Some networks of peers cannot be routed into the tunnel."""

    headline = "{service}: a network cannot be routed into the tunnel"
    step = (
        "look for another route to that network with `ip route` on the leader. If nothing needs "
        "that route, remove it. Otherwise change the peer's networks"
    )

    def fact(self) -> str:
        return self._says("{} cannot be routed into the tunnel")


class NatMissing(TunnelWarning, tag="tunnel_lacks_nat"):
    """The kernel cannot protect the hub's `source` from a masquerade rule."""

    says = "{service}: a masquerade rule would override the tunnel's source"
    step = "load the kernel module nft_nat on each server"


class SourceMissing(TunnelWarning, tag="tunnel_source_missing"):
    """Clients use an IP version for which `source` has no address, and may be cut off."""

    headline = "{service}: IPv{ip_version} clients may be cut off"
    says = (
        "{service}: its source has no IPv{ip_version} address, so clients that use "
        "IPv{ip_version} ({peers}) may not connect, or not follow a failover"
    )
    step = "make the tunnel's `source` a list with a virtual IP of each IP version"
    scope = "cluster"
    ip_version: int
    peers: Public[str]
    """The first of their names, in words."""


class TunnelNeedsRestart(TunnelWarning, tag="tunnel_needs_restart"):
    """The tunnel's file has changes that a reload cannot apply."""

    says = "{service}: the changes in [Interface] need a restart"
    step = "when a short interruption is acceptable, run `nefia service restart {service}`"


class PeersCorrected(Notice, tag="tunnel_peers_corrected"):
    """In the last hour, nefia has undone a change by wg that the tunnel's file did not have."""

    headline = "{service}: nefia has undone a change by wg"
    step = "to change peers, edit the tunnel's file or use `nefia tunnel`"
    service: Public[str]
    removed: str
    """The peers that nefia has taken out again, or ""."""
    restored: str
    """The peers that nefia has put back or reset, or ""."""

    def fact(self) -> str:
        done = []
        if self.removed:
            done.append(f"removed {self.removed}")
        if self.restored:
            done.append(f"restored {self.restored}")
        return f"{self.service}: nefia has undone a change by wg, and {', and '.join(done)}"


class EndpointsNotKept(TunnelWarning, tag="tunnel_endpoints_not_kept"):
    """The next hub will not know where some peers are."""

    headline = "{service}: idle devices may have to reconnect after a failover"
    says = "{service}: idle devices may have to reconnect, since {problem}"
    step = (
        "repair the cause on the leader. Until then, idle devices may have to reconnect by "
        "themselves after a failover"
    )
    scope = "cluster"
    problem: Public[str]


class TunnelsNearlyFull(TunnelWarning, tag="tunnels_nearly_full"):
    """The tunnels have used most of a limit on peers."""

    says = "{service}: the tunnels have {count} of at most {limit} {what}"
    step = (
        "look for unused peers with `nefia tunnel list`. If a peer is no longer in use, remove it "
        "with `nefia tunnel remove`"
    )
    scope = "cluster"
    count: int
    limit: int
    what: Public[str]
    """What is counted in `count` and `limit`, in words."""


class FileNamesLockedOut(Notice, tag="tunnel_file_names_locked_out"):
    """A tunnel's file still has peers that are removed or have expired."""

    headline = "a tunnel's file still names removed peers"
    says = "{file} still names {peers}: they are removed or expired, so no hub admits them"
    step = "when convenient, take those peers out of the file, and run `nefia config push`"
    file: Public[str]
    peers: Public[str]
    """The first of their names, in words."""
