"""Warns of the changes to a portal's `openid` block that decide who has access."""

from collections.abc import Iterable, Iterator
from typing import Any

from nefia.config.parsing.services_block import same

_AT_NEXT_ANSWER = (
    "it applies to a person's devices at the next sign-in or recheck. If many people would lose "
    "access at a recheck, they keep it until recheck_grace ends or you run nefia portal "
    "confirm-losses"
)
_EFFECTS = {
    "issuer": "whoever nefia person move has not moved signs in as a new person, without devices",
    "client_id": "the stored refresh tokens can no longer be used. If the provider gives each "
    "client its own subjects, as Entra ID does, suspensions no longer apply either, unless you run "
    "nefia person move",
    "claim": f"staff and groups must match its values; {_AT_NEXT_ANSWER}",
    "admins_claim": "admins must match its values",
    "admins": "that decides at once who administers all devices",
    "staff": f"that decides who has access; {_AT_NEXT_ANSWER}",
    "groups": f"that decides what people reach; {_AT_NEXT_ANSWER}",
    "fallback_group": f"that decides what people reach; {_AT_NEXT_ANSWER}",
}


def openid_in(services: Iterable[Any]) -> dict[str, Any]:
    """Return the portal's `openid` block among services as plain values, or an empty one."""
    blocks = (each.get("openid") for each in services)
    return next((each for each in blocks if isinstance(each, dict)), {})


def provider_warnings(old_services: Iterable[Any], new_services: Iterable[Any]) -> Iterator[str]:
    old = openid_in(old_services)
    new = openid_in(new_services)
    if not old:
        return
    if not new:
        yield "warning: openid is removed; nobody is checked or renewed at the provider any more"
        return
    for key, effect in _EFFECTS.items():
        if not same(old.get(key) or None, new.get(key) or None, key):
            yield f"warning: openid.{key} changes; {effect}"
    if new.get("recheck") == "" and old.get("recheck") != "":
        yield "warning: openid.recheck is turned off; all refresh tokens are deleted for good"
