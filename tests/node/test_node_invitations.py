"""The leader's part in invitations: their history, their end, and their one addition."""

import time

import pytest
from attrs import evolve

from nefia.base.errors import Conflict, NoLeader, NotMember, Permission
from nefia.node.cluster.invitations import InvitationStep, Use
from nefia.node.cluster.revocation import first_unused_second

pytestmark = pytest.mark.slow

INVITE = InvitationStep("n4", "uid 1000", witness=False)


def use(index, first_second=5):
    return evolve(INVITE, use=Use("192.0.2.4", "n4:9700", first_second, index))


def with_tls(cluster):
    return evolve(cluster.up["n1"].node.membership, shown_by=lambda _: "a certificate")


async def events(cluster):
    found = (await cluster.ask("n1", "history"))["events"]
    return [(e["code"], e["asked_by"]) for e in found if e["node_id"] == "n4"]


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("inviter", ["n1", "n2"])
async def test_an_invitation_and_its_first_use_are_recorded_with_the_user(cluster, inviter):
    record = cluster.up[inviter].node.invitations.record
    index = await record(INVITE)
    for _ in range(3):
        await record(use(index))
    user = f"uid 1000 on {inviter}"
    assert await events(cluster) == [("invited", user), ("invitation_used", user)]


async def test_an_invitation_waits_for_an_election_but_needs_a_majority(cluster):
    cluster.crash("n1")
    await cluster.up["n2"].node.invitations.record(INVITE)
    cluster.crash("n3")
    with pytest.raises(NoLeader, match="cannot be recorded"):
        await cluster.up["n2"].node.invitations.record(INVITE)


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("if_needed", [False, True])
async def test_a_node_that_never_became_a_member_is_revoked(cluster, if_needed):
    record, node = cluster.up["n2"].node.invitations.record, cluster.up["n1"].node
    ahead = int(time.time()) + 600  # The inviting member's clock.
    index = await record(INVITE)
    await record(use(index, ahead))
    assert not (await with_tls(cluster).remove("n4", revoke=True, dry_run=True)).changed
    assert (await with_tls(cluster).remove("n4", revoke=True, if_needed=if_needed)).changed
    assert node.configuration.not_before("n4") == ahead + 1
    assert not (await with_tls(cluster).remove("n4", revoke=True, if_needed=True)).changed
    with pytest.raises(Permission, match="this invitation has ended"):
        await record(use(index, ahead))
    with pytest.raises(Conflict):
        await node.membership.add("n4", "n4:9700", wait=False, preflight=False, first_second=ahead)
    await record(use(await record(INVITE), ahead + 1))


async def test_an_id_that_the_history_lacks_is_revoked_only_by_force(cluster):
    with pytest.raises(NotMember) as refused:
        await with_tls(cluster).remove("n4", revoke=True)
    assert "--force" in refused.value.hint
    assert (await with_tls(cluster).remove("n4", revoke=True, force=True)).changed
    assert cluster.up["n1"].node.configuration.not_before("n4") > 0


async def test_an_invitation_adds_its_node_once(cluster):
    """The inviting member may never hear of its success, and ask again after a removal."""
    node = cluster.up["n1"].node
    options = {"wait": False, "preflight": False}
    await node.membership.add("n4", "n4:9700", first_second=5, **options)
    assert not (await node.membership.add("n4", "n4:9700", first_second=5, **options)).changed
    await node.membership.remove("n4")
    with pytest.raises(Conflict, match="was removed after it had used this invitation"):
        await node.membership.add("n4", "n4:9700", first_second=5, **options)
    later = first_unused_second(node.configuration, node.machine.history_after(0), "n4")
    assert (await node.membership.add("n4", "n4:9700", first_second=later, **options)).changed
