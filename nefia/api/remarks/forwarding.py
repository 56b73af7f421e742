"""The warnings and notices about a machine that forwards too much, or too little."""

from nefia.api.fields import Public
from nefia.api.remarks.remark import Impact, Notice
from nefia.api.remarks.tunnels import TunnelWarning
from nefia.base.container import how_to_turn_on, is_container

_THEN_REBOOT = (
    "When that machine can be spared, reboot it. If it routes nothing else, `iptables -P FORWARD "
    "DROP` does as well"
)


class ForwardingUnfiltered(Notice, tag="forwarding_unfiltered"):
    """The hub's machine forwards, nefia cannot limit that, and no firewall does."""

    headline = "neighbours can route IPv{version} through this machine"
    says = (
        "this machine forwards IPv{version} for the hub, and no firewall drops forwarded packets "
        "by default, so its neighbours can route through it too"
    )
    step = (
        "if it has containers or a second network, open nefia's ports, and give it such a "
        "firewall; nefia admits the tunnel in ufw, iptables and firewalld"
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
    step = f"see to it that no file in /etc/sysctl.d sets net.ipv4.ip_forward. {_THEN_REBOOT}"
    in_container: bool
    """Whether nefia runs in a container, on whose host `scripts/prepare-host` wrote that line
    before 0.6. Running it again takes the line out."""

    def chosen_step(self) -> str:
        if self.in_container:
            return f"on the host, run this version's `scripts/prepare-host`. {_THEN_REBOOT}"
        return self.step


class ForwardingOff(TunnelWarning, tag="tunnel_forwarding_off"):
    """The hub is a gateway, by its setting or its hooks, but the kernel does not forward."""

    headline = "{service}: forwarding is off"
    says = "{service}: peers are routed, but forwarding is off"
    step = "set {sysctls} to 1 on each server, and keep that in /etc/sysctl.d"
    impact = Impact.OUTAGE
    sysctls: Public[list[str]]
    """The settings that must be 1."""

    def actual_impact(self) -> Impact:
        is_only_ipv6 = all(each.startswith("net.ipv6.") for each in self.sysctls)
        return Impact.PARTIAL_OUTAGE if is_only_ipv6 else self.impact

    def chosen_step(self) -> str:
        return "{on_host}" if is_container() else self.step

    @property
    def on_host(self) -> str:
        return how_to_turn_on(self.sysctls)


class OnlyHubReachesPeers(Notice, tag="tunnel_routes_not_forwarded"):
    """Networks are routed to peers, but the kernel does not forward. That may be intended."""

    says = "{service}: only the hub reaches the networks behind its peers"
    step = "for other hosts, set {sysctls} to 1 on each server"
    service: Public[str]
    sysctls: Public[list[str]]

    def chosen_step(self) -> str:
        return "for other hosts, {on_host}" if is_container() else self.step

    @property
    def on_host(self) -> str:
        return how_to_turn_on(self.sysctls)
