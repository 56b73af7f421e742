"""The warnings and notices about a machine that forwards too much, or too little."""

from __future__ import annotations

from nefia.api.fields import Public
from nefia.api.remarks.remark import Impact, Notice
from nefia.api.remarks.tunnels import TunnelWarning
from nefia.base.container import how_to_turn_on


class ForwardingUnfiltered(Notice, tag="forwarding_unfiltered"):
    """nefia or `prepare-host` has turned forwarding on, and no firewall drops by default."""

    says = (
        "this machine forwards IPv{version} for the hub, and no firewall drops forwarded packets "
        "by default, so its neighbours can route through it too. If it has containers or a second "
        "network, give it such a firewall; nefia admits the tunnel in ufw, iptables and firewalld"
    )
    remedy = (
        "Nothing, if the machine has one network and no containers. Otherwise enable ufw or "
        "firewalld, after you have opened nefia's ports."
    )
    version: int
    """4 or 6."""


class DockerFirewallOff(Notice, tag="docker_firewall_off"):
    """Docker runs, but has not made `FORWARD` drop by default, since forwarding was on already."""

    says = (
        "Docker's firewall is off, since forwarding was on before Docker started. Neighbours may "
        "reach containers' unpublished ports, and this machine's other networks"
    )
    remedy = (
        "Check that no file in /etc/sysctl.d sets net.ipv4.ip_forward. On a container's host, "
        "`scripts/prepare-host` takes out the line that it wrote before 0.6. When that machine can "
        "be spared, reboot it. If it routes nothing else, `iptables -P FORWARD DROP` does as well."
    )
    in_container: bool
    """Whether nefia runs in a container, whose host `prepare-host` has prepared."""

    def advised(self) -> str:
        first = "see to it that no file in /etc/sysctl.d sets net.ipv4.ip_forward"
        if self.in_container:
            first = "on the host, run this version's scripts/prepare-host"
        return (
            f"{first}. When this machine can be spared, reboot it. If it routes nothing else, "
            "iptables -P FORWARD DROP does as well"
        )


class ForwardingOff(TunnelWarning, tag="tunnel_forwarding_off"):
    """The hub is a gateway, by its setting or its hooks, but the kernel does not forward."""

    headline = "{service}: forwarding is off"
    remedy = (
        "Set the sysctls that `nefia cluster status` names to 1 on each server, and keep them in "
        "/etc/sysctl.d."
    )
    impact = Impact.OUTAGE
    sysctls: Public[list[str]]
    """The settings that must be 1."""

    def __str__(self) -> str:
        step = how_to_turn_on(self.sysctls)
        return self._says(f"peers are routed, but forwarding is off ({step})")

    def actual_impact(self) -> Impact:
        is_only_ipv6 = all(each.startswith("net.ipv6.") for each in self.sysctls)
        return Impact.PARTIAL_OUTAGE if is_only_ipv6 else self.impact


class OnlyHubReachesPeers(Notice, tag="tunnel_routes_not_forwarded"):
    """Networks are routed to peers, but the kernel does not forward. That may be intended."""

    service: Public[str]
    sysctls: Public[list[str]]

    def __str__(self) -> str:
        return (
            f"{self.service}: only the hub reaches the networks behind its peers; for other hosts, "
            f"{how_to_turn_on(self.sysctls)}"
        )
