"""The rows of the table of actions that are about the peers of tunnels."""

from __future__ import annotations

from ipaddress import ip_network
from typing import Any

from nefia.admin.parameters import (
    BOOLEAN,
    NAME,
    TEXT,
    Parameter,
    ParameterKind,
    duration,
    shown,
    whole_number,
)
from nefia.admin.rows import Access, Action, paging
from nefia.base.errors import InvalidArgument
from nefia.state.limits import MAX_LIFETIME_MS
from nefia.state.tunnel_terms import MAX_16_BITS, MAX_ALLOWED_IPS


def _networks(name: str, value: Any) -> tuple[str, ...]:
    if not isinstance(value, list | tuple) or len(value) > MAX_ALLOWED_IPS:
        raise InvalidArgument(f'"{name}" must be a list of at most {MAX_ALLOWED_IPS} networks')
    try:
        return tuple([str(ip_network(TEXT.check(name, each))) for each in value])
    except ValueError:
        raise InvalidArgument(
            f'"{name}" must be addresses or networks without host bits, not {shown(value)}',
            hint='write "10.77.0.7" for one address, "192.168.7.0/24" for a network',
        ) from None


_SERVICE = Parameter("service", TEXT, "Which tunnel; empty: the only one.", default="")
_CHANGED = (
    '`{"peer": {...}, "changed": bool, "in_effect": bool}`; not in effect, it is committed all the '
    "same, and the hub is down, could not be told yet, or has the peer `left_out`"
)

TUNNEL_ACTIONS = (
    Action(
        "tunnel_add",
        Access.CHANGE,
        "Add a peer to a tunnel. With the name and key of one that was added before: change it; "
        "what is not given stays, but for its expiry.",
        _CHANGED,
        (
            Parameter("name", NAME, "1 to 40 letters, digits and `._@-`."),
            Parameter("public_key", NAME, "In base64. No private key comes to a node."),
            _SERVICE,
            Parameter(
                "allowed_ips",
                ParameterKind("list of strings", _networks, list[str]),
                "Its addresses and the networks behind it; else the tunnel's next free addresses.",
                default=(),
            ),
            Parameter("preshared_key", TEXT, "In base64; kept sealed, never shown.", default=""),
            Parameter(
                "expires",
                duration(MAX_LIFETIME_MS),
                "After so long no hub lets it in.",
                default=None,
                key="expires_ms",
            ),
            Parameter("endpoint", TEXT, "An IP address and port to call it at.", default=""),
            Parameter(
                "keepalive", whole_number(0, MAX_16_BITS), "Seconds; with `endpoint`.", default=0
            ),
        ),
    ),
    Action(
        "tunnel_remove",
        Access.CHANGE,
        "Lock the key of a peer out for good, also of one in the tunnel's file.",
        _CHANGED,
        (
            Parameter("name", NAME, "Its name, or its public key."),
            _SERVICE,
            Parameter("force", BOOLEAN, "Even a key that the leader does not know.", default=False),
        ),
    ),
    Action(
        "tunnel_list",
        Access.READ,
        "The peers of a tunnel by their names, with what the hub has heard of them.",
        '`{"peers": [{"name", "public_key", "allowed_ips", "state", "source", "has_preshared_key", '
        '"expires_at", "endpoint", "latest_handshake", "received_bytes", "sent_bytes"}], "cursor", '
        '"hub": {"service", "public_key", "endpoint", "networks", "up"}}`',
        (
            _SERVICE,
            Parameter("removed", BOOLEAN, "Those that were removed too.", default=False),
            *paging("Peers"),
        ),
    ),
)
