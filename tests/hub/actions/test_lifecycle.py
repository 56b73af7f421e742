"""Access rules and grants on a cluster, also through upgrades, recoveries and restores."""

from __future__ import annotations

from functools import partial

import pytest
from attrs import evolve

from nefia.base.errors import NefiaError, NewerFormat
from nefia.state.codec import FEATURES
from tests.hub.actions.office import ISSUER, refused
from tests.hub.actions.restoring import restore_alone
from tests.hub.actions.restoring import without_kernel as without_kernel
from tests.node.recovering import recover_alone

pytestmark = pytest.mark.slow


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


async def test_a_voter_with_0_2_0_holds_back_rules_and_grants(unformed):
    office, cluster = unformed, unformed.cluster
    current, cluster.settings = cluster.settings, evolve(cluster.settings, features=3)
    await cluster.form("n2")
    cluster.settings = current
    await cluster.start("n1")
    await cluster.ask("n2", "add_peer", id="n1", addr="n1:9700")
    await cluster.ask("n2", "transfer_leader", to="n1")
    assert await cluster.new_leader("n2") == "n1"
    requests = {
        "tunnel_access_allow": {"service": "wg0", "group": "office", "to": ["hub"]},
        "tunnel_access_revoke": {"service": "wg0", "group": "office"},
        "tunnel_access_default": {"service": "wg0", "default": "none"},
        "tunnel_access_off": {"service": "wg0"},
        "tunnel_invite": {"name": "anna"},
        "tunnel_uninvite": {"name": "anna"},
        "sign_in_link": {"name": "ada"},
        "sign_in_revoke": {"who": "ada"},
        "portal_sign_in": {"issuer": ISSUER, "subject": "bob", "claims": ["staff"]},
    }
    for action, params in requests.items():
        with pytest.raises(NewerFormat, match="access rules") as raised:
            await office.ask(action, **params)
        assert raised.value.changed is False


async def test_no_member_with_0_2_0_joins_a_cluster_with_rules(office):
    cluster = office.cluster
    await office.tunnel("access_default", default="none")
    cluster.settings = evolve(cluster.settings, features=3)
    await cluster.start("n2")
    with pytest.raises(NewerFormat, match=f"feature level {FEATURES}"):
        await office.ask("add_peer", id="n2", addr="n2:9700")
    assert cluster.members() == {"n1": True}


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
