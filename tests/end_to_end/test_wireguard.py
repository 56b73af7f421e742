"""Real WireGuard over real daemons: remote hosts find the new leader by themselves."""

from __future__ import annotations

import json
from base64 import b64decode
from pathlib import Path

import pytest

from nefia.config.tunnel.wg_quick import read_tunnel_file
from tests.lab.tunnels import needs_wireguard, new_pair
from tests.trials.tunnel_outage import MAX_LOSS_SECONDS, Tunnelled
from tests.trials.tunnel_peers import Office, reaches
from tests.waiting import until

pytestmark = [pytest.mark.end_to_end, pytest.mark.netns]


@needs_wireguard
def test_remote_hosts_follow_the_leader(tmp_path: Path) -> None:
    """One remote host is behind NAT, and none is reconfigured.

    "freeze all" stops the daemon and the guard, so only the kernel silences that hub.
    """
    with Tunnelled(tmp_path) as tunnelled:
        before = tunnelled.remote_configurations()
        for kind in ("kill", "transfer", "freeze all"):
            losses = tunnelled.fail_over(kind)
            assert max(losses) < MAX_LOSS_SECONDS, (kind, losses)
            until(tunnelled.has_one_hub, "only the leader has a tunnel")
        assert tunnelled.remote_configurations() == before


@needs_wireguard
def test_peers_are_added_and_removed_for_every_hub(tmp_path: Path) -> None:
    with Office(tmp_path) as office:
        office.tunnel("add", "laptop", "--preshared-key", "--output", str(office.laptop_file))
        refused = office.follower().cli("tunnel", "add", "site", "--allowed-ips", "10.231.8.64/26")
        assert "of the leader's eth0" in refused.stderr
        office.kill_at_answer("remove", "peer-10.77.0.11")
        office.await_hub()
        office.laptop.run("wg-quick", "up", str(office.laptop_file))
        until(lambda: reaches(office.laptop), "the laptop has its tunnel")
        twin = tmp_path / "twin.conf"
        twin.write_text(
            f"# laptop\n[Peer]\nPublicKey = {new_pair().public}\nAllowedIPs = 10.9.0.1\n"
        )
        tried = office.follower().cli("tunnel", "import", str(twin), "--dry-run")
        assert "has a peer laptop already" in tried.stderr
        assert "2 to import" in office.tunnel("import", str(office.network.hub_file), "--dry-run")
        assert "2 imported, 1 known" in office.tunnel("import", str(office.network.hub_file))
        office.follower().call("service_reload", name="tunnel", forward=True)
        laptop, *others = json.loads(office.tunnel("list", "-o", "json"))["peers"]
        assert laptop["endpoint"].startswith("10.231.8.40:")
        assert [each["name"] for each in others] == ["peer-10.77.0.12", "peer-10.77.0.13"]
        assert office.peers_as_set().keys() == {each["public_key"] for each in (laptop, *others)}
        assert "still names peer-10.77.0.11" in office.cluster.wait_leader().status()["note"]
    client = read_tunnel_file(office.laptop_file)
    files = [*tmp_path.glob("node-1/**/*"), *tmp_path.glob("*.log")]
    kept = b"".join(path.read_bytes() for path in files if path.is_file())
    assert laptop["public_key"].encode() in kept
    for secret in (client.private_key, client.peers[0].preshared_key):
        assert secret.encode() not in kept
        assert b64decode(secret) not in kept
