"""The notices about a machine that forwards for more than the hub's devices."""

from __future__ import annotations

from nefia.api.remarks.remark import Notice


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

    remedy = (
        "Remove net.ipv4.ip_forward from /etc/sysctl.d. On a container's host, "
        "scripts/prepare-host removes the line that it wrote before 0.6. Then reboot, or run "
        "iptables -P FORWARD DROP. If the machine routes anything else, first accept that."
    )
    in_container: bool
    """Whether nefia runs in a container, whose host `prepare-host` has prepared."""

    def __str__(self) -> str:
        first = "See to it that no file in /etc/sysctl.d sets net.ipv4.ip_forward"
        if self.in_container:
            first = "On the host, run this version's scripts/prepare-host"
        return (
            "Docker's firewall is off, since forwarding was on before Docker started. Neighbours "
            "may reach containers' unpublished ports, and this machine's other networks. "
            f"{first}. Then reboot, or run iptables -P FORWARD DROP"
        )
