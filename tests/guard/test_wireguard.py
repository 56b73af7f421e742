"""Real WireGuard tunnels: starts, stops and fencing, as seen by a host at the other end."""

import os
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path
from typing import Any

import pytest

from nefia.base import procfs
from nefia.config.schema.services import WireguardConfig
from nefia.config.tunnel.wg_quick import MAX_HOOK_BYTES, read_tunnel_file
from nefia.guard.kinds import wireguard
from nefia.guard.kinds.wireguard_lease import TunnelLease
from nefia.guard.plan import Plan, Run, Step
from nefia.linux import nftables
from nefia.linux.netlink import Netlink
from nefia.services.guarded.hook_script import build_hook_script
from tests.guard.plan_runner import Runner
from tests.guard.tunnels import (
    LONG_LEASE,
    SOON_SECONDS,
    TunnelEnds,
    hub,
    processes,
    reaches,
    until_no_process,
    with_hooks,
)
from tests.guard.tunnels import network as network
from tests.lab.hosts import Host, needs_hosts
from tests.lab.network import VIRTUAL_IP
from tests.lab.tunnels import (
    PORT,
    Ping,
    longest_gap,
    needs_wireguard,
    new_pair,
    write_tunnel,
)
from tests.waiting import at_leisure

pytestmark = pytest.mark.realtime

NOWHERE = "10.231.8.99"
LEASE_SECONDS = 0.5
SLACK_SECONDS = 0.25
"""How late the kernel's timer, and a ping on a busy machine, may be."""


def plan_of(path: Path, **values: Any) -> Plan:
    config = WireguardConfig(name="tunnel", config=path, **values)
    return wireguard.plan_of(config, build_hook_script(config, read_tunnel_file(path)))


def until_all_threads_end(pids: list[int]) -> None:
    """A host lists a process until its main thread ends, but other threads keep its sockets."""
    at_leisure(
        lambda: all(each.has_ended for each in procfs.all_processes() if each.pid in pids),
        "the killed processes have ended",
    )


def commands(steps: tuple[Step, ...]) -> list[tuple[str, ...]]:
    return [step.argv for step in steps if isinstance(step, Run)]


@needs_wireguard
@pytest.mark.parametrize("end", ["stop", "fence"])
def test_a_tunnel_comes_and_goes(network: TunnelEnds, tmp_path: Path, end: str) -> None:
    log = tmp_path / "hooks"
    lines = "".join(f"{hook} = echo {hook} %i >> {log}\n" for hook in ("PreDown", "PostDown"))
    text = network.hub_file.read_text()
    network.hub_file.write_text(text.replace("[Interface]\n", f"[Interface]\n{lines}"))
    with hub(network) as run:
        run("leftovers")
        assert run("present") is False
        run("lease", LONG_LEASE)
        run("start")
        assert run("present") is True
        assert run("status") == {"lease_in_kernel": True}
        network.bring_up_remotes("10.231.8.1")
        assert reaches(network.remotes[0])
        run(end)
        assert run("present") is False
        assert not reaches(network.remotes[0], 0.3)
        assert log.exists() == (end == "stop"), "force does not wait for PreDown"
        run("after")
        assert log.read_text().splitlines() == ["PreDown wg0", "PostDown wg0"]
        assert network.hub.run("nft", "list", "tables") == ""
        until_no_process(network.hub)
        run("start")
        assert run("present") is True


@needs_wireguard
def test_a_fence_takes_the_tunnel_of_a_broken_start(network: TunnelEnds) -> None:
    """wg-quick is killed after the link was made and before it is done."""
    with hub(network) as run:
        text = network.hub_file.read_text()
        hold = "[Interface]\nPostUp = sleep 60\n"
        network.hub_file.write_text(text.replace("[Interface]\n", hold))
        argv = (*network.hub.prefix, "wg-quick", "up", str(network.hub_file))
        up = subprocess.Popen(argv, stderr=subprocess.DEVNULL)
        deadline = time.monotonic() + SOON_SECONDS
        while not run("present"):
            assert time.monotonic() < deadline
        up.kill()
        up.wait()
        run("fence")
        assert run("present") is False
        until_no_process(network.hub)


