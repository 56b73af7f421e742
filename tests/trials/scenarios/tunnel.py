"""A hub's hooks under the shipped units, and its clients of both IP versions."""

from __future__ import annotations

import time
from contextlib import ExitStack

from tests.lab.machines.images import INSTALL
from tests.lab.tunnels import HUB_IN_TUNNEL, PORT
from tests.trials.hub import CONFIG, VIRTUAL_IP, Hub, form, status_of, write_keys
from tests.waiting import until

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


def hooks(hub: Hub) -> None:
    """What works under wg-quick@ works here too, with the remedy that `config check` gives."""
    machine = hub.add("node-1")
    hub.type(machine, f"{INSTALL} ufw openresolv", shows=False)
    hub.type(machine, f"ufw allow {PORT}/udp && ufw logging off && ufw --force enable")
    hub.type(machine, "rm -f /etc/resolv.conf; echo nameserver 192.0.2.1 > /etc/resolv.conf")
    write_keys(hub, CONFIG)
    file = machine.root / "etc/wireguard/wg0.conf"
    text = file.read_text().replace("[Interface]\n", f"[Interface]\n{HOOKS}")
    file.write_text(text.replace("systemd-run --wait --pipe --collect ", ""))
    assert "PostUp 5 of 5 runs ip netns add" in hub.type(machine, "nefia config check")
    file.write_text(text)
    assert "Up" not in hub.type(machine, "nefia config check")
    hub.type(machine, "nefia cluster init --tls && systemctl enable --now nefia")
    log, look = machine.root / "var/log/hooks.log", "ufw status; ip netns; cat /etc/resolv.conf"
    until(lambda: log.exists() and log.read_text() == "up\nlate\n", "the hooks have run")
    until(hub.answers, "the hub answers")
    signs, said = ("ALLOW FWD", "vpn", "192.0.2.53"), hub.type(machine, look)
    assert all(sign in said for sign in signs)
    hub.type(machine, "runuser -u nobody -- cat /etc/resolv.conf")
    hub.type(machine, "nefia service stop wg0")
    said = hub.type(machine, look)
    assert not any(sign in said for sign in signs)
    assert "192.0.2.1" in said


def dual_stack(hub: Hub) -> None:
    """An idle IPv6 client behind a stateful firewall follows a switchover."""
    for n in (1, 2, 3):
        hub.add(f"node-{n}").host.run("ip", "address", "add", f"fd99::{n}/64", "dev", "eth0")
    both = f'addresses: [{VIRTUAL_IP}/24, "{VIRTUAL_IPV6}/64"]'
    first, *_ = form(hub, config=CONFIG.replace(f"address: {VIRTUAL_IP}/24", both))
    with ExitStack() as stack:
        client, file = hub.add_host(stack, "10.99.0.101"), hub.directory / "wg0.conf"
        client.run("ip", "address", "add", "fd99::101/64", "dev", "eth0")
        client.run("nft", ROUTER)
        hub.type(first, "nefia tunnel add phone --output /root/phone.conf")
        text = (first.root / "root/phone.conf").read_text().replace("PersistentKeepalive", "#")
        file.write_text(text.replace(f"{VIRTUAL_IP}:", f"[{VIRTUAL_IPV6}]:"))
        client.run("wg-quick", "up", str(file))
        client.run("ping", "-c1", "-W10", HUB_IN_TUNNEL)
        until(lambda: "no IPv6 address" in str(status_of(hub.leader())), "status names the client")
        config = first.root / "etc/nefia/nefia.yaml"
        sources = f'source: [{VIRTUAL_IP}, "{VIRTUAL_IPV6}"]'
        config.write_text(config.read_text().replace(f"source: {VIRTUAL_IP}", sources))
        hub.type(first, "nefia config push --yes")
        target = hub.follower()
        client.run("ping", "-c1", "-W20", HUB_IN_TUNNEL)
        hub.type(hub.leader(), f"nefia cluster transfer-leader --to {target.name}")
        assert hub.settled() is target
        began, address = time.monotonic(), text.partition("Address = ")[2].partition("/")[0]
        target.run("ping", "-c1", "-W10", address)
        hub.say(f"the new hub reached the idle client after {time.monotonic() - began:.2f} s")


SCENARIOS = (hooks, dual_stack)
