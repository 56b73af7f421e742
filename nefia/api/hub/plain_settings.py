"""The *plain* settings of a VPN peer, `owner` and `group`, which are stored just as they are given.

Requests, commands, records and answers each have a field for every plain setting, and
`plain_settings` copies the values from one to the next. So a new setting needs only those fields
and its name in `PeerSetting`. An empty value means that the setting is not given or not set.
"""

from typing import Any, get_args

from nefia.api.hub.tunnels import Client, Peer, PeerSetting, TunnelAdd, TunnelSet

PLAIN_SETTINGS: tuple[str, ...] = tuple(
    [name for name in get_args(PeerSetting) if name not in (*Client.__struct_fields__, "expires")]
)


def plain_settings(holder: object) -> dict[str, Any]:
    return {name: getattr(holder, name) for name in PLAIN_SETTINGS}


def has_plain_settings[T: type](kind: T) -> T:
    """Make the import of a class fail unless it has a field for each of the settings."""
    if missing := [name for name in PLAIN_SETTINGS if not hasattr(kind, name)]:
        raise TypeError(f"{kind.__name__} lacks the peer's settings {missing}")
    return kind


for _kind in (TunnelAdd, TunnelSet, Peer):
    has_plain_settings(_kind)