@needs_wireguard
def test_leftovers_of_an_earlier_guard_are_removed(network: TunnelEnds, tmp_path: Path) -> None:
    """Its PostDown, which never ran, runs now. A link without key and address is removed too."""
    text = network.hub_file.read_text()
    hook = f"[Interface]\nPostDown = touch {tmp_path}/cleaned\n"
    network.hub_file.write_text(text.replace("[Interface]\n", hook))
    with hub(network) as run:
        run("lease", LONG_LEASE)
        run("start")
    with hub(network) as run:
        assert run("present") is True
        run("leftovers")
        assert run("present") is False
        assert (tmp_path / "cleaned").exists()
        assert network.hub.run("nft", "list", "tables") == ""
        network.hub.run("ip", "tuntap", "add", "wg0", "mode", "tun")
        run("leftovers")
        assert run("present") is False
        run("start")


@needs_wireguard
def test_it_starts_again_after_its_processes_were_killed(network: TunnelEnds) -> None:
    """A fence does that, and wireguard-go then leaves its socket behind."""
    with hub(network) as run:
        run("lease", LONG_LEASE)
        for _ in range(2):
            run("start")
            killed = processes(network.hub)
            for pid in killed:
                os.kill(pid, signal.SIGKILL)
            run("fence")
            assert run("present") is False
            # A guard waits for this before it starts anything again.
            until_all_threads_end(killed)
            until_no_process(network.hub)
        run("start")
        network.bring_up_remotes("10.231.8.1")
        assert reaches(network.remotes[0])


@needs_wireguard
@pytest.mark.parametrize("has_table", [True, False])
def test_a_frozen_hub_falls_silent(network: TunnelEnds, has_table: bool) -> None:
    """The lease in the kernel silences it, since neither the daemon nor the guard can act. Without
    that lease the tunnel keeps sending. wireguard-go is left running, because WireGuard in the
    kernel cannot be frozen."""
    with hub(network) as run:
        run("lease", str(LEASE_SECONDS))
        run("start")
        network.bring_up_remotes("10.231.8.1")
        assert reaches(network.remotes[0])
        ping = Ping(network.remotes[0])
        time.sleep(0.3)
        run.process.send_signal(signal.SIGSTOP)
        frozen_at = time.time()
        if not has_table:
            network.hub.run("nft", "delete", "table", "inet", "nefia_wg0")
        time.sleep(2 * LEASE_SECONDS)
        replies = ping.end()
        assert len(replies) > 3
        lasted = replies[-1] - frozen_at
        if has_table:
            assert lasted < LEASE_SECONDS + SLACK_SECONDS
        else:
            assert lasted > LEASE_SECONDS + SLACK_SECONDS


@needs_wireguard
@pytest.mark.parametrize("are_known", [True, False])
def test_a_new_hub_calls_the_peers_it_knows(network: TunnelEnds, are_known: bool) -> None:
    """The hosts have an unused address as their endpoint, so only the hub can start a handshake."""
    ports = {}
    network.bring_up_remotes(NOWHERE)
    for number, host in enumerate(network.remotes):
        port = host.run("wg", "show", "wg0", "listen-port").strip()
        ports[network.remote_keys[number].public] = f"10.231.8.{21 + number}:{port}"
    stranger = {new_pair().public: "10.231.8.98:1"}
    with hub(network, endpoints=ports | stranger if are_known else {}) as run:
        run("lease", LONG_LEASE)
        run("start")
        assert reaches(network.remotes[0], SOON_SECONDS if are_known else 1.0) == are_known
        assert network.endpoints() == (ports if are_known else {})


