"""Access rules and grants on a cluster, also through upgrades, recoveries and restores."""

from functools import partial

import pytest

from nefia.base.errors import NefiaError
from tests.hub.actions.office import refused
from tests.hub.actions.restoring import restore_alone
from tests.hub.actions.restoring import without_kernel as without_kernel
from tests.node.recovering import recover_alone

pytestmark = pytest.mark.slow


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("start_over", [recover_alone, restore_alone])
async def test_a_new_beginning_voids_grants_and_keeps_rules(three, start_over):
    await three.tunnel("access_allow", group="office", to=["hub"])
    anna, link = await three.invite("anna"), await three.link()
    ada, bob = await three.admin(), await three.sign_in("bob")
    await bob.add_device("phone")
    rules = await three.tunnel("access")
    await start_over(three.cluster)
    for use in (anna.use, partial(link, "use_link")):
        with refused("bad_link"):
            await use()
    for visitor in (ada, bob):
        with refused("signed_out"):
            await visitor("me")
    assert await three.tunnel("access") == rules
    bob = await three.sign_in("bob")
    assert [each["label"] for each in (await bob("devices"))["devices"]] == ["phone"]


async def test_the_portal_offers_a_group_that_only_a_rule_names(office):
    await office.tunnel("access_allow", group="auditors", to=["hub"])
    ada = await office.admin()
    assert (await ada("groups"))["groups"] == ["auditors", "contractors", "office"]


@pytest.mark.parametrize(
    ("to", "hint"),
    [
        ("10.88.0.1", "nefia tunnel access show"),
        ("10.88.0.100/24", "10.88.0.0/24 for the network, or 10.88.0.100 for"),
        ("fe80::1%eth0", "give an address"),
    ],
)
async def test_a_wrong_target_gets_a_fitting_hint(office, to, hint):
    await office.tunnel("access_allow", group="office", to=["fd00::/8"])
    with pytest.raises(NefiaError) as raised:
        await office.tunnel("access_revoke", group="office", to=[to])
    assert hint in raised.value.hint
