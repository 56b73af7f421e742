"""The warnings and notices about a machine that forwards too much, or too little."""

from nefia.api.fields import Public
from nefia.api.remarks.remark import Impact, Notice
from nefia.api.remarks.tunnels import TunnelWarning
from nefia.base.container import how_to_turn_on


class ForwardingUnfiltered(Notice, tag="forwarding_unfiltered"):
    """The hub's machine forwards, nefia cannot limit that, and no firewall does."""

    headline = "neighbours can route IPv{version} through this machine"
    says = (
        "this machine forwards IPv{version} for the hub, and no firewall drops forwarded packets "
        "by default, so its neighbours can route through it too"
    )
    advice = (
        "if it has containers or a second network, give it such a firewall; nefia admits the "
        "tunnel in ufw, iptables and firewalld"
    )
    remedy = (
        "If the machine has containers or a second network, open nefia's ports, and enable ufw or "
        "firewalld."
    )
    version: int
    """4 or 6."""


class DockerFirewallOff(Notice, tag="docker_firewall_off"):
    """Docker runs, but has not made `FORWARD` drop by default, since forwarding was on already."""

    headline = "Docker's firewall is off"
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
    says = "{service}: peers are routed, but forwarding is off"
    remedy = (
        "Turn forwarding on for each server, and keep that in /etc/sysctl.d. `nefia why` "
        "names the sysctls."
    )
    impact = Impact.OUTAGE
    sysctls: Public[list[str]]
    """The settings that must be 1."""

    def actual_impact(self) -> Impact:
        is_only_ipv6 = all(each.startswith("net.ipv6.") for each in self.sysctls)
        return Impact.PARTIAL_OUTAGE if is_only_ipv6 else self.impact

    def advised(self) -> str:
        return how_to_turn_on(self.sysctls)


class OnlyHubReachesPeers(Notice, tag="tunnel_routes_not_forwarded"):
    """Networks are routed to peers, but the kernel does not forward. That may be intended."""

    says = "{service}: only the hub reaches the networks behind its peers"
    remedy = (
        "If other hosts need those networks, turn forwarding on for each server. `nefia "
        "why` names the sysctls."
    )
    service: Public[str]
    sysctls: Public[list[str]]

    def advised(self) -> str:
        return f"for other hosts, {how_to_turn_on(self.sysctls)}"
