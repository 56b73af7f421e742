"""A hub's answers, for a fake daemon."""

from nefia.base.errors import OutcomeUnknown
from tests.cli.fake_daemon import FakeDaemon

PERSON = {"id": "k3xq7m2a", "name": "Bob", "subject": "7", "state": "suspended", "devices": 0}
PERSON |= dict.fromkeys(("issuer", "group", "claimed_group", "expires_at", "device_limit"))
DETAIL = {"person": PERSON, "devices": [], "sign_ins": 0, "invitations": []}
DETAIL |= {
    "admitted": ["auditor"],
    "admitted_count": 3,
    "in_effect": False,
}

HUB = {"service": "wg0", "public_key": "H=", "endpoint": "hub:7", "networks": ["10.0.0.0/24"]}
PEER = {"name": "a", "allowed_ips": ["10.0.0.2/32"], "expires_at": None, "has_preshared_key": False}
ADDED = {"peer": PEER, "changed": True, "in_effect": True}
LOST = OutcomeUnknown("the leader is gone", changed="unknown")


def sent(fake: FakeDaemon, number: int = -1) -> dict:
    unasked = ("action", "seq", "forward", "request_id", "name", "public_key")
    return {name: value for name, value in fake.requests[number].raw.items() if name not in unasked}
