"""Debian's firewalls, and how an operator starts, reloads and stops each."""

from attrs import frozen

from tests.lab.tunnels import PORT

INSTALL = (
    "apt-get install --yes --no-install-recommends nftables iptables ufw firewalld docker.io "
    "busybox && systemctl disable nftables ufw firewalld docker docker.socket containerd"
)
OPEN = 22
CLOSED = 8080
"""Ports of the hub itself. ufw and firewalld are told to admit only the first."""
PORTS = ("9700/tcp", "9700/udp", f"{PORT}/udp", f"{OPEN}/tcp")
UFW = "".join(f"ufw allow {port}; " for port in PORTS) + "ufw --force enable"
ALTERNATIVE = "for t in iptables ip6tables; do update-alternatives --set $t /usr/sbin/$t-{}; done"
DROP = "iptables -P FORWARD DROP"
"""Docker does this itself at its first start. At a later one, it finds forwarding on."""


@frozen
class Firewall:
    start: str
    reload: str
    stop: str
    guards_hub: bool = False
    """It closes the hub's own ports."""


FIREWALLS = {
    "nftables": Firewall(
        "systemctl start nftables", "systemctl reload nftables", "systemctl stop nftables"
    ),
    "ufw": Firewall(UFW, "ufw reload", "ufw disable", guards_hub=True),
    "firewalld": Firewall(
        f"firewall-offline-cmd -q {' '.join(f'--add-port={port}' for port in PORTS)}; "
        "systemctl start firewalld && firewall-cmd --add-port=4711/tcp",
        "firewall-cmd --reload",
        "systemctl stop firewalld",
        guards_hub=True,
    ),
    "docker": Firewall(
        f"systemctl start docker && {DROP}",
        "systemctl restart docker",
        "systemctl stop docker.socket docker && iptables -P FORWARD ACCEPT",
    ),
    "ufw-legacy": Firewall(
        f"{ALTERNATIVE.format('legacy')}; {UFW}",
        "ufw reload",
        f"ufw disable; {ALTERNATIVE.format('nft')}",
        guards_hub=True,
    ),
}
