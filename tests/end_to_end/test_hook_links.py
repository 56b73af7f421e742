"""A tutorial's wg0.conf on two machines, of which one calls its link ens18."""

from __future__ import annotations

import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from nefia.tls.tunnel_keys import new_private_key
from tests.end_to_end.own_disks import Machine
from tests.lab.cluster import Cluster
from tests.lab.hosts import TOOLS, Host, Switch, needs
from tests.waiting import at_leisure

pytestmark = [pytest.mark.netns, needs(*TOOLS, "wg", "iptables")]

TUNNEL = """[Interface]
PrivateKey = {key}
Address = 10.77.0.1/24
ListenPort = 51820
PostUp = iptables -A FORWARD -i %i -j ACCEPT; iptables -t nat -A POSTROUTING -o eth0 -j MASQUERADE
PostDown = iptables -t nat -D POSTROUTING -o eth0 -j MASQUERADE
"""
WARNING = "PostUp of wg0 names the interface eth0, which node-2 does not have"


@pytest.fixture
def machines(workdir):
    with ExitStack() as stack:
        switch = stack.enter_context(Switch())
        made = []
        for number, link in enumerate(("eth0", "ens18"), 1):
            host = stack.enter_context(Host())
            switch.plug_in(host, f"192.0.2.{number}/24", link)
            with ThreadPoolExecutor(1, initializer=host.move_thread_here) as on_host:
                machine = on_host.submit(Machine, workdir, f"node-{number}").result()
            stack.enter_context(machine.namespace)
            own = ("nsenter", f"--target={machine.namespace.pid}", "--mount")
            subprocess.run([*own, "mount", "-t", "tmpfs", "tmpfs", "/run"], check=True)
            machine.address = f"192.0.2.{number}:9700"
            made.append(machine)
        stack.enter_context(Cluster(made))
        yield made


def test_the_standby_says_so_before_a_failover(machines):
    first, second = machines
    text = TUNNEL.format(key=new_private_key())
    first.write("nefia/wg0.conf", text, 0o600)
    file = str(first.seen / "nefia/wg0.conf")
    first.found(
        [{"name": "wg0", "kind": "wireguard", "config": file, "endpoint": "192.0.2.1:51820"}]
    )
    assert WARNING in second.join(first)
    assert WARNING in second.ok("config", "check")
    assert "eth0" not in first.ok("config", "check")
    assert WARNING in second.refused("cluster", "status", "--check")
    at_leisure(lambda: second.status()["evidence"]["fitness"]["fitness"] == "fit", "it is eligible")

    first.write("nefia/wg0.conf", f"{text}# An edit.\n", 0o600)
    assert WARNING in first.ok("config", "push", "--yes")

    repaired = text.replace("-o eth0", "-s 10.77.0.0/24 ! -o %i").replace("51820", "51821")
    first.write("nefia/wg0.conf", repaired, 0o600)
    assert "its endpoint keeps the port 51820" in first.ok("config", "push", "--yes")
    at_leisure(lambda: WARNING not in str(second.status()), "the warning ends")

    # node-1 has no route to the tunnel's network any more, so only NAT gets an answer from it.
    Cluster(machines).lead_with(second)
    ping = ["nsenter", f"--target={second.pid}", "--net", "ping", "-c1", "-W1"]
    ping += ["-I", "10.77.0.1", "192.0.2.1"]
    at_leisure(lambda: second.run(ping).returncode == 0, "the advised rule works on ens18")
