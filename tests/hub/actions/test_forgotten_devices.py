"""A leaver's device that only an old file knows of must not pass unnoticed."""

import pytest

from nefia.state.commands import AddTunnelPeerV4
from tests.hub.actions.office import new_key
from tests.hub.actions.restoring import access, restore_as_0_10, save

pytestmark = pytest.mark.slow


async def give_to_a_leaver(office):
    await office.ask("person_add", name="Lee")
    await office.ask("person_assign", service="wg0", name="lee", who="Lee", keep_key=True)
    await office.ask("person_suspend", who="Lee")


async def narrow(office):
    await office.tunnel("set", name="lee", group="contractors")


async def limit(office):
    await office.tunnel("set", name="lee", expires="30d")


async def leave_alone(office):
    pass


def old_file(key):
    return [{"name": "lee", "public_key": key, "allowed_ips": ["10.77.0.202/32"]}]


@pytest.mark.parametrize(
    ("change", "lost"),
    [(give_to_a_leaver, "person"), (narrow, "group"), (limit, "expiry"), (leave_alone, None)],
)
async def test_an_import_after_a_restore_lifts_no_restriction(office, change, lost):
    before = save(office)
    key = new_key()
    await office.tunnel("import", peers=old_file(key))
    await change(office)
    await restore_as_0_10(office, before)

    refused = (await office.tunnel("import", peers=old_file(key)))["refused"]

    assert (key in access(office)) == (lost is None)
    if lost:
        assert f"lose the {lost}" in refused[key]


async def test_nor_does_an_import_into_a_renamed_tunnel(office):
    key = new_key()
    added = AddTunnelPeerV4("former", "lee", key, ("10.77.0.202/32",), group="contractors")
    await office.cluster.up["n1"].node.replica.change_all([added], "")

    refused = (await office.tunnel("import", peers=old_file(key)))["refused"]

    assert "lose the group" in refused[key]
