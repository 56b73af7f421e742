"""How a node treats the datagrams about its leader's tenure (docs/design/fencing.md)."""

import socket

import pytest
import trio

from nefia.base.commitment import SECRET_BYTES, commitment_of
from nefia.node.fence_proofs import (
    GREETING_SECONDS,
    MAX_EARLY,
    SILENCE_SECONDS,
    FenceProofs,
)
from nefia.state.commands import PledgeTenure
from tests.node.cluster import Cluster

pytestmark = pytest.mark.slow

SECRET = b"s" * SECRET_BYTES
COMMITMENT = commitment_of(SECRET)


async def publish(cluster: Cluster, commitment: str) -> None:
    replica = cluster.up["n1"].node.replica
    await replica.change(PledgeTenure(replica.raft.term, commitment))
    await cluster.until(cluster.is_calm)


@pytest.fixture
async def proofs(cluster: Cluster) -> FenceProofs:
    """Return the `FenceProofs` of a follower whose leader has published that commitment."""
    await publish(cluster, COMMITMENT)
    return cluster.up["n2"].node.fence_proofs


async def proves(proofs: FenceProofs, commitment: str) -> bool:
    with trio.move_on_after(0.1):
        await proofs.wait_for_proof(commitment)
        return True
    return False


async def test_the_secret_is_a_proof_however_often_it_arrives(proofs: FenceProofs) -> None:
    for _ in range(2):
        proofs.on_datagram(SECRET)
        assert await proves(proofs, COMMITMENT)
    assert not await proves(proofs, commitment_of(b"another"))


async def test_a_secret_may_arrive_before_its_commitment_is_applied(cluster: Cluster) -> None:
    """A leader that dies at once has not announced that its `acquired` is committed."""
    proofs = cluster.up["n2"].node.fence_proofs
    proofs.on_datagram(SECRET)
    await publish(cluster, COMMITMENT)
    assert await proves(proofs, COMMITMENT)


async def test_garbage_does_not_evict_a_proof(proofs: FenceProofs) -> None:
    proofs.on_datagram(SECRET)
    for number in range(2 * MAX_EARLY):
        proofs.on_datagram(number.to_bytes(SECRET_BYTES))
    assert await proves(proofs, COMMITMENT)


async def test_nothing_but_the_secret_is_a_proof(proofs: FenceProofs) -> None:
    for data in (b"", SECRET[1:], SECRET + b"s", COMMITMENT.encode(), bytes.fromhex(COMMITMENT)):
        proofs.on_datagram(data)
    assert not await proves(proofs, COMMITMENT)
    proofs.on_datagram(SECRET)
    assert not await proves(proofs, ""), "without a commitment only time tells"


@pytest.mark.release
async def test_a_node_that_receives_no_greeting_reports_it(proofs: FenceProofs) -> None:
    for _ in range(5):
        await trio.sleep(GREETING_SECONDS)
        proofs.on_datagram(COMMITMENT.encode())
    assert proofs.warning is None
    await trio.sleep(SILENCE_SECONDS + 1)
    assert "UDP from n1" in str(proofs.warning)


@pytest.mark.release
async def test_a_port_that_is_taken_is_reported_and_waited_for(
    cluster: Cluster, proofs: FenceProofs
) -> None:
    async with trio.open_nursery() as nursery:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as other:
            other.bind(("127.0.0.1", 0))
            address = other.getsockname()
            nursery.start_soon(cluster.up["n2"].node.udp_port.listen, f"127.0.0.1:{address[1]}")
            await trio.sleep(GREETING_SECONDS / 4)
            assert "in use" in str(proofs.warning)
        await trio.sleep(GREETING_SECONDS)
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as guard:
            guard.sendto(SECRET, address)
        assert await proves(proofs, COMMITMENT)
        assert proofs.warning is None
        nursery.cancel_scope.cancel()


@pytest.mark.release
async def test_the_leader_has_nothing_to_warn_of(cluster: Cluster, proofs: FenceProofs) -> None:
    await trio.sleep(2 * SILENCE_SECONDS)
    assert proofs.warning
    assert cluster.up["n1"].node.fence_proofs.warning is None


@pytest.mark.release
async def test_no_greeting_is_expected_from_a_leader_without_a_commitment(
    cluster: Cluster, proofs: FenceProofs
) -> None:
    """This happens when `services:` is emptied: the last commitment stays in the state."""
    await cluster.up["n1"].node.placement_requests.transfer("n3", "")
    await trio.sleep(2 * SILENCE_SECONDS)
    assert proofs.warning is None
