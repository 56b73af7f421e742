"""Puts the `settings` of a history event into words.

The history stores `NAME: VALUE`, or `NAME: VALUE (was OLD)`, which scripts can read. So the words
are made only where an event is shown, and the events of earlier releases get them too.
"""

import re

UNSET = "none"
EMPTY = "empty"
_SETTING = re.compile(
    r"(?P<field>\w+)(\[(?P<name>[^]]*)\]\.addresses)?: (?P<new>.*?)( \(was (?P<old>.*)\))?"
)
_LABELS = {
    "address": "its address is",
    "domain": "its domain is",
    "upstreams": "its upstream name servers are",
    "without": "the groups that do without it are",
    "owner": "its owner is",
    "group": "the group is",
    "expires_at": "access ends at",
    "device_limit": "the limit on devices is",
}
_WHEN_UNSET = {
    "without": "no group does without it",
    "owner": "it has no owner",
    "group": "there is no group",
    "expires_at": "access has no end",
    "device_limit": "the default limit on devices applies",
}


def setting_text(name: str, old: object, new: object) -> str:
    """Return a changed setting as the history stores it. None means that it is not set."""
    return f"{name}: {UNSET if new is None else new} (was {UNSET if old is None else old})"


def setting_in_words(setting: str) -> str:
    """A setting that this version does not know stays as it is."""
    found = _SETTING.fullmatch(setting)
    if found is None:
        return setting
    field = found["field"]
    new = found["new"]
    old = found["old"] or UNSET
    if field == "servers" and found["name"]:
        return _server(found["name"], new, old)
    if field == "forwards" and found["name"]:
        return _changed(f"the name servers for {found['name']} are", new, old)
    if new == UNSET and field in _WHEN_UNSET:
        return _WHEN_UNSET[field] + ("" if old == UNSET else f" (it was {old})")
    return _changed(_LABELS[field], new, old) if field in _LABELS else setting


def _changed(subject: str, new: str, old: str) -> str:
    if new == UNSET:
        return f"{subject} no longer {old}"
    return f"{subject} {new}" if old == UNSET else f"{subject} {new} instead of {old}"


def _server(name: str, new: str, old: str) -> str:
    """A name without addresses of its own has those of its namesake in the access rules."""
    if new == UNSET:
        return f"the name {name} is deleted" + ("" if old == EMPTY else f" (it was {old})")
    if new == EMPTY:
        said = f"the name {name} follows the access rules"
        return said if old == UNSET else f"{said} instead of being {old}"
    if old == EMPTY:
        return f"the name {name} is {new}, and no longer follows the access rules"
    return _changed(f"the name {name} is", new, old)
