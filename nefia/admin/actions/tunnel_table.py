"""The rows of the table of actions that are about the peers of tunnels."""

from __future__ import annotations

from ipaddress import ip_network
from types import SimpleNamespace
from typing import Any

from nefia.admin import MAX_IMPORTED_PEERS
from nefia.admin.actions.action import Access, Action, paging
from nefia.admin.parameters import (
    BOOLEAN,
    NAME,
    TEXT,
    Parameter,
    ParameterKind,
    Shape,
    duration,
    shown,
    whole_number,
)
from nefia.base.errors import InvalidArgument
from nefia.state.limits import MAX_LIFETIME_MS
from nefia.state.tunnels.validation import MAX_16_BITS, MAX_ALLOWED_IPS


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


_PEER = (
    Parameter("name", NAME, "1 to 40 letters, digits and `._@-`."),
    Parameter("public_key", NAME, "In base64. No private key comes to a node."),
    Parameter(
        "allowed_ips",
        ParameterKind("list of strings", _networks, list[str]),
        "Its addresses and the networks behind it; else the tunnel's next free addresses.",
        default=(),
    ),
    Parameter("preshared_key", TEXT, "In base64; kept sealed, never shown.", default=""),
    Parameter("endpoint", TEXT, "An IP address and port to call it at.", default=""),
    Parameter(
        "keepalive",
        whole_number(0, MAX_16_BITS),
        "Seconds. It begins when an endpoint is known.",
        default=0,
    ),
)
_PEER_SHAPE = Shape(_PEER)


def _peers(name: str, value: Any) -> tuple[SimpleNamespace, ...]:
    is_list = isinstance(value, list | tuple) and all(isinstance(each, dict) for each in value)
    if not is_list or len(value) > MAX_IMPORTED_PEERS:
        raise InvalidArgument(f'"{name}" must be a list of at most {MAX_IMPORTED_PEERS} objects')
    return tuple([SimpleNamespace(**_PEER_SHAPE.check(each)) for each in value])


_NAME_OR_KEY = Parameter("name", NAME, "Its name, or its public key.")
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
            *_PEER,
            _SERVICE,
            Parameter(
                "expires",
                duration(MAX_LIFETIME_MS),
                "After so long no hub lets it in.",
                default=None,
                key="expires_ms",
            ),
        ),
    ),
    Action(
        "tunnel_remove",
        Access.CHANGE,
        "Lock the key of a peer out for good, also of one in the tunnel's file.",
        _CHANGED,
        (
            _NAME_OR_KEY,
            _SERVICE,
            Parameter("force", BOOLEAN, "Even a key that the leader does not know.", default=False),
        ),
    ),
    Action(
        "tunnel_disable",
        Access.CHANGE,
        "Keep a peer out of all tunnels until it is enabled. It keeps its key and addresses.",
        _CHANGED,
        (_NAME_OR_KEY, _SERVICE),
    ),
    Action(
        "tunnel_enable",
        Access.CHANGE,
        "Let a disabled peer in again.",
        _CHANGED,
        (_NAME_OR_KEY, _SERVICE),
    ),
    Action(
        "tunnel_import",
        Access.CHANGE,
        "Add many peers, with one event in the history. Keys that the cluster has are passed over.",
        '`{"imported": count, "refused": {public key: reason}, "in_effect": bool}`',
        (
            Parameter(
                "peers",
                ParameterKind("list of objects", _peers, list[dict[str, Any]]),
                f"At most {MAX_IMPORTED_PEERS}, each with the `name`, `public_key`, `allowed_ips`, "
                "`preshared_key`, `endpoint` and `keepalive` of `tunnel_add`.",
            ),
            _SERVICE,
            Parameter("wait", BOOLEAN, "Answer when the running hub has them.", default=True),
        ),
    ),
    Action(
        "tunnel_list",
        Access.READ,
        "The peers of a tunnel by their names, with what the hub has heard of them.",
        '`{"peers": [{"name", "public_key", "allowed_ips", "state", "source", "has_preshared_key", '
        '"expires_at", "endpoint", "latest_handshake", "received_bytes", "sent_bytes"}], "cursor", '
        '"hub": {"service", "public_key", "endpoint", "networks", "mtu", "up"}}`',
        (
            _SERVICE,
            Parameter("removed", BOOLEAN, "Those that were removed too.", default=False),
            *paging("Peers"),
        ),
    ),
)