@needs_wireguard
def test_a_lost_initiation_is_repeated_by_the_hub(network: TunnelEnds) -> None:
    """The same covers one that a peer refuses because the new hub's clock is behind the old
    one's.
    """
    host = network.remotes[0]
    network.bring_up_remotes(NOWHERE)
    port = host.run("wg", "show", "wg0", "listen-port").strip()
    lose_first = f"udp dport {port} numgen inc mod 1000 == 0 counter drop"
    host.run(
        "nft", f"table inet t {{ chain c {{ type filter hook input priority 0; {lose_first}; }}; }}"
    )
    with hub(network, endpoints={network.remote_keys[0].public: f"10.231.8.21:{port}"}) as run:
        run("lease", LONG_LEASE)
        run("start")
        at_leisure(
            lambda: host.run("wg", "show", "wg0", "latest-handshakes").split()[1] != "0",
            "a session",
        )
    assert "packets 1 " in host.run("nft", "list table inet t")


RESTORE_ROUTES = """
import subprocess, trio
from nefia.config.tunnel.wg_quick import parse_tunnel_file
from nefia.base.execute import execute
from nefia.hub.link.routes import Routes
def sh(line):
    return subprocess.check_output(line, shell=True, text=True)
async def main():
    sh("ip link add wg0 up type veth; ip link set veth0 up; ip address add 10.0.0.1/24 dev wg0")
    routes = Routes("wg0", parse_tunnel_file("[Interface]\\nAddress = 10.0.0.1/24"), execute)
    await routes.route({"10.1.0.0/16"})
    sh("ip route add 10.3.0.0/16 dev wg0 mtu 1300; ip route add 10.2.0.0/16 via 10.3.0.1")
    sh("ip route add default dev wg0 table 7; ip -6 route add default dev wg0 table 7")
    await routes.accept_changes()
    await routes.route(set())
    show = "ip route show table all dev wg0 | grep -v -e fe80 -e ff00"
    before = sh(show)
    sh("ip address flush dev wg0 scope global; ip -6 route flush table 7")
    await routes.restore()
    assert (sh(show), routes.missing) == (before, set()), sh(show)
    assert "10.1.0.0" not in before
    sh("ip route replace 10.3.0.0/16 dev veth0")
    await routes.restore()
    print(*routes.missing)
trio.run(main)
"""


@needs_hosts
def test_the_routes_of_hooks_come_back_with_a_deleted_address() -> None:
    with Host() as host:
        assert host.run(sys.executable, "-c", RESTORE_ROUTES).splitlines()[-1] == "10.3.0.0/16"


ROUTES_TO_ONE_NETWORK = """
import subprocess, sys, trio
from nefia.config.tunnel.wg_quick import parse_tunnel_file
from nefia.base.execute import execute
from nefia.hub.link.routes import Routes
def sh(line):
    return subprocess.check_output(line, shell=True, text=True)
def shown():
    return sorted(sh("ip route show table all dev wg0 | grep -v -e fe80 -e ff00").splitlines())
async def main(peers, hooks, selector):
    sh("ip link add wg0 up type veth; ip link set veth0 up; ip address add 10.0.0.1/24 dev wg0")
    routes = Routes("wg0", parse_tunnel_file("[Interface]\\nAddress = 10.0.0.1/24"), execute)
    await routes.route({peers})
    added = [f"{hooks} metric 10", f"{hooks} metric 20", f"{hooks} {selector} metric 20"]
    added.append(f"{peers} metric 10")
    for route in added:
        sh(f"ip route add {route} dev wg0")
    await routes.accept_changes()
    before = shown()
    one_by_one = [f"ip route del {route} dev wg0" for route in added]
    own = f"ip route del {peers} dev wg0 metric {1024 if ':' in peers else 0}"
    for loss in (*one_by_one, own, "ip address flush dev wg0 scope global"):
        sh(loss)
        await routes.restore()
        assert (shown(), routes.missing) == (before, set()), (loss, shown())
    await routes.route(set())
    [left] = [line for line in shown() if line.startswith(peers)]
    assert "metric 10 " in left, left
trio.run(main, *sys.argv[1:])
"""


