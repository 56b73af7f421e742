"""Old data is raised to the oldest feature level, and an older program is no peer."""

import pytest
import trio
from attrs import evolve

from nefia.base.errors import NewerFormat
from nefia.base.feature_levels import OLDEST_LEVEL
from nefia.node.replication.replica import Replica
from nefia.state.codec import FEATURES
from nefia.state.commands import PutValue
from tests.node.cluster import SETTINGS
from tests.node.old_data import at_level

ALL = ("n1", "n2", "n3")
OLD_LEVEL = 5


@pytest.fixture
async def stopped(nodes):
    with at_level(nodes, OLD_LEVEL):
        await nodes.form(*ALL)
        await nodes.push("n1", "old")
        for name in ALL:
            nodes.crash(name)
        await trio.sleep(0.1)
    return nodes


def level_on(nodes, name):
    raft = nodes.up[name].raft
    return raft.log.configuration_at(raft.commit_index)[1].features


async def start_two(nodes):
    await nodes.start("n1")
    await nodes.start("n2")
    return await nodes.new_leader()


async def test_an_absent_voter_holds_back_only_the_newest_level(stopped):
    leader = await start_two(stopped)
    await trio.sleep(10)
    assert level_on(stopped, "n1") == level_on(stopped, "n2") == OLDEST_LEVEL
    await stopped.ask(leader, "kv_put", key="needs", value="level 9")

    await stopped.start("n3")
    await stopped.until(lambda: level_on(stopped, "n3") == FEATURES)
    await stopped.until(lambda: len(stopped.digests()) == 1)
    assert not stopped.failures


async def test_a_minority_raises_nothing(stopped):
    await stopped.start("n1")
    await trio.sleep(10)
    assert stopped.up["n1"].raft.log.configuration.features == OLD_LEVEL


@pytest.mark.release
@pytest.mark.parametrize("waits", [True, False], ids=["as built", "without the wait"])
async def test_no_command_precedes_the_raise(stopped, monkeypatch, waits):
    """Otherwise an older program would open a log whose commands it cannot read."""
    if not waits:
        monkeypatch.setattr(Replica, "_has_old_level", False)
    await stopped.start("n1")
    await stopped.start("n2")
    replicas = [stopped.up[name].node.replica for name in ("n1", "n2")]
    while not (leaders := [it for it in replicas if it.raft.leader]):  # noqa: ASYNC110
        await trio.sleep(0.0005)
    [leader] = leaders
    assert not leader.raft.leader.may_change
    levels = []
    propose = type(leader.raft).propose

    def noting(raft, now, payloads):
        levels.append(raft.log.configuration.features)
        return propose(raft, now, payloads)

    monkeypatch.setattr(type(leader.raft), "propose", noting)
    await leader.change(PutValue("needs", "level 9", None, None))
    assert min(levels) == (OLDEST_LEVEL if waits else OLD_LEVEL)


@pytest.mark.release
async def test_a_voter_that_returns_with_its_old_program_gets_nothing(stopped):
    leader = await start_two(stopped)
    stopped.settings = evolve(SETTINGS, features=OLD_LEVEL)
    last_index = (await stopped.start("n3")).raft.log.last_index
    await stopped.push(leader, "new")
    await trio.sleep(10)
    assert stopped.leader == leader
    assert stopped.up["n3"].raft.log.last_index == last_index
    [link] = [it for it in stopped.up[leader].node.status().evidence.peers if it.id == "n3"]
    assert "too old" in link.error

    stopped.settings = SETTINGS
    await stopped.restart("n3")
    await stopped.until(lambda: level_on(stopped, "n3") == FEATURES)


async def test_an_old_program_cannot_be_added(nodes):
    await nodes.form("n1")
    nodes.settings = evolve(SETTINGS, features=OLDEST_LEVEL - 1)
    await nodes.start("n2")
    with pytest.raises(NewerFormat, match="one release at a time"):
        await nodes.ask("n1", "add_peer", id="n2", addr="n2:9700")
    assert nodes.members() == {"n1": True}
