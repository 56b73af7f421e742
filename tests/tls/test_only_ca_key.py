"""The leader removes the only member with the CA key only if the request accepts that loss."""

from unittest.mock import patch

import pytest
import trio

from nefia.base.errors import LossNotAccepted
from nefia.tls.keystore import CA_KEY, write_files
from tests.tls.cluster import error_of, soon, tls_cluster

pytestmark = [pytest.mark.simulated, pytest.mark.slow]


def codes(answer):
    return [loss["code"] for loss in answer.get("losses", ())]


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("holder", [0, 1], ids=["the leader", "a follower"])
async def test_the_loss_must_be_accepted(holder):
    async with tls_cluster(holder=holder) as cluster:
        leader = cluster.members[0]
        leaving = cluster.members[holder].id
        for more in ({}, {"force": True}, {"accept": ["another_loss"]}):
            refusal = await error_of(leader.ask("remove_peer", id=leaving, **more))
            assert isinstance(refusal, LossNotAccepted)
            assert refusal.changed is False
            assert codes(refusal.details) == ["only_ca_key"]
        assert codes(await leader.ask("remove_peer", id=leaving, dry_run=True)) == ["only_ca_key"]
        assert leaving in leader.node.configuration.ids

        removed = await leader.ask("remove_peer", id=leaving, accept=["only_ca_key"])
        assert removed["changed"]
        assert codes(removed) == ["only_ca_key"]


async def test_a_follower_forwards_the_refusal_and_the_acceptance():
    async with tls_cluster(holder=1) as cluster:
        _, holder, asking = cluster.members
        refusal = await error_of(asking.ask("remove_peer", id=holder.id, forward=True))
        assert codes(refusal.details) == ["only_ca_key"]
        removed = await asking.ask(
            "remove_peer", id=holder.id, forward=True, accept=["only_ca_key"]
        )
        assert removed["changed"]


async def test_a_copy_of_the_key_ends_the_refusal_at_once():
    async with tls_cluster(holder=1) as cluster:
        leader, holder, other = cluster.members
        write_files(other.directory, {CA_KEY: cluster.ca.key})
        assert codes(await leader.ask("remove_peer", id=holder.id)) == []


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("is_dead", [True, False], ids=["dead", "stolen"])
async def test_a_lost_machine_is_removed_without_a_question(is_dead):
    async with tls_cluster(holder=1) as cluster:
        leader, holder, _ = cluster.members
        await soon(lambda: leader.node.status().ca_key_on == holder.id)
        if is_dead:
            await holder.kill()
        removed = await leader.ask("remove_peer", id=holder.id, revoke=not is_dead)
        assert removed["changed"]
        assert codes(removed) == ["only_ca_key"]


async def test_two_removals_at_once_do_not_take_both_keys():
    async with tls_cluster(holder=1) as cluster:
        leader, first, second = cluster.members
        write_files(second.directory, {CA_KEY: cluster.ca.key})
        search = leader.daemon._provisioner.certificates._search
        before = await search.ask_all()
        await leader.ask("remove_peer", id=first.id)

        async def answers_from_before():
            await trio.lowlevel.checkpoint()
            return before

        with patch.object(search, "ask_all", answers_from_before):
            refusal = await error_of(leader.ask("remove_peer", id=second.id))
        assert isinstance(refusal, LossNotAccepted)
