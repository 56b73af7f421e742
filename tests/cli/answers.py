"""A healthy cluster's answers, for a fake daemon."""

from typing import Any

from tests.diagnosis import statuses

HEARD = [statuses.peer(name, heard_ms=9) for name in ("node-2", "node-3")]
STATUS = statuses.sent(
    statuses.status(HEARD, **statuses.LEADING, commit_index=17, cluster_id="c0ffee")
)


def member(
    node_id: str, address: str, state: str, local: bool = False, **more: Any
) -> dict[str, Any]:
    required = {"id": node_id, "address": address, "state": state, "local": local}
    return required | {"voter": True, "reachable": True} | more


MEMBERS = {
    "members": [
        member("node-1", "10.99.0.1:9700", "Leader", True, voter=True, last_contact_ms=0),
        member("node-2", "10.99.0.2:9700", "Follower", voter=True, last_contact_ms=12),
        member("node-3", "10.99.0.3:9700", "Follower", voter=True, last_contact_ms=None),
    ],
    "source": "node-1",
    "note": None,
}
