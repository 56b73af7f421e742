"""The help desk's commands, on real daemons and with real WireGuard clients."""

import json
from datetime import datetime, timedelta
from pathlib import Path

import pytest

from nefia.config.tunnel.wg_quick import read_tunnel_file
from tests.lab.hosts import Host
from tests.lab.remotes import Remotes
from tests.lab.site import Site
from tests.lab.tunnels import needs_wireguard, reaches
from tests.waiting import until

pytestmark = [pytest.mark.end_to_end, pytest.mark.netns, needs_wireguard]


def is_cut_off(host: Host, file: Path) -> bool:
    """Restart the tunnel, so that the client tries a handshake at once."""
    host.run("wg-quick", "down", str(file))
    host.run("wg-quick", "up", str(file))
    return not any(reaches(host) for _ in range(3))


def test_a_rotated_key_is_cut_off_on_every_hub_and_the_new_file_works(site: Site) -> None:
    first, second, moved = (
        site.directory / f"{name}.conf" for name in ("first", "second", "moved")
    )
    office = Remotes(site).form()
    laptop, remote = office.laptop, office.hosts[0]
    remote_file = office.peers[0].file
    office.tunnel("defaults", "--route", "192.168.1.0/24", "--lifetime", "30d")
    own = ("--owner", "Anna Keller", "--mtu", "1300", "--preshared-key")
    office.tunnel("add", "laptop", *own, "--output", str(first))
    laptop.run("wg-quick", "up", str(first))
    until(lambda: reaches(laptop), "the laptop has its tunnel")
    before = json.loads(office.tunnel("show", "laptop", "-o", "json"))["peer"]

    office.tunnel("rotate", "laptop", "--output", str(second))
    assert not reaches(laptop)
    office.kill_at_answer("rotate", "peer-10.77.0.11", "--output", str(moved))
    site.serving()
    until(lambda: reaches(office.hosts[1]), "another client reaches the next hub")
    for host, old, new in ((laptop, first, second), (remote, remote_file, moved)):
        assert is_cut_off(host, old)
        host.run("wg-quick", "down", str(old))
        host.run("wg-quick", "up", str(new))
        until(lambda host=host: reaches(host), f"{new.name} works")

    office.tunnel("set", "laptop", "--group", "staff")
    [after] = json.loads(office.tunnel("list", "--group", "staff", "-o", "json"))["peers"]
    reprinted = office.tunnel("add", "laptop", "--public-key", after["public_key"])
    assert reprinted == office.tunnel("show", "laptop")
    [after] = json.loads(office.tunnel("list", "keller", "-o", "json"))["peers"]
    for setting in ("allowed_ips", "owner", "client", "has_preshared_key"):
        assert after[setting] == before[setting]
    ends = [datetime.fromisoformat(each["expires_at"]) for each in (before, after)]
    assert abs(ends[1] - ends[0]) < timedelta(minutes=1), "a failover stops cluster time"
    history = office.follower().cli("cluster", "history").stdout
    assert history.count("has a new key") == 2
    assert "the person Anna Keller" in history
    assert "Keller" not in json.dumps(site.leader().status())
    written = read_tunnel_file(second)
    assert written.peers[0].preshared_key != read_tunnel_file(first).peers[0].preshared_key
    completed = reprinted.replace("<its own>", written.private_key)
    assert completed.replace("<as before>", written.peers[0].preshared_key) == second.read_text()
    assert "MTU = 1300\n" in reprinted
    assert "AllowedIPs = 10.77.0.0/24, 192.168.1.0/24\n" in reprinted
