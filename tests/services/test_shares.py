"""Which shares get a gate, and what an operator is told about the others."""

from pathlib import Path

import pytest

from nefia.guard.share_fence.gate import Server, server_of
from nefia.linux import mounts
from nefia.services.shares import advice
from nefia.services.shares.locate import share_at

STATE = Path("/srv/state")
OPTIONS = "rw,vers=4.2,hard,proto=tcp,timeo=600,addr=192.0.2.9"


def mount(point, kind="nfs4", options=OPTIONS):
    escaped = str(point).replace(" ", r"\040")
    return mounts.parse(f"41 22 0:44 / {escaped} rw shared:7 - {kind} nas:/srv/nas {options}")


@pytest.fixture
def mounted(monkeypatch):
    """The mount of each path. All others are on the machine's own disk."""
    table = {}
    own_disk = mount("/", "ext4", "rw")
    monkeypatch.setattr(mounts, "mount_of", lambda path: table.get(str(path), own_disk))
    return table


@pytest.mark.parametrize(
    ("kind", "options", "needs_gate", "why_exposed"),
    [
        ("nfs4", OPTIONS, True, ""),
        ("nfs", OPTIONS.replace("tcp", "udp"), False, "proto=udp"),
        ("cifs", "rw", False, "CIFS"),
        ("ceph", "rw", False, ""),
    ],
)
def test_only_nfs_over_tcp_gets_a_gate(mounted, kind, options, needs_gate, why_exposed):
    mounted["/proc"] = mount("/proc", kind, options)
    found = share_at("/proc", [STATE])

    assert found.needs_gate is needs_gate
    assert why_exposed in found.why_exposed
    assert bool(found.why_exposed) is bool(why_exposed)


@pytest.mark.parametrize("needed", ["/", str(STATE)])
def test_no_gate_is_put_before_a_server_that_nefia_needs(mounted, needed):
    mounted["/proc"] = mount("/proc")
    mounted[needed] = mount(needed)
    found = share_at("/proc", [STATE])
    assert not found.needs_gate
    assert f"also has {needed}," in found.why_exposed

    mounted[needed] = mount(needed, options=OPTIONS.replace("192.0.2.9", "192.0.2.8"))
    assert share_at("/proc", [STATE]).needs_gate


def test_the_machines_own_disk_is_not_synced():
    assert share_at("/", []) is None


def test_the_server_is_where_the_mount_says():
    assert server_of(mount("/mnt")) == Server("192.0.2.9", 2049)
    assert server_of(mount("/mnt", options="port=20490,addr=::9")) == Server("::9", 20490)


def test_a_mount_that_shares_its_cache_is_named_with_its_line(mounted, tmp_path, monkeypatch):
    monkeypatch.setattr(advice, "FSTAB", tmp_path / "fstab")
    mounted["/my nas/db"] = mount("/my nas")
    mounted["/own/db"] = mount("/own", options=f"{OPTIONS},nosharecache")
    [sentence] = advice.shared_caches(["/my nas/db", "/own/db", "/var/lib/db"])
    assert sentence.endswith(r": nas:/srv/nas /my\040nas nfs vers=4.2,hard,nosharecache 0 0")

    advice.FSTAB.write_text("# old /my\\040nas nfs soft\nnas:/a /my\\040nas nfs4 _netdev 0 0\n")
    [sentence] = advice.shared_caches(["/my nas/db"])
    assert sentence.endswith(r": nas:/a /my\040nas nfs4 _netdev,nosharecache 0 0")
