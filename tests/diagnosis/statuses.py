"""Sample statuses, for tests of the code that presents them. They are built from the declared
types, so they cannot have a field that a daemon would not send."""

from typing import Any

from msgspec import json
from msgspec.structs import replace

from nefia.api.cluster import GetStatus
from nefia.api.eligibility import Fitness
from nefia.api.members import Member
from nefia.api.queue import QueueCounts, Rates
from nefia.api.remarks import Cause, Remark
from nefia.api.remarks.node import LowDisk, TooFewVoters
from nefia.api.services import ServiceDetail, ServiceStatus, Traffic
from nefia.api.status import Disk, Evidence, Garbage, PeerLink, StateSize, Status


def peer(node_id: str, **changes: Any) -> PeerLink:
    link = PeerLink(
        id=node_id,
        address=f"10.99.0.{node_id[-1]}:9700",
        connected=True,
        since_ms=60_000,
        heard_ms=None,
        error="",
        said_goodbye=False,
    )
    return replace(link, **changes)


def gone(node_id: str, **changes: Any) -> PeerLink:
    error = f"10.99.0.{node_id[-1]}:9700: nothing listens there"
    return replace(peer(node_id, connected=False, since_ms=125_000, error=error), **changes)


def status(peers: list[PeerLink], *remarks: Remark, **changes: Any) -> Status:
    """Return the status of node-1, which follows node-2. `changes` may also name fields of
    `evidence`."""
    evidence = Evidence(
        voters=["node-1", "node-2", "node-3"],
        learners=[],
        quorum=2,
        may_lead=True,
        heartbeat_timeout_ms=1000,
        lease_left_ms=None,
        write_out_ms=None,
        election=None,
        peers=peers,
    )
    inner = {name: changes.pop(name) for name in Evidence.__struct_fields__ if name in changes}
    shown = Status(
        node_id="node-1",
        state="Follower",
        is_leader=changes.get("state") == "Leader",
        leader_id="node-2",
        leader_addr="10.99.0.2:9700",
        cluster_id="c1",
        lineage=None,
        feature_level=4,
        digest="d",
        term=7,
        commit_index=40,
        applied_index=40,
        last_index=40,
        failure_tolerance=1,
        state_size=STATE_SIZE,
        disk=Disk(free_bytes=2**40, size_bytes=2**41),
        garbage=Garbage(connections=0, last=""),
        healthy=True,
        last_contact_ms=25,
        services=[],
        evidence=replace(evidence, **inner),
    )
    shown.show(each.coded() for each in remarks)
    return replace(shown, **changes)


def sent(shown: Status | ServiceStatus) -> dict[str, Any]:
    """Return a status as a client receives it."""
    return json.decode(json.encode(shown))


def received(answer: dict[str, Any]) -> Status:
    return GetStatus.result_of(answer)


def ignoring(shown: Status, *remarks: Remark) -> Status:
    codes = [each.code() for each in remarks]
    shown.show(replace(it, level="ignored") if it.code in codes else it for it in shown.remarks)
    return shown


def because(fitness: str, cause: Cause) -> Fitness:
    return Fitness(fitness=fitness, unfit_because=str(cause), cause=cause.coded())


def failed(**changes: Any) -> ServiceStatus:
    return replace(FAILED, **changes)


def member(node_id: str, state: str = "Follower", **changes: Any) -> Member:
    address = f"10.99.0.{node_id[-1]}:9700"
    row = Member(id=node_id, address=address, state=state, local=False, voter=True, reachable=True)
    return replace(row, **changes)


STATE_SIZE = StateSize(
    limit_bytes=2**26,
    used_bytes=2**24,
    ratio=0.25,
    tasks_bytes=2**24,
    sessions_bytes=0,
    request_ids_bytes=0,
    tunnels_bytes=0,
    memory_bytes=2**29,
)
BOTH = [peer("node-2"), peer("node-3")]
LEADING: dict[str, Any] = {
    "state": "Leader",
    "leader_id": "node-1",
    "leader_addr": "10.99.0.1:9700",
    "last_contact_ms": None,
    "lease_left_ms": 430,
}
NONE: dict[str, Any] = {"leader_id": None, "leader_addr": None, "last_contact_ms": 12_340}
WARNING = LowDisk(free_bytes=2**29, size_bytes=2**34)
NOTICE = TooFewVoters(2)

FAILED = ServiceStatus(
    name="vpn",
    kind="command",
    state="waiting",
    since_ms=0,
    term=7,
    error="wg-quick ended with 1",
    failures=3,
)
RUNNING = failed(state="running", error=None, failures=0)
LAPTOP = Traffic(
    name="laptop", public_key="k", latest_handshake="1970-01-01T00:01:00Z", received_bytes=1536
)
TUNNEL = replace(
    RUNNING,
    name="wg0",
    kind="wireguard",
    detail=ServiceDetail(peer_count=2, connected_count=1, peers=(LAPTOP, LAPTOP)),
)
QUEUE = QueueCounts(
    pending=3,
    leased=2,
    done=123456,
    dead=4,
    cancelled=0,
    ready=2,
    oldest_pending_at=None,
    oldest_ready_at=None,
    per_minute=Rates(0.0, 0.0, 0.0, 0.0),
)
