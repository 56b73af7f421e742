"""Without mTLS, only older members may use public addresses. No test here opens a socket."""

import errno
from types import SimpleNamespace

import pytest
import trio

from nefia.base.feature_levels import SAFE_DEFAULTS_LEVEL
from nefia.daemon.older_members import FILE_NAME, refuse_public_addresses
from nefia.net import acceptor, dialer
from nefia.net.public_addresses import PublicAddresses
from tests.net.net_driver import LANES
from tests.waiting import eventually

PUBLIC = "11.0.0.1"
PRIVATE = "10.0.0.1"


def test_an_older_member_is_known_by_its_data_directory():
    addresses = PublicAddresses()
    addresses.refuse_except({"old": "its data"})
    assert not addresses.admit(PUBLIC, "new", "its data", "accepted")
    assert not addresses.admit(PUBLIC, "old", "other data", "accepted")
    assert not addresses.admits_datagram(PUBLIC)

    assert addresses.admit(PUBLIC, "old", "its data", "accepted")
    assert addresses.admit(PRIVATE, "old", "its data", "dialled")
    assert addresses.in_use() == {"old": PUBLIC}
    assert addresses.admits_datagram(PUBLIC)

    assert addresses.admit(PRIVATE, "old", "its data", "accepted")
    assert addresses.in_use() == {}
    assert not addresses.admits_datagram(PUBLIC)
    assert addresses.admits_datagram(PRIVATE)


async def why_not_connected(meshes, one, two):
    await meshes.start(two, one.knows(two))
    await trio.sleep(1)
    assert one.lanes_up == 0
    return one.mesh.status()[two.name].error


async def test_a_caller_from_a_public_address_is_told_why(autojump_clock, meshes, monkeypatch):
    monkeypatch.setattr(acceptor, "remote_ip", lambda stream: PUBLIC)
    one, two = meshes.nodes("one", "two")
    two.mesh.public_addresses.refuse_except({})
    said = await why_not_connected(meshes, one, two)
    assert f"{PUBLIC} is a public address, which two refuses without mTLS" in said
    two.mesh.public_addresses.refuse_except({"one": one.me.instance_id})
    await eventually(lambda: one.lanes_up == LANES)


async def test_a_public_address_is_not_dialled(autojump_clock, meshes):
    one, two = meshes.node("one"), meshes.node("two", address=f"{PUBLIC}:9700")
    one.mesh.public_addresses.refuse_except({})
    assert "which one refuses without mTLS" in await why_not_connected(meshes, one, two)


@pytest.mark.parametrize(("older", "is_greeted"), [({}, False), ({"two": "other data"}, True)])
async def test_nor_is_a_name_for_one(autojump_clock, meshes, monkeypatch, older, is_greeted):
    def admit(*arguments):
        hellos.append(arguments)
        return True

    hellos = []
    monkeypatch.setattr(dialer, "remote_ip", lambda stream: PUBLIC)
    one, two = meshes.nodes("one", "two")
    monkeypatch.setattr(two.mesh.public_addresses, "admit", admit)
    one.mesh.public_addresses.refuse_except(older)
    assert "which one refuses without mTLS" in await why_not_connected(meshes, one, two)
    assert bool(hellos) == is_greeted


@pytest.mark.parametrize("side", [acceptor, dialer])
async def test_a_reset_connection_has_no_address_to_judge(
    autojump_clock, meshes, monkeypatch, side
):
    def reset(stream):
        raise OSError(errno.ENOTCONN, "Transport endpoint is not connected")

    one, two = meshes.nodes("one", "two")
    with monkeypatch.context() as patch:
        patch.setattr(side, "remote_ip", reset)
        assert await why_not_connected(meshes, one, two)
    await eventually(lambda: one.lanes_up == LANES)


async def started(state_dir, *members, level=SAFE_DEFAULTS_LEVEL):
    """Return a node's rule after its start with these members, and the source of its faults."""
    sources = []
    node = SimpleNamespace(
        configuration=SimpleNamespace(
            members=[SimpleNamespace(id=each, instance=f"data of {each}") for each in members],
            ids=set(members),
        ),
        public_addresses=PublicAddresses(),
        conditions=SimpleNamespace(add_source=sources.append),
        resolver=SimpleNamespace(known=None),
        replica=SimpleNamespace(feature_level=level),
    )
    cluster = SimpleNamespace(refuses_public_addresses=True)
    await refuse_public_addresses(node, SimpleNamespace(cluster=cluster, state_dir=state_dir))
    return node.public_addresses, sources[0]


def admits(addresses, member):
    return addresses.admit(PUBLIC, member, f"data of {member}", "accepted")


async def test_only_the_members_at_the_first_start_are_older(tmp_path):
    await started(tmp_path, "old", "removed")
    addresses, faults = await started(tmp_path, "old", "new")
    assert not admits(addresses, "new")
    assert admits(addresses, "removed")
    assert [*faults()] == []
    assert admits(addresses, "old")
    assert [each.members for each in faults()] == [{"old": PUBLIC}]


async def test_no_fault_stops_the_rolling_upgrade(tmp_path):
    addresses, faults = await started(tmp_path, "old", level=SAFE_DEFAULTS_LEVEL - 1)
    assert admits(addresses, "old")
    assert [*faults()] == []


@pytest.mark.parametrize("damage", [lambda path: path.write_text("{"), lambda path: path.mkdir()])
async def test_a_damaged_record_does_not_split_the_cluster(tmp_path, damage):
    damage(tmp_path / FILE_NAME)
    addresses, _ = await started(tmp_path, "old")
    assert admits(addresses, "old")
    assert not admits(addresses, "new")
