"""Members with host names, on a host with its own /etc/hosts whose name server is down."""

import json
import shlex
import sys

import pytest

from nefia.base.errors import NefiaError
from nefia.tls.tunnel_keys import new_private_key, public_key_of
from tests.lab.cluster import Cluster
from tests.lab.daemon import PATIENT, Daemon, certified
from tests.lab.hosts import Host, needs, needs_hosts
from tests.waiting import at_leisure, until

pytestmark = [pytest.mark.end_to_end, pytest.mark.netns, needs_hosts]

IDLE = {"name": "idle", "kind": "command", "run": ["sleep", "infinity"]}
SILENT_NAME_SERVER = """
import signal, socket
server = socket.socket(type=socket.SOCK_DGRAM)
server.bind(("127.0.0.1", 53))
signal.pause()
"""
ETC = {
    "hosts": "",
    "resolv.conf": "nameserver 127.0.0.1\noptions timeout:30 attempts:5\n",
    "nsswitch.conf": "passwd: files\ngroup: files\nhosts: files dns\n",
}


@pytest.fixture
def host(workdir):
    with Host() as made:
        for name, text in ETC.items():
            (workdir / name).write_text(text)
            made.run("mount", "--bind", str(workdir / name), f"/etc/{name}")
        yield made


def publish(workdir, **ips):
    (workdir / "hosts").write_text("".join(f"{ips[name]} {name}.example.org\n" for name in ips))


def member(workdir, host, name, services=(IDLE,)):
    address, tls = f"{name}.example.org:9700", certified(workdir, name)
    daemon = Daemon(workdir, name, address, raft=PATIENT, prefix=host.prefix, tls=tls)
    daemon.configure(services=services)
    return daemon


def serving(cluster):
    def runs():
        leader = cluster.leader()
        return leader and leader.status()["services"][0]["state"] == "running" and leader

    return at_leisure(runs, "a leader runs the service")


@pytest.mark.parametrize("hangs", [False, True])
def test_a_cluster_needs_no_name_server(workdir, host, hangs):
    publish(workdir, a="127.0.0.11", b="127.0.0.12", c="127.0.0.13")
    with Cluster([member(workdir, host, name) for name in "abc"]) as cluster:
        cluster.form()
        if hangs:
            host.keep(sys.executable, "-IS", "-c", SILENT_NAME_SERVER)
            until(lambda: host.run("ss", "-Hlun", "sport = :53"), "the name server listens")
        publish(workdir)

        # Each forwarded request needs a new connection.
        leader = serving(cluster)
        follower = next(each for each in cluster.daemons if each is not leader)
        follower.call("queue_push", payload=1, forward=True)

        for daemon in cluster.daemons:
            daemon.kill()
        for daemon in cluster.daemons:
            daemon.start()
        cluster.wait_healthy()
        leader = serving(cluster)
        said = "cannot resolve c.example.org: "
        at_leisure(lambda: said in leader.cli("cluster", "why").stdout, "why names the lookup")
        checked = leader.cli("cluster", "status", "--check")
        assert (checked.returncode, "using its last address, 127.0.0.13" in checked.stderr) == (
            0,
            True,
        )

        # The guard's proof needs both the recipients' addresses and their UDP ports.
        proofs = {each: each.log_text.count("tenure_proven_over") for each in cluster.daemons}
        leader.kill()
        successor = serving(cluster)
        assert successor.log_text.count("tenure_proven_over") > proofs[successor]


