"""A hub's hooks under the shipped units, and its clients of both IP versions."""

from tests.lab.machines.images import INSTALL
from tests.lab.manual_hub import SERVICES, TUNNEL, ManualHub
from tests.lab.procedures import (
    PUSH,
    VIRTUAL_IP,
    edit,
    follower,
    form_cluster,
    lead_with,
    status_of,
)
from tests.lab.site import Site
from tests.lab.tunnels import HUB_IN_TUNNEL, PORT, reaches
from tests.waiting import at_leisure

HOOKS = """\
DNS = 192.0.2.53
PostUp = ufw route allow in on %i out on eth0
PostUp = echo up >> /var/log/hooks.log
PostUp = (sleep 1; echo late && echo late >> /var/log/hooks.log) &
PostUp = tc qdisc show dev %i; systemctl start dbus; logger up
PostUp = systemd-run --wait --pipe --collect ip netns add vpn
PreDown = ufw route delete allow in on %i out on eth0
PostDown = systemd-run --wait --pipe --collect ip netns del vpn
"""
VIRTUAL_IPV6 = "fd99::10"
ROUTER = """
table inet router {
    chain in {
        type filter hook input priority 0; iif eth0 meta l4proto udp ct state != established drop;
    }
}
"""


def test_the_hooks_of_wg_quick_work_in_the_sandbox(site: Site, hub: ManualHub, timeouts):
    """Some need the remedy that the manual gives."""
    machine = site.add_machine()
    machine.type(f"{INSTALL} ufw openresolv")
    machine.type(f"ufw allow {PORT}/udp && ufw logging off && ufw --force enable")
    machine.type("rm -f /etc/resolv.conf; echo nameserver 192.0.2.1 > /etc/resolv.conf")
    hub.configure(timeouts)
    file = machine.root / TUNNEL
    file.write_text(file.read_text().replace("[Interface]\n", f"[Interface]\n{HOOKS}"))
    form_cluster(machine)
    log = machine.root / "var/log/hooks.log"
    at_leisure(lambda: log.exists() and log.read_text() == "up\nlate\n", "the hooks have run")
    hub.connect()
    look = "ufw status; ip netns; cat /etc/resolv.conf"
    signs = ("ALLOW FWD", "vpn", "192.0.2.53")
    said = machine.type(look)
    assert all(sign in said for sign in signs)
    machine.type("runuser -u nobody -- cat /etc/resolv.conf")
    machine.type("nefia service stop wg0")
    said = machine.type(look)
    assert not any(sign in said for sign in signs)
    assert "192.0.2.1" in said


def test_an_idle_ipv6_client_follows_a_switchover(site: Site, hub: ManualHub, timeouts):
    """The client is behind a stateful firewall.

    It is the only one, since Debian 13's wireguard-go misaddresses IPv6 once it has sent IPv4.
    """
    for n in (1, 2, 3):
        site.add_machine().host.run("ip", "address", "add", f"fd99::{n}/64", "dev", "eth0")
    both = f'addresses: [{VIRTUAL_IP}/24, "{VIRTUAL_IPV6}/64"]'
    hub.configure(timeouts, SERVICES.replace(f"address: {VIRTUAL_IP}/24", both))
    form_cluster(*site.machines)
    site.healthy()
    first = site.machines[0]
    client = site.add_host(101)
    file = site.directory / "wg0.conf"
    client.run("ip", "address", "add", "fd99::101/64", "dev", "eth0")
    client.run("nft", ROUTER)
    first.type("nefia tunnel add phone --output /root/phone.conf")
    text = (first.root / "root/phone.conf").read_text().replace("PersistentKeepalive", "#")
    file.write_text(text.replace(f"{VIRTUAL_IP}:", f"[{VIRTUAL_IPV6}]:"))
    client.run("wg-quick", "up", str(file))
    # The wireguard-go of Debian 13 answers from the machine's own address.
    client.run("ping", "-c1", "-W10", HUB_IN_TUNNEL, check=False)
    at_leisure(
        lambda: "no IPv6 address" in str(status_of(site.leader())), "status names the client"
    )
    sources = f'source: [{VIRTUAL_IP}, "{VIRTUAL_IPV6}"]'
    edit(first, f"source: {VIRTUAL_IP}", sources)
    first.type(PUSH)
    target = follower(site)
    at_leisure(lambda: reaches(client, HUB_IN_TUNNEL, seconds=1), "the client is connected")
    lead_with(site, target)
    address = text.partition("Address = ")[2].partition("/")[0]
    target.run("ping", "-c1", "-W10", address)
