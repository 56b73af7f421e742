"""A dry run of a removal finds what the removal would, and commits nothing."""

import pytest

from nefia.base.errors import NotFound
from tests.hub.actions.dns_stubs import without_dnsmasq as without_dnsmasq
from tests.hub.actions.office import Office, new_key
from tests.hub.actions.restoring import without_kernel as without_kernel

pytestmark = pytest.mark.slow


async def with_resolver(office: Office) -> dict:
    """Give Ann a device, which is the upstream of the hub's DNS."""
    peer = (await office.tunnel("add", name="resolver", public_key=new_key(), owner="Ann"))["peer"]
    await office.tunnel("dns_on", upstreams=[peer["allowed_ips"][0].removesuffix("/32")])
    return peer


async def test_a_persons_dry_run_lists_the_devices_and_keeps_them(office):
    await with_resolver(office)

    tried = await office.ask("person_remove", who="Ann", dry_run=True)

    assert [each["name"] for each in tried["devices"]] == ["resolver"]
    assert not tried["changed"]
    assert (await office.peer("resolver"))["state"] == "active"
    assert (await office.ask("person_show", who="Ann"))["person"]["state"] == "active"
    assert tried["warnings"]
    assert tried["warnings"] == (await office.ask("person_remove", who="Ann"))["warnings"]


async def test_a_peers_dry_run_names_the_key_and_keeps_it(office):
    peer = await with_resolver(office)

    tried = await office.tunnel("remove", name="resolver", dry_run=True)

    assert tried["peer"]["public_key"] == peer["public_key"]
    assert not tried["changed"]
    assert (await office.peer("resolver"))["state"] == "active"
    assert tried["warnings"] == (await office.tunnel("remove", name="resolver"))["warnings"]
    again = await office.tunnel("remove", name="resolver", dry_run=True)
    assert again["peer"]["state"] == "removed"


async def test_a_dry_run_needs_force_for_an_unknown_key_and_does_not_revoke_it(office):
    key = new_key()
    with pytest.raises(NotFound):
        await office.tunnel("remove", name=key, dry_run=True)

    tried = await office.tunnel("remove", name=key, force=True, dry_run=True)

    assert tried["peer"]["public_key"] == key
    assert (await office.tunnel("add", name="new", public_key=key))["changed"]
