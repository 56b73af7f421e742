"""The fakes in `staged` and its neighbours behave as the classes that they stand for.

Each scenario runs on a staged node and on a real one, in a simulated cluster.
"""

import inspect
import math
from types import SimpleNamespace

import pytest
import trio

from nefia.base.errors import InvalidArgument, NotLeader, OutcomeUnknown
from nefia.net.call import Call
from nefia.net.calls import Calls
from nefia.net.mesh import Mesh
from nefia.node.history import EventRecorder
from nefia.node.placement.survey_messages import Ping
from nefia.services.guard_client.client import GuardClient
from nefia.services.interface import Service
from nefia.services.tenure import TenureManager
from nefia.state.codec import FEATURES
from nefia.state.commands import AcquireTenure, ReleaseTenure, Remember
from nefia.state.records import Refusal
from tests.node.staged import StagedCalls, StagedMesh, StagedNode, StagedServices, seconds_taken
from tests.node.staged_switchover import StagedHistory, SwitchingNode
from tests.node.staged_tenure import StagedGuard, StagedService

ECHO = Call(250, Ping, Ping, level=FEATURES, max_bytes=64)
NEWER = Call(251, Ping, Ping, level=FEATURES + 1, max_bytes=64)


def staged():
    node = StagedNode()

    async def lose_c():
        node.silence("c")

    async def follow_b():
        node.follow("b", node.raft.term + 1)

    def serve_on_b(call, handler):
        node.mesh.calls.serve(call, handler)
        node.mesh.calls.members = lambda peer, request: handler("a", request)

    return SimpleNamespace(
        replica=node.replica,
        mesh=node.mesh,
        health=node.health,
        lose_c=lose_c,
        follow_b=follow_b,
        serve_on_b=serve_on_b,
    )


async def real(nodes):
    await nodes.form("a", "b", "c")
    await trio.sleep(1)
    node = nodes.up["a"].node

    async def lose_c():
        nodes.crash("c")
        await trio.sleep(2)

    async def follow_b():
        await node.placement_requests.transfer("b", "")
        await nodes.until(lambda: node.leader_id == "b")

    return SimpleNamespace(
        replica=node.replica,
        mesh=node._mesh,
        health=node.member_health,
        lose_c=lose_c,
        follow_b=follow_b,
        serve_on_b=nodes.up["b"].node.calls.serve,
    )


@pytest.fixture(params=["staged", "real"])
async def node(request, nodes):
    """The leader `a` of the voters `a`, `b` and `c`."""
    return staged() if request.param == "staged" else await real(nodes)


async def test_a_change_is_applied_and_wakes_the_observers(node):
    replica = node.replica
    seen = []
    replica.observers.append(lambda: seen.append(remembered(replica.applier.machine)))
    changed = replica.changed
    await replica.change(Remember("web", "port", "80"))
    assert changed.is_set()
    assert seen[-1] == {"port": "80"}
    assert remembered(await replica.read()) == {"port": "80"}
    assert remembered(await replica.inherited_state()) == {"port": "80"}
    assert replica.feature_level == FEATURES


def remembered(machine):
    return machine.service_lease.remembered("web")


async def test_an_invalid_change_raises_and_a_refusal_is_returned(node):
    with pytest.raises(InvalidArgument):
        await node.replica.change(Remember("", "port", "80"))
    await node.replica.change(AcquireTenure(2))
    assert isinstance(await node.replica.change(ReleaseTenure(1)), Refusal)


async def test_an_action_gets_the_time_and_its_error_reaches_the_caller(node):
    def refuse(now):
        raise InvalidArgument("no")

    assert await node.replica.ask(lambda now: now) == trio.current_time()
    with pytest.raises(InvalidArgument):
        await node.replica.ask(refuse)


@pytest.mark.landing(first=1)
async def test_a_follower_is_woken_and_neither_changes_nor_reads(node):
    noticed = node.replica.noticed
    await node.follow_b()
    assert noticed.is_set()
    assert node.replica.raft.state_name == "Follower"
    with pytest.raises(NotLeader):
        await node.replica.change(Remember("web", "port", "80"))
    with pytest.raises(NotLeader):
        await node.replica.read()


@pytest.mark.landing(first=1)
async def test_only_a_voter_that_answers_counts_as_stalled(node):
    await node.lose_c()
    leader = node.replica.raft.leader
    for progress in leader.progress.values():
        progress.is_stalled = True
    assert leader.stalled_voters == node.health.stalled == {"b"}


@pytest.mark.landing(first=1)
async def test_a_member_that_is_lost_is_still_known(node):
    await node.lose_c()
    mesh = node.mesh
    assert mesh.met("b").features == FEATURES
    assert mesh.met("c") is None
    assert [mesh.has_met(each) for each in "bcz"] == [True, True, False]
    assert [mesh.calls.knows(each, ECHO) for each in "bcz"] == [True, False, False]
    assert not mesh.calls.knows("b", NEWER)
    assert mesh.heard_at("c") == mesh.heard_at("z") == -math.inf
    since = trio.current_time() - 1.5
    assert {peer: at > since for peer, at in mesh.poll().items()} == {"b": True, "c": False}


@pytest.mark.landing(first=1)
async def test_a_call_brings_an_answer_or_an_error_or_its_outcome_is_unknown(node):
    async def echo(peer, request):
        assert peer == "a"
        if request == Ping(2):
            raise InvalidArgument("no")
        if request == Ping(3):
            await trio.sleep_forever()
        return request

    async def ask_in_vain():
        with pytest.raises(OutcomeUnknown):
            await node.mesh.calls.ask("b", ECHO, Ping(3), 2)

    node.serve_on_b(ECHO, echo)
    assert await node.mesh.calls.ask("b", ECHO, Ping(1), 2) == Ping(1)
    with pytest.raises(InvalidArgument):
        await node.mesh.calls.ask("b", ECHO, Ping(2), 2)
    assert await seconds_taken(ask_in_vain()) == pytest.approx(2, abs=0.1)


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("is_staged", [True, False])
async def test_a_transfer_begins_is_sent_and_ends_in_the_next_term(is_staged, nodes, nursery):
    replica = SwitchingNode(nursery).replica if is_staged else (await real(nodes)).replica
    raft, term, seen = replica.raft, replica.raft.term, []

    def begin(now):
        raft.transfer(now, "b", 0.0)
        assert raft.leader.transferring

    replica.observers.append(lambda: seen.append(bool(raft.leader and raft.leader.transfer_sent)))
    await replica.ask(begin)
    while raft.leader_id != "b":
        await replica.noticed.wait()
    assert any(seen)
    assert (raft.leader, raft.term) == (None, term + 1)


TESTS_ONLY = {"__init__", "keep"}


@pytest.mark.parametrize(
    ("fake", "original"),
    [
        (StagedCalls, Calls),
        (StagedMesh, Mesh),
        (StagedServices, TenureManager),
        (StagedHistory, EventRecorder),
        (StagedGuard, GuardClient),
        (StagedService, Service),
    ],
)
def test_each_method_of_a_fake_is_called_like_the_original(fake, original):
    def form(method):
        return [*inspect.signature(method).parameters], inspect.iscoroutinefunction(method)

    own = vars(fake).items()
    methods = {name: it for name, it in own if inspect.isfunction(it) and name not in TESTS_ONLY}
    assert methods
    for name, method in methods.items():
        assert form(method) == form(getattr(original, name)), name
