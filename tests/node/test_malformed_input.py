"""Malformed input from a leader, a member or an impostor must not crash a node."""

import msgspec
import pytest

from nefia.base.errors import NefiaError, OutcomeUnknown
from nefia.net.call import RAW, Call
from nefia.net.handshake import ClusterView, Welcome, decode, encode
from nefia.node.placement.member_health import (
    MAX_NAME_CHARACTERS,
    MAX_NETWORKS,
    MAX_REASON_CHARACTERS,
    MAX_REPORT_BYTES,
    MAX_SERVICES,
    REPORT,
    Attachment,
    HealthReport,
)
from nefia.node.replication.decoding import PayloadDecoder
from nefia.node.replication.forwarding import result_of
from nefia.state.cluster.placement import STRIKES, PlacementState, Strikes
from nefia.state.codec import Malformed, batch_of, encode_change
from nefia.state.commands import AdvanceTime, Change, NewTask, PushTasks, Remember
from tests.node.cluster import Cluster
from tests.state.state_driver import Driver

pytestmark = pytest.mark.slow


def test_a_view_that_yields_no_valid_claim_is_refused() -> None:
    """A node that waits to join, or is alone, receives views even without TLS."""
    view = ClusterView(
        state="", term=1, leader_id=None, leader_addr=None, members=(), last_index=0x7E
    )
    said = encode(Welcome(node_id="n", instance_id="", cluster_id="", incarnation="", view=view))
    with pytest.raises(Malformed, match="last_index"):
        decode(said.replace(b"\x7e", b"\xff"))


@pytest.mark.parametrize(
    "line",
    [
        b"",
        b"\xff",
        b"[]",
        b'{"ok":true}',
        b'{"ok":true,"result":1}',
        b'{"ok":false,"error":1}',
        b'{"ok":true,"result":{"a":NaN}}',
        b'{"ok":true,"result":{"a":1e999}}',
        pytest.param(b'{"ok":true,"result":{"a":%b}}' % (b"[" * 500 + b"]" * 500), id="deep"),
    ],
)
def test_nonsense_from_the_leader_is_an_unknown_outcome(line: bytes) -> None:
    with pytest.raises(OutcomeUnknown):
        result_of(line)


@pytest.mark.parametrize(
    "change",
    [Change(2**60, "", AdvanceTime()), Change(1, "", PushTasks((NewTask(b"1", delay_ms=2**60),)))],
)
def test_a_leaders_commands_are_checked_like_a_clients(change: Change) -> None:
    why = PayloadDecoder(2).why_unsupported(1, batch_of([encode_change(change)]))
    assert "an invalid command" in why


@pytest.mark.parametrize("name", ["count", "at_ms", "suspect_until_ms"])
@pytest.mark.parametrize("number", [-5, 10**400], ids=["negative", "huge"])
def test_absurd_strike_records_are_ignored(name: str, number: int) -> None:
    driver = Driver()
    driver.do(Remember(STRIKES, "n", f'{{"{name}":{number}}}'))
    assert PlacementState.of(driver.restored().service_lease).strikes == {"n": Strikes()}


async def test_a_long_readiness_is_not_decoded(cluster: Cluster, monkeypatch) -> None:
    decoded = []
    monkeypatch.setattr(HealthReport, "__attrs_post_init__", lambda it: decoded.append(it.services))
    said = msgspec.msgpack.encode(["", True, 1, True, [""] * MAX_REPORT_BYTES])
    unbounded = Call(REPORT.number, RAW, RAW, level=0, max_bytes=len(said))
    with pytest.raises(NefiaError):
        await cluster.up["n2"].node.calls.ask("n1", unbounded, said, 1)
    assert not any(decoded)


@pytest.mark.release
async def test_the_report_of_the_largest_configuration_is_not_too_long(cluster: Cluster) -> None:
    network, text = ":".join(["ffff"] * 8) + "/127", "\N{SNOWMAN}" * MAX_REASON_CHARACTERS
    names = tuple(str(number).zfill(MAX_NAME_CHARACTERS) for number in range(MAX_SERVICES))
    sender, receiver = (cluster.up[name].node.member_health for name in ("n2", "n3"))
    sender.update(
        reason=text,
        lowered_by=text,
        services=names,
        attachments=tuple(
            Attachment(service=name, address=network, networks=(network,) * MAX_NETWORKS)
            for name in names
        ),
    )
    await cluster.until(lambda: receiver.report_of("n2") == sender.own, 1)