@needs_hosts
@pytest.mark.parametrize(
    "words", [("10.1.0.0/16", "10.2.0.0/16", "tos 0x10"), ("fd01::/64", "fd02::/64", "table 7")]
)
def test_routes_to_one_network_are_each_restored(words: tuple[str, ...]) -> None:
    with Host() as host:
        host.run(sys.executable, "-c", ROUTES_TO_ONE_NETWORK, *words)


@needs_wireguard
def test_hooks_get_the_same_environment_as_under_wg_quick(
    network: TunnelEnds, tmp_path: Path
) -> None:
    log = tmp_path / "hooks"
    hook = f'cmd echo "#1" $INTERFACE %i $MTU ${{ADDRESSES[0]}} >> {log}; x=1 # a comment'
    names = ("PreUp", "PostUp", "PreDown", "PostDown")
    hooks = [f"{name} = {line}" for name in names for line in (hook, f'echo "x=$x" >> {log}')]
    with_hooks(network, "\n".join(["MTU = 1300", "PostDown = false", *hooks]))
    with hub(network) as run:
        for steps in ("start", "stop", "after"):
            run(steps)
    assert log.read_text() == "#1 wg0 wg0 1300 10.77.0.1/24\nx=\n" * len(names)
    assert not network.hub.run("ls", "/run/nefia-tunnels")


@needs_wireguard
def test_a_hook_that_fails_ends_the_start(network: TunnelEnds, tmp_path: Path) -> None:
    with_hooks(network, f"PostUp = false; touch {tmp_path}/went-on")
    with hub(network) as run, pytest.raises(AssertionError, match=r"PostUp 1 of 1 failed"):
        run("start")
    assert not (tmp_path / "went-on").exists()


@needs_wireguard
def test_the_lease_follows_a_port_that_a_hook_sets(network: TunnelEnds) -> None:
    with_hooks(network, "PostUp = wg set %i listen-port 4711")
    with hub(network) as run:
        run("lease", LONG_LEASE)
        run("start")
        assert "udp sport 4711 meta mark & 0x0" in network.hub.run("nft", "list ruleset")


@needs_wireguard
@pytest.mark.parametrize("by", ["fence", "the next guard"])
def test_a_renamed_link_goes_too(network: TunnelEnds, by: str) -> None:
    host = network.hub
    with hub(network) as run, hub(network) as next_guard:
        run("start")
        host.run(
            "sh", "-c", "ip link set wg0 down; ip link set wg0 name other; ip link set other up"
        )
        assert run("present") is True
        run("fence") if by == "fence" else next_guard("leftovers")
        assert "other" not in host.run("ip", "link")


@needs_wireguard
def test_post_down_runs_after_a_guard_that_died_with_its_link(
    network: TunnelEnds, tmp_path: Path
) -> None:
    """The PostDown is the one that belongs to the PostUp that ran, and it runs once."""
    with_hooks(network, f"PostDown = echo old >> {tmp_path}/ran")
    with hub(network) as run:
        run("start")
        run("fence")
    network.hub_file.write_text(network.hub_file.read_text().replace("echo old", "echo new"))
    with hub(network) as run:
        run("leftovers")
        run("leftovers")
    assert (tmp_path / "ran").read_text() == "old\n"


@needs_wireguard
def test_post_down_runs_for_a_link_of_wg_quick(network: TunnelEnds, tmp_path: Path) -> None:
    with_hooks(network, f"PostDown = touch {tmp_path}/cleaned")
    network.hub.run("wg-quick", "up", str(network.hub_file))
    with hub(network) as run:
        run("leftovers")
        assert run("present") is False
    assert (tmp_path / "cleaned").exists()