def test_a_name_that_points_elsewhere_is_followed(workdir, host):
    publish(workdir, a="127.0.0.11", b="127.0.0.12")
    with Cluster([member(workdir, host, name) for name in "ab"]) as cluster:
        cluster.form()
        moved = cluster.daemons[1]
        moved.stop()
        publish(workdir, a="127.0.0.11", b="127.0.0.22")
        moved.start()
        cluster.wait_healthy()
        assert host.run("ss", "-Hlntu", "src 127.0.0.22:9700").count("\n") == 2
        assert not host.run("ss", "-Hlntu", "src 127.0.0.12")
        kept = cluster.daemons[0].state_dir / "addresses.json"
        expected = {"a.example.org": ["127.0.0.11"], "b.example.org": ["127.0.0.22"]}
        until(lambda: json.loads(kept.read_text()) == expected, "the new address is saved")


@needs("wg", "wireguard-go")
def test_no_tunnel_peer_gets_a_members_last_address(workdir, host):
    publish(workdir, a="127.0.0.11", b="192.0.2.12")
    # A route, because the leader's own addresses are protected anyway.
    host.run("ip", "route", "add", "local", "192.0.2.12", "dev", "lo")
    file = workdir / "wg0.conf"
    file.touch(0o600)
    settings = f"PrivateKey = {new_private_key()}\nAddress = 10.8.0.1/24\nListenPort = 51820"
    file.write_text(f"[Interface]\n{settings}\n")
    tunnel = {"name": "wg0", "kind": "wireguard", "config": str(file)}
    hub, other = member(workdir, host, "a", [tunnel]), member(workdir, host, "b", [])
    with Cluster([hub, other]) as cluster:
        cluster.form()
        publish(workdir)
        key = public_key_of(new_private_key())
        with pytest.raises(NefiaError, match="the member b"):
            hub.call("tunnel_add", name="site", public_key=key, allowed_ips=["192.0.2.0/24"])


def test_a_name_that_stands_for_loopback_is_named_at_each_step(workdir, host):
    """On Debian, a machine's own name is 127.0.1.1, and the others know its real address."""
    host.run("ip", "address", "add", "192.0.2.1/32", "dev", "lo")
    host.run("ip", "address", "add", "192.0.2.2/32", "dev", "lo")
    publish(workdir, a="192.0.2.1", b="127.0.1.1")
    first, second = (member(workdir, host, name, services=()) for name in "ab")
    cause = "b.example.org in cluster.bind_addr is 127.0.1.1 on this machine"
    with Cluster([first, second]) as cluster:
        for command in (("config", "check"), ("cluster", "init")):
            assert cause in host.shell(f"! {shlex.join(second.argv(*command))} 2>&1")
        first.ok("cluster", "init")
        for daemon in cluster.daemons:
            daemon.start()
            daemon.wait_ready()
        cluster.wait_leader()
        assert cause in second.cli("cluster", "why").stdout
        assert cause in second.cli("cluster", "init").stderr, "a running daemon refuses too"
        with pytest.raises(NefiaError, match="nothing listens there") as refused:
            first.call("add_peer", timeout=90, id="b", addr="192.0.2.2:9700")
        assert "whether it listens at another address" in refused.value.hint
        second.kill()
        second.configure(cluster={"bind_addr": "192.0.2.2:9700"})
        second.start()
        second.wait_ready()
        assert cause not in second.cli("cluster", "why").stdout
        assert first.call("add_peer", timeout=90, id="b", addr="192.0.2.2:9700")["changed"]


def test_add_peer_says_at_once_that_the_leader_listens_on_loopback(workdir, host):
    host.run("ip", "address", "add", "192.0.2.2/32", "dev", "lo")
    publish(workdir, a="192.0.2.1", b="192.0.2.2")
    first, second = (member(workdir, host, name, services=()) for name in "ab")
    with Cluster([first, second]) as cluster:
        first.ok("cluster", "init")
        publish(workdir, a="127.0.1.1", b="192.0.2.2")
        for daemon in cluster.daemons:
            daemon.start()
            daemon.wait_ready()
        cluster.wait_leader()
        tried = first.cli("cluster", "add-peer", "b", "--addr", second.address, "--dry-run")
        assert "a.example.org in cluster.bind_addr is 127.0.1.1" in tried.stderr
