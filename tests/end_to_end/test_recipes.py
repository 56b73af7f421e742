"""The recipes of docs/services.md, as they stand there, on real daemons."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from ruamel.yaml import YAML

from nefia.services.systemd_units import DROP_INS
from tests.end_to_end import fake_cloud
from tests.end_to_end.cluster import PATIENT, Cluster, Daemon
from tests.end_to_end.documents import blocks, program
from tests.end_to_end.sites import CLIENT_SIDE, OUTSIDE, Site
from tests.end_to_end.systemd import Systemd, only_child
from tests.hosts import TOOLS, needs
from tests.services.test_guard_client import guard_of
from tests.waiting import until

DOCUMENT = "docs/services.md"
NODES = 3
MOCK = "203.0.113.254"
"""The address of the mock, in place of both the cloud's API and its metadata service."""
FLOATING, ROUTED = "192.0.2.10", "198.51.100.10"
ROUTER = """
protocol device {}
protocol kernel { ipv4 { export all; }; }
protocol bgp {
    local as 65000;
    neighbor range 192.0.2.0/24 as 65001;
    ipv4 { import all; export none; };
}
"""
pytestmark = pytest.mark.netns


def services(word: str, etc: Path) -> list[dict[str, Any]]:
    """Of the recipe whose nefia.yaml has that word."""
    [text] = [
        block.text
        for block in blocks(DOCUMENT)
        if (block.kind, block.heading) == ("yaml", "Recipes") and word in block.text
    ]
    found: list[dict[str, Any]] = YAML(typ="safe").load(text.replace("/etc/", f"{etc}/"))[
        "services"
    ]
    return found


def install(name: str, path: Path, **changes: str) -> None:
    """A file of the document."""
    text = program(DOCUMENT, name)
    for documented, actual in changes.items():
        assert documented in text
        text = text.replace(documented, actual)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    path.chmod(0o755)


@needs(*TOOLS)
def test_a_floating_address_of_a_cloud(place: Path) -> None:
    """It follows the leader, and is put right when it has gone elsewhere."""
    etc, holder = place / "etc", place / "holder"
    changes = {"https://api.hetzner.cloud": f"http://{MOCK}", "/etc/": f"{etc}/"}
    changes["http://169.254.169.254"] = f"http://{MOCK}"
    install("floating_ip.py", etc / "nefia/floating_ip.py", **changes)
    (etc / "nefia/hcloud-token").write_text(f"{fake_cloud.TOKEN}\n")
    holder.write_text("0")
    with Site(place, [{"services": services("floating_ip.py", etc)}] * NODES) as site:
        site.outside.run("ip", "address", "add", MOCK, "dev", CLIENT_SIDE)
        for host in site.hosts:
            host.run("ip", "route", "add", MOCK, "dev", CLIENT_SIDE)
        site.outside.keep(sys.executable, "-I", fake_cloud.__file__, str(holder))

        def is_with(daemon: Daemon) -> bool:
            return holder.read_text() == site.address_of(daemon).rpartition(".")[2]

        leader = site.cluster.form().wait_leader()
        until(lambda: is_with(leader), "the leader has the address")
        holder.write_text("99")
        until(lambda: is_with(leader), "it has the address again")
        leader.kill()
        until(lambda: is_with(site.cluster.wait_leader()), "the next leader has the address")
        assert not is_with(leader)


@needs(*TOOLS, "exabgp", "bird", "ss")
def test_an_address_that_routers_know_by_bgp(place: Path) -> None:
    nodes = []
    for number in range(NODES):
        etc = place / f"etc-{number}"
        install("hub.conf", etc / "exabgp/hub.conf", **{"192.0.2.11": f"192.0.2.{11 + number}"})
        nodes.append({"services": services("exabgp", etc)})
    (place / "bird.conf").write_text(f"router id {OUTSIDE};{ROUTER}")
    place.chmod(0o755)  # exabgp becomes another user
    with Site(place, nodes) as site:
        site.outside.keep("bird", "-f", "-c", str(place / "bird.conf"), "-s", "/run/bird.ctl")

        def leads_to(daemon: Daemon) -> bool:
            route = site.outside.run("ip", "route", "get", ROUTED, check=False)
            ping = site.outside.run("ping", "-nc1", "-W0.5", ROUTED, check=False)
            return f"via {site.address_of(daemon)} " in route and ", 0% packet loss" in ping

        leader = site.cluster.form().wait_leader()
        until(lambda: leads_to(leader), "the router reaches the leader")
        leader.kill()
        until(lambda: leads_to(site.cluster.wait_leader()), "the router reaches the next leader")
        assert not leads_to(leader)


@needs(*TOOLS)
def test_only_where_the_uplink_works(place: Path) -> None:
    """The interfaces are up all the time."""
    with Site(place, [{"services": services("ping", place)}] * NODES) as site:

        def has_address(daemon: Daemon) -> bool:
            return f"{FLOATING}/" in site.host_of(daemon).run("ip", "-brief", "address")

        leader = site.cluster.form().wait_leader()
        until(lambda: has_address(leader), "the leader has the address")
        rule = f"ip saddr {site.address_of(leader)} icmp type echo-request drop"
        chain = f"chain input {{ type filter hook input priority 0; {rule}; }}"
        site.outside.run("nft", f"table ip deaf {{ {chain}\n}}")
        others = [daemon for daemon in site.cluster.daemons if daemon is not leader]
        until(lambda: any(map(has_address, others)), "another node has the address")
        assert not has_address(leader)


@needs(*TOOLS, "systemctl", "systemd-run", "dbus-daemon", "flock")
def test_a_systemd_unit(place: Path) -> None:
    """Under a daemon that was started by hand. tests/trials/units.py tries the shipped units."""
    units = place / "units"
    units.mkdir()
    (units / "app.service").write_text("[Service]\nExecStart=/bin/sleep 1000\n")
    with Systemd(units) as machine:
        subprocess.run([*machine.prefix, "mount", "--bind", units, DROP_INS], check=True)
        daemon = Daemon(place, "node-1", "127.0.0.1:9700", prefix=machine.prefix, raft=PATIENT)
        values = json.loads(daemon.config.read_text())
        values["services"] = [{"name": "app", "kind": "systemd", "unit": "app"}]
        daemon.config.write_text(json.dumps(values))

        def invocation() -> str:
            """Of the unit while it runs, else empty."""
            shown = machine.systemctl("show", "app", "-PActiveState", "-PInvocationID")
            state, _, number = shown.partition("\n")
            return number if state == "active" else ""

        with Cluster([daemon]) as cluster:
            cluster.form()
            first = until(invocation, "the unit runs")
            machine.systemctl("kill", "--signal=KILL", "app")
            second = until(
                lambda: invocation() not in ("", first) and invocation(), "it runs again"
            )
            assert daemon.cli("service", "restart", "app").returncode == 0
            until(lambda: invocation() not in {"", first, second}, "it was stopped and started")
            pid = only_child(daemon.pid)
            os.kill(pid, signal.SIGSTOP)
            os.kill(guard_of(daemon.state_dir), signal.SIGKILL)
            until(lambda: not invocation(), "it ends with the guard")
            os.kill(pid, signal.SIGKILL)
        machine.systemctl("start", "app")
        assert not invocation(), "it cannot be started by hand"