@needs_wireguard
@pytest.mark.parametrize(
    ("route", "mtu"),
    [("", 1420), ("default dev eth0", 1320), ("default via 10.231.8.21 mtu 1380", 1300)],
)
def test_the_mtu_is_that_of_the_way_out(network: TunnelEnds, route: str, mtu: int) -> None:
    host = network.hub
    host.run("ip", "link", "set", "eth0", "mtu", "1400")
    if route:
        host.run("ip", "route", "add", *route.split())
    with hub(network) as run:
        run("start")
        assert f" mtu {mtu} " in host.run("ip", "link", "show", "wg0")


@needs_wireguard
@pytest.mark.parametrize(
    ("virtual_ip", "own", "of_host"),
    [("10.231.8.10/24", "10.231.8.1", "10.231.8.21"), ("fd08::10/64", "fd08::1", "fd08::21")],
)
@pytest.mark.parametrize("is_pinned", [True, False])
def test_packets_leave_from_the_virtual_ip(
    network: TunnelEnds, virtual_ip: str, own: str, of_host: str, is_pinned: bool
) -> None:
    """Otherwise the kernel would choose the source, and a NAT in front of the peer would drop
    them.
    """
    host, address = network.remotes[0], virtual_ip.partition("/")[0]
    for member, ip in ((network.hub, own), (host, of_host)):
        if ":" in ip:
            member.run("ip", "address", "add", f"{ip}/64", "dev", "eth0", "nodad")
    network.bring_up_remotes(NOWHERE)
    at = with_port(of_host, int(host.run("wg", "show", "wg0", "listen-port")))
    known = {network.remote_keys[0].public: at}
    service = {"kind": "address", "address": virtual_ip, "interface": "eth0"}
    with (
        Runner(network.hub, **service) as moves,
        hub(network, endpoints=known, source=address if is_pinned else None) as run,
    ):
        moves("lease", LONG_LEASE)
        moves("start")
        if not is_pinned:
            prefer(network.hub, own, of_host)
        run("lease", LONG_LEASE)
        run("start")
        assert reaches(host)
        heard_from = host.run("wg", "show", "wg0", "endpoints").split()[1]
        assert heard_from == with_port(address if is_pinned else own, PORT)


def with_port(ip: str, port: int) -> str:
    return f"[{ip}]:{port}" if ":" in ip else f"{ip}:{port}"


def prefer(host: Host, source: str, target: str) -> None:
    """Of two suitable addresses, the kernel may choose either."""
    host.run("ip", "route", "add", target, "dev", "eth0", "src", source)


@needs_wireguard
def test_a_reload_drops_no_peer(network: TunnelEnds) -> None:
    new_keys = new_pair()
    with hub(network) as run:
        run("lease", LONG_LEASE)
        run("start")
        network.bring_up_remotes("10.231.8.1")
        assert reaches(network.remotes[0])
        ping = Ping(network.remotes[0])
        time.sleep(0.3)
        with network.hub_file.open("a") as file:
            file.write(f"[Peer]\nPublicKey = {new_keys.public}\nAllowedIPs = 10.77.0.99/32\n")
        run("reload")
        reloaded_at = time.time()
        time.sleep(0.5)
        replies = ping.end()
        assert replies[0] < reloaded_at < replies[-1]
        assert longest_gap(replies) < 2 * SLACK_SECONDS
        assert new_keys.public in network.hub.run("wg", "show", "wg0", "peers")


@needs_wireguard
def test_while_the_link_is_there_the_kernel_keeps_it_silent(network: TunnelEnds) -> None:
    """A link that cannot be removed must not start sending because its table was deleted."""
    with hub(network) as run:
        run("start")
        run("after")
        assert "nefia_wg0" in network.hub.run("nft", "list", "tables")


