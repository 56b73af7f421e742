"""Real WireGuard over real daemons: remote hosts find the new leader by themselves."""

import json
from base64 import b64decode
from pathlib import Path

import pytest

from nefia.config.tunnel.wg_quick import read_tunnel_file
from tests.lab import faults
from tests.lab.machines.base import Machine
from tests.lab.machines.namespace import namespaces
from tests.lab.network import VIRTUAL_IP
from tests.lab.remotes import Remotes, nap
from tests.lab.site import Site
from tests.lab.tunnels import needs_wireguard, new_pair, reaches
from tests.waiting import until

pytestmark = [pytest.mark.end_to_end, pytest.mark.netns]

MAX_LOSS_SECONDS = 10.0
"""A remote host starts a handshake after 15 s. If it is back sooner, the hub has started one."""


@needs_wireguard
def test_remote_hosts_follow_the_leader(workdir: Path) -> None:
    """One remote host is behind NAT, and none is reconfigured."""

    def configurations() -> list[str]:
        return [host.run("wg", "showconf", "wg0") for host in remotes.hosts]

    def is_hub(machine: Machine) -> bool:
        shown = machine.host.run("ip", "-brief", "address")
        return "wg0 " in shown or VIRTUAL_IP in shown

    with Site(workdir, namespaces(raft={})) as site:
        remotes = Remotes(site).form()
        before = configurations()
        for fault in (faults.kill, faults.switchover, nap):
            assert max(remotes.silences(fault)) < MAX_LOSS_SECONDS, fault.__name__
            until(lambda: [*filter(is_hub, site.machines)] == [site.leader()], "there is one hub")
        assert configurations() == before


@needs_wireguard
def test_peers_are_added_and_removed_for_every_hub(site: Site) -> None:
    office = Remotes(site).form()
    office.tunnel("add", "laptop", "--preshared-key", "--output", str(office.laptop_file))
    refused = office.follower().cli("tunnel", "add", "site", "--allowed-ips", "192.0.2.64/26")
    assert "of the leader's eth0" in refused.stderr
    office.kill_at_answer("remove", "peer-10.77.0.11")
    site.serving()
    office.laptop.run("wg-quick", "up", str(office.laptop_file))
    until(lambda: reaches(office.laptop), "the laptop has its tunnel")
    twin = site.directory / "twin.conf"
    twin.write_text(f"# laptop\n[Peer]\nPublicKey = {new_pair().public}\nAllowedIPs = 10.9.0.1\n")
    tried = office.follower().cli("tunnel", "import", str(twin), "--dry-run")
    assert "has a peer laptop already" in tried.stderr
    assert "2 to import" in office.tunnel("import", str(office.hub_file), "--dry-run")
    assert "still names peer-10.77.0.11" in site.leader().status()["note"]
    assert "2 imported, 1 known" in office.tunnel("import", str(office.hub_file))
    office.follower().call("service_reload", name="tunnel", forward=True)
    laptop, *others = json.loads(office.tunnel("list", "-o", "json"))["peers"]
    assert laptop["endpoint"].startswith("192.0.2.40:")
    assert [each["name"] for each in others] == ["peer-10.77.0.12", "peer-10.77.0.13"]
    assert office.peers_as_set().keys() == {each["public_key"] for each in (laptop, *others)}
    assert read_tunnel_file(office.hub_file).peers == ()
    client = read_tunnel_file(office.laptop_file)
    files = [*site.directory.glob("m1/node-1/**/*"), *site.directory.glob("*/*.log")]
    kept = b"".join(path.read_bytes() for path in files if path.is_file())
    assert laptop["public_key"].encode() in kept
    for secret in (client.private_key, client.peers[0].preshared_key):
        assert secret.encode() not in kept
        assert b64decode(secret) not in kept
