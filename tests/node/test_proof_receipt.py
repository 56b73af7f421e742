"""Which datagrams prove that a tenure is over, and when a follower warns that none arrive."""

from types import SimpleNamespace

import pytest
import trio

from nefia.api.remarks.node import UdpUnavailable
from nefia.base.commitment import SECRET_BYTES, commitment_of
from nefia.node.fence_proofs import MAX_EARLY, FenceProofs
from nefia.state.commands import AcquireTenure, PledgeTenure
from tests.node.staged import MOMENT, TERM, StagedNode

SECRET = b"s" * SECRET_BYTES
COMMITMENT = commitment_of(SECRET)
PLEDGE = PledgeTenure(TERM, COMMITMENT)
SILENT = UdpUnavailable("b", "", 1.0)


class Follower(StagedNode):
    def __init__(self, *log, **options):
        super().__init__(**options)
        self.follow("b")
        self.remember(*log)
        self.port = SimpleNamespace(problem="")
        self.proofs = FenceProofs(self.replica, self.clock, self.port)

    def receive_junk(self, count, size=SECRET_BYTES):
        for number in range(count):
            self.proofs.on_datagram(bytes([number]) * size)

    async def has_proof(self, commitment=COMMITMENT):
        with trio.move_on_after(5) as scope:
            await self.proofs.wait_for_proof(commitment)
        return not scope.cancelled_caught

    async def warning(self, at):
        await trio.sleep_until(at)
        return self.proofs.warning


async def test_only_the_secret_is_a_proof_and_junk_cannot_displace_it(nursery):
    node = Follower(PLEDGE)

    async def send():
        await trio.sleep(1)
        node.proofs.on_datagram(COMMITMENT.encode())
        node.receive_junk(1)
        await trio.sleep(1)
        node.proofs.on_datagram(SECRET)
        node.receive_junk(MAX_EARLY)

    nursery.start_soon(send)
    assert await node.has_proof()
    assert trio.current_time() == 2


@pytest.mark.parametrize(("junk", "is_kept"), [(MAX_EARLY - 1, True), (MAX_EARLY, False)])
async def test_a_few_secrets_are_kept_until_their_commitment_is_applied(junk, is_kept):
    node = Follower()
    node.proofs.on_datagram(SECRET)
    node.receive_junk(junk)
    node.receive_junk(MAX_EARLY, size=SECRET_BYTES + 1)
    assert await node.has_proof() == is_kept


async def test_nothing_proves_the_end_of_a_tenure_without_a_commitment():
    node = Follower(AcquireTenure(TERM))
    node.proofs.on_datagram(b"")
    assert not await node.has_proof("")


async def test_a_follower_warns_after_35_seconds_without_a_greeting():
    node = Follower(PLEDGE)
    assert await node.warning(at=35) is None
    assert await node.warning(at=35 + 2 * MOMENT) == SILENT  # Cluster time has whole milliseconds.
    await trio.sleep_until(40)
    node.proofs.on_datagram(COMMITMENT.encode())
    await trio.sleep(10)
    node.receive_junk(1)
    assert await node.warning(at=75) is None
    assert await node.warning(at=75 + MOMENT) == SILENT


async def test_a_new_tenure_has_35_seconds_to_greet():
    node = Follower()
    await trio.sleep(100)
    node.remember(PLEDGE)
    assert await node.warning(at=135) is None
    assert await node.warning(at=135.01) == SILENT


async def test_a_follower_that_cannot_listen_warns_at_once():
    node = Follower(PLEDGE, heartbeat_timeout=3)
    node.port.problem = "the port is taken"
    assert node.proofs.warning == UdpUnavailable("b", "the port is taken", 3)


@pytest.mark.parametrize(
    ("tenure", "leader_id", "may_lead"),
    [
        pytest.param(PLEDGE, "b", False, id="witness"),
        pytest.param(PLEDGE, "a", True, id="leader"),
        pytest.param(PLEDGE, None, True, id="no leader"),
        pytest.param(AcquireTenure(TERM), "b", True, id="no commitment"),
        pytest.param(PledgeTenure(TERM - 1, COMMITMENT), "b", True, id="earlier tenure"),
    ],
)
async def test_a_node_that_would_use_no_proof_does_not_warn(tenure, leader_id, may_lead):
    node = Follower(tenure, may_lead=may_lead)
    node.follow(leader_id)
    assert await node.warning(at=100) is None