def test_a_fence_silences_and_does_not_wait_for_the_deletion(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The kernel takes 20 s to delete a link with 1,000 peers."""
    calls: list[str] = []
    its_files: list[str] = []
    began, may_return = threading.Event(), threading.Event()

    def delete_slowly(_netlink: Netlink, _message: bytes) -> None:
        calls.append("deletion begins")
        its_files.extend(os.listdir("/proc/thread-self/fd"))
        began.set()
        may_return.wait(SOON_SECONDS)
        calls.append("deletion ends")

    monkeypatch.setattr(TunnelLease, "silence", lambda _lease: calls.append("silence"))
    monkeypatch.setattr(Netlink, "find_link", lambda _netlink, _name: 7)
    monkeypatch.setattr(wireguard._Link, "claim", lambda link, at: setattr(link, "index", at))
    monkeypatch.setattr(Netlink, "request_gone", delete_slowly)
    plan = plan_of(write_tunnel(tmp_path, {"ListenPort": str(PORT)}))
    for step in plan.stop:
        step.action()
    plan.silence()
    plan.fence()
    assert began.wait(SOON_SECONDS)
    plan.fence()
    assert calls == ["silence", "silence", "deletion begins"]
    assert len(its_files) == 2, "its socket and the listing, so that it keeps no lock of the guard"
    may_return.set()


@needs_wireguard
def test_without_its_file_a_link_goes_all_the_same(network: TunnelEnds) -> None:
    """An earlier guard has left the link, and the file has been lost since."""
    with hub(network) as run, hub(network) as next_guard:
        run("start")
        assert next_guard("present")  # The runner has read the file by now.
        network.hub_file.unlink()
        next_guard("leftovers")
        assert run("present") is False
        assert network.hub.run("nft", "list", "tables") == ""


def no_netfilter() -> None:
    raise OSError("Protocol not supported")


@pytest.mark.parametrize("source", [None, VIRTUAL_IP])
def test_without_nftables_only_source_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, source: str | None
) -> None:
    monkeypatch.setattr(nftables, "_socket", no_netfilter)
    path = write_tunnel(tmp_path, {"ListenPort": str(PORT)})
    plan = plan_of(path, source=source)
    [make] = [each for each in plan.start if "lease" in each.what]
    with pytest.raises(OSError, match="not supported"):
        make.action()
    assert make.may_fail == (source is None)
    assert plan.status() == {"lease_in_kernel": False}
    plan.renew(0.0)


@needs_wireguard
def test_dns_is_set_and_reverted(
    network: TunnelEnds, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tool = tmp_path / "resolvconf"
    tool.write_text(f'#!/bin/sh\n{{ echo "$*"; [ $1 = -d ] || cat; }} >> {tmp_path}/said\n')
    tool.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    with_hooks(network, "DNS = 192.0.2.53, example.org")
    with hub(network) as run:
        for steps in ("start", "stop", "after"):
            run(steps)
    assert (tmp_path / "said").read_text().replace("tun.", "").splitlines() == [
        "-a wg0 -m 0 -x",
        "nameserver 192.0.2.53",
        "search example.org",
        "-d wg0 -f",
    ]


def test_hooks_have_to_fit_into_a_message(tmp_path: Path) -> None:
    path = write_tunnel(tmp_path, {"PostDown": "x" * (MAX_HOOK_BYTES + 1)})
    with pytest.raises(ValueError, match="bytes of hooks"):
        plan_of(path)


def test_no_secret_is_in_a_command(tmp_path: Path) -> None:
    """Everyone on a machine may read command lines."""
    secret = "s" * 43 + "="
    hooks = dict.fromkeys(("PreUp", "PostUp", "PreDown", "PostDown"), f"echo {secret}")
    path = write_tunnel(tmp_path, {"PrivateKey": secret, "ListenPort": "7"} | hooks)
    plan = plan_of(path)
    steps = (*plan.leftovers, *plan.start, *plan.finish, *plan.stop, *plan.after)
    assert len(commands(steps)) == len(hooks)
    assert all(secret not in word for argv in commands(steps) for word in argv)
    assert secret not in repr(read_tunnel_file(path))
