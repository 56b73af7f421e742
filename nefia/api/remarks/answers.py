"""The leader's warnings about what its clients get no answer from."""

from nefia.api.fields import HIDDEN, Public
from nefia.api.remarks.dns import UpstreamsFail
from nefia.api.remarks.remark import Impact, Notice, StatusWarning


def _with_cause(fact: str, why: str) -> str:
    return f"{fact}; {why}" if why else fact


class DevicesSilent(StatusWarning, tag="tunnel_devices_silent"):
    """The hub runs, but hears no device. The devices that were connected fell silent together,
    which points to a fault between them and the hub. The warning ends as soon as one device
    connects."""

    scope = "cluster"
    impact = Impact.SUSPECTED_OUTAGE
    lasts_seconds = 0.0
    headline = "{service}: no device is heard any more"
    step = (
        "check the internet connection, whether the router still forwards the tunnel's port, and "
        "the switch port of {leader}. The devices may also just have been switched off together"
    )
    service: Public[str]
    leader: Public[str]
    """The node on which the hub runs."""
    devices: int
    """How many devices were connected just before."""
    after_move: bool
    """True if no device has connected since the tunnel started on that node. Its switch port or
    hypervisor may then drop the virtual IP."""

    def fact(self) -> str:
        if self.after_move:
            return (
                f"{self.service}: no device has connected since the hub started on {self.leader}, "
                f"although it had {self.devices} just before"
            )
        return (
            f"{self.service}: {self.devices} devices fell silent together, and no device is heard "
            "any more"
        )

    def chosen_step(self) -> str:
        if self.after_move:
            return (
                "check whether that node's switch port or hypervisor drops the virtual IP. "
                "Meanwhile, `nefia cluster transfer-leader` moves the hub away"
            )
        return self.step


class RemoteDevicesSilent(Notice, tag="tunnel_remote_devices_silent"):
    """Nearly all devices outside the site fell silent together, while another device was still
    heard. A device is outside unless its endpoint is private, or in one of the leader's networks.
    """

    headline = "{service}: {devices} devices outside the site have gone silent"
    step = (
        "try to connect from outside, as with a phone on its mobile network. If that works, this "
        "notice ends. If not, check the internet connection, the public name, and whether the "
        "router still forwards the tunnel's UDP port to the virtual IP"
    )
    alerts = True
    scope = "cluster"
    impact = Impact.SUSPECTED_OUTAGE
    service: Public[str]
    devices: int
    """How many devices outside the site have gone silent."""
    still_heard: int
    """How many devices outside the site were still heard then."""
    after_move: bool
    """True if the silent devices have not followed a move of the hub."""

    def fact(self) -> str:
        what = "have not followed the hub's move" if self.after_move else "fell silent together"
        count = f"{self.devices} of {self.devices + self.still_heard}"
        return (
            f"{self.service}: {count} devices outside the site {what}; either the way from the "
            "internet to the hub is broken, or they were switched off at the same time"
        )


class NetworkSilent(StatusWarning, tag="tunnel_network_silent"):
    """Several devices try again and again to reach hosts of a network. Nothing there answers a new
    connection, or nothing but DNS."""

    scope = "cluster"
    impact = Impact.PARTIAL_OUTAGE
    needs_traffic = True
    subject_fields = ("service", "target")
    headline = "{service}: its clients get no answer from {target}"
    step = "run `nefia tunnel test` with a host of that network, and check the step that fails"
    service: Public[str]
    target: Public[str]
    """The network. `0.0.0.0/0` and `::/0` stand for the addresses outside all other networks."""
    why: str
    """The cause, or empty if none is known."""

    def fact(self) -> str:
        where = self.target
        if where.endswith("/0"):
            where = f"the internet or other distant networks ({where})"
        return _with_cause(f"{self.service}: its clients get no answer from {where}", self.why)


class NameServerSilent(StatusWarning, tag="tunnel_name_server_silent"):
    """A name server that clients are given answers none of their repeated queries."""

    says = "{service}: the name server {address} answers none of its clients"
    scope = "cluster"
    impact = Impact.PARTIAL_OUTAGE
    needs_traffic = True
    subject_fields = ("service", "address")
    follows_from = (NetworkSilent.code(), UpstreamsFail.code())
    step = (
        "check that the name server runs, and that the leader reaches it. `nefia tunnel test` "
        "shows the step that fails"
    )
    service: Public[str]
    address: Public[str]
    why: Public[str]
    """The cause, or empty if none is known."""

    def fact(self) -> str:
        return _with_cause(super().fact(), self.why)


class HandshakesUnanswered(StatusWarning, tag="tunnel_handshakes_fail"):
    """Two known devices send to the hub's port, and no device gets through to the tunnel or
    completes a handshake."""

    scope = "cluster"
    impact = Impact.OUTAGE
    needs_traffic = True
    headline = "{service}: the packets of its clients are lost"
    says = (
        "{service}: its clients send packets to UDP port {port}, but those or the replies are lost"
    )
    step = (
        "open UDP port {port} in the leader's firewall. If it is open, check `rp_filter` and the "
        "route back to the devices"
    )
    service: Public[str]
    port: int
    why: str
    """The cause, or empty if none is known."""

    def fact(self) -> str:
        return _with_cause(super().fact(), self.why)

    def chosen_step(self) -> str:
        return self.step if self.why in ("", HIDDEN) else "repair that cause on the leader"


class HostsSilent(Notice, tag="tunnel_hosts_silent"):
    """A network answers nobody, but too few devices have tried too seldom to tell an outage."""

    headline = "{service}: a client gets no answer from some hosts"
    step = "unless those hosts are switched off, run `nefia tunnel test`"
    impact = Impact.LIMITATION
    says = (
        "{service}: at least one client gets no answer from {hosts}; it is not yet clear whether "
        "that is an outage"
    )
    service: Public[str]
    hosts: str
    """The first of their addresses, in words."""


class NotWatched(Notice, tag="tunnel_answers_not_watched"):
    """The kernel refuses the table that counts the clients' questions and answers."""

    headline = "{service}: nefia cannot tell whether its clients get answers"
    step = "run `modprobe -a nf_tables nft_limit` on the leader"
    says = (
        "{service}: nefia cannot tell whether its clients get answers, since nftables refuses: "
        "{error}"
    )
    service: Public[str]
    error: str
