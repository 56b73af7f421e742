"""The hooks of a tunnel, on a machine whose only link is ens18, with the altname enp0s18."""

import socket

import pytest

from nefia.config.schema.services import WireguardConfig
from nefia.config.validation.hook_links import missing_links

NAT = "iptables -t nat -A POSTROUTING -o {} -j MASQUERADE".format


@pytest.fixture
def missing(tmp_path, monkeypatch):
    def index_of(name):
        if name not in ("ens18", "enp0s18"):
            raise OSError("no interface with this name")
        return 2

    def missing(hook):
        file = tmp_path / "wg0.conf"
        file.write_text(f"[Interface]\nPrivateKey = {'A' * 43}=\nPostUp = {hook}\n")
        tunnel = WireguardConfig(name="vpn", config=file)
        return [each.interface for each in missing_links("n1", [tunnel])]

    monkeypatch.setattr(socket, "if_nameindex", lambda: [(1, "lo"), (2, "ens18")])
    monkeypatch.setattr(socket, "if_nametoindex", index_of)
    return missing


@pytest.mark.parametrize(
    "hook",
    [
        f"iptables -A FORWARD -i %i -j ACCEPT; {NAT('eth0')}; ",
        f"sysctl -w net.ipv4.ip_forward=1 && sudo {NAT('eth0')}",
        f"iptables -t nat -C POSTROUTING -o eth0 -j MASQUERADE >/dev/null 2>&1 || {NAT('eth0')}",
        "iptables -A FORWARD -i %i -j ACCEPT; iptables -A FORWARD -i eth0 -j ACCEPT",
        "/usr/sbin/ip6tables-legacy -A FORWARD --in-interface='eth0'",
        'nft add rule ip nat out oifname "eth0" masquerade',
        """nft 'add rule ip nat out iifname "%i" oif "eth0" masquerade'""",
        "iptables -A INPUT -i lo -j ACCEPT; iptables -A INPUT -i eth0 -j ACCEPT",
        "ip link add link eth0 name v5 type vlan id 5; ip link set dev v5 up",
        "ip link add dev vx0 type vxlan id 1 dev eth0",
        f"{NAT('eth0')} # don't remove",
        "ufw route allow in on wg0 out on eth0",
        "ip -6 neigh add proxy 2001:db8::2 dev eth0",
        "tc qdisc add dev ens18 root cake; tc qdisc add dev eth0 root cake",
        "sysctl -w net.ipv4.conf.eth0.proxy_arp=1",
    ],
)
def test_a_plain_form_is_found(missing, hook):
    assert missing(hook) == ["eth0"]
    assert missing(hook.replace("eth0", "ens18")) == []


@pytest.mark.parametrize(
    "hook",
    [
        NAT("eth+"),
        NAT("$UPLINK"),
        NAT("$(ip -o route show default | cut -d' ' -f5)"),
        f"{NAT('eth0')}\nPostUp = {NAT('ens18')}",
        f"if [ -e /sys/class/net/eth0 ]; then {NAT('eth0')}; fi",
        f"echo {NAT('eth0')}",
        "iptables -t nat -A POSTROUTING ! -o docker0 -j MASQUERADE",
        "iptables -A FORWARD -m comment --comment 'was -o eth0 once'",
        """nft 'add rule a b oifname != "eth0" iifname "en*" oifname vmap @m oif 2'""",
        "ip route add 10.0.0.0/8 dev eth0 || true",
        "ip link add vx0 type vxlan id 1; ip address add 10.0.0.1/24 dev vx0",
        "ip -n inner route add default dev eth0",
        "sysctl -w net.ipv6.conf.all.forwarding=1",
        "sudo",
    ],
)
def test_a_hook_that_may_work_is_left_alone(missing, hook):
    assert missing(hook) == []


def test_an_altname_does_for_a_route_but_not_for_a_rule(missing):
    assert missing("ip route add 10.0.0.0/8 dev enp0s18") == []
    assert missing(NAT("enp0s18")) == ["enp0s18"]
