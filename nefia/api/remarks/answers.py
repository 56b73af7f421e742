"""The leader's warnings about what its clients get no answer from."""

from __future__ import annotations

from nefia.api.remarks.remark import Notice, StatusWarning

_NEXT_STEP = "nefia tunnel test shows the step that fails"


class NetworkSilent(StatusWarning, tag="tunnel_network_silent"):
    """Two devices get no answer from two hosts of a network, and nothing else there answers, or
    nothing but DNS."""

    service: str
    target: str
    """The network. `0.0.0.0/0` and `::/0` stand for the addresses outside all other networks."""
    why: str
    """The cause, or empty if none is known."""

    def __str__(self) -> str:
        where = self.target
        if where.endswith("/0"):
            where = f"the internet or other distant networks ({where})"
        return f"{self.service}: its clients get no answer from {where}; {self.why or _NEXT_STEP}"


class NameServerSilent(StatusWarning, tag="tunnel_name_server_silent"):
    """A name server that clients are given answers none of their queries."""

    service: str
    address: str
    why: str
    """The cause, or empty if none is known."""

    def __str__(self) -> str:
        advice = f"it may be down or out of reach, and {_NEXT_STEP}"
        return (
            f"{self.service}: the name server {self.address} answers none of its clients; "
            f"{self.why or advice}"
        )


class HandshakesUnanswered(StatusWarning, tag="tunnel_handshakes_fail"):
    """Two known devices send to the hub's port, and no device gets through to the tunnel or
    completes a handshake."""

    service: str
    port: int
    why: str
    """The cause, or empty if none is known."""

    def __str__(self) -> str:
        advice = "check whether a firewall, rp_filter or a wrong route drops them"
        return (
            f"{self.service}: its clients send packets to UDP port {self.port}, but those or the "
            f"replies are lost; {self.why or advice}"
        )


class HostsSilent(Notice, tag="tunnel_hosts_silent"):
    """A network answers nobody, but too few devices or hosts have waited to tell an outage."""

    says = (
        "{service}: at least one client gets no answer from {hosts}; it is not yet clear whether "
        "that is an outage"
    )
    service: str
    hosts: str
    """The first of their addresses, in words."""


class NotWatched(Notice, tag="tunnel_answers_not_watched"):
    """The kernel refuses the table that counts the clients' questions and answers."""

    says = (
        "{service}: nefia cannot tell whether its clients get answers, since nftables says: "
        "{error}; run modprobe -a nf_tables nft_limit"
    )
    service: str
    error: str
