"""Sample node statuses with evidence, for tests of the code that presents them."""

from __future__ import annotations

from typing import Any


def peer(node_id: str, **changes: Any) -> dict[str, Any]:
    return {
        "id": node_id,
        "address": f"10.99.0.{node_id[-1]}:9700",
        "connected": True,
        "since_ms": 60_000,
        "heard_ms": None,
        "error": "",
        "said_goodbye": False,
        "parted": False,
    } | changes


def gone(node_id: str, **changes: Any) -> dict[str, Any]:
    error = f"10.99.0.{node_id[-1]}:9700: nothing listens there"
    return peer(node_id, connected=False, since_ms=125_000, error=error) | changes


def status(peers: list[dict[str, Any]], **changes: Any) -> dict[str, Any]:
    """Return the status of node-1, which follows node-2. `changes` may also name fields of
    `evidence`."""
    shown: dict[str, Any] = {
        "node_id": "node-1",
        "state": "Follower",
        "leader_id": "node-2",
        "leader_addr": "10.99.0.2:9700",
        "cluster_id": "c1",
        "term": 7,
        "commit_index": 40,
        "applied_index": 40,
        "last_index": 40,
        "failure_tolerance": 1,
        "state_size": {
            "limit_bytes": 2**26,
            "used_bytes": 2**24,
            "ratio": 0.25,
            "memory_bytes": 2**29,
        },
        "disk": {"free_bytes": 2**40, "size_bytes": 2**41},
        "failed_index": None,
        "garbage": {"connections": 0, "last": ""},
        "healthy": True,
        "last_contact_ms": 25,
        "services": [],
        "evidence": {
            "voters": ["node-1", "node-2", "node-3"],
            "learners": [],
            "quorum": 2,
            "may_lead": True,
            "fitness": {"fitness": "fit", "priority": 50, "unfit_because": None},
            "heartbeat_timeout_ms": 1000,
            "lease_left_ms": None,
            "write_out_ms": None,
            "healing": None,
            "healing_members": [],
            "election": None,
            "peers": peers,
        },
    }
    for name, value in changes.items():
        if name in shown["evidence"]:
            shown["evidence"][name] = value
        else:
            shown[name] = value
    shown["is_leader"] = shown["state"] == "Leader"
    return shown


BOTH = [peer("node-2"), peer("node-3")]
LEADING = {
    "state": "Leader",
    "leader_id": "node-1",
    "leader_addr": "10.99.0.1:9700",
    "last_contact_ms": None,
    "lease_left_ms": 430,
}
FAILED = {"name": "vpn", "state": "waiting", "wanted": True, "error": "wg-quick ended with 1"}
NONE: dict[str, Any] = {"leader_id": None, "leader_addr": None, "last_contact_ms": 12_340}


LAPTOP = {
    "name": "laptop",
    "endpoint": None,
    "latest_handshake": "1970-01-01T00:01:00Z",
    "received_bytes": 1536,
    "sent_bytes": 0,
}
TUNNEL = {
    "name": "wg0",
    "kind": "wireguard",
    "state": "running",
    "failures": 0,
    "detail": {"peer_count": 2, "connected_count": 1, "peers": [LAPTOP, LAPTOP]},
}
