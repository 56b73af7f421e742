"""Words a condition, a cause or an event again from its data, for readers without a login.

Only the texts in `PUBLIC` fields are kept, so a new field is hidden until somebody decides
otherwise. A program's output may hold secrets, and cannot be told from nefia's own words.
"""

from __future__ import annotations

from typing import Any, cast

from msgspec import Struct
from msgspec.structs import asdict, replace

from nefia.api.remarks import Cause, Coded, Remark, declared, kind_of
from nefia.api.remarks.causes import ChecksFail, Requested
from nefia.api.services import Fencing

HIDDEN = "[shown only by the nefia command]"
PUBLIC = frozenset(
    (
        *("node", "node_id", "nodes", "other_node", "leader", "via", "old", "new", "seen_by"),
        *("members", "voters", "learners", "peer", "peers", "cut_off", "stalled", "black_holes"),
        *("service", "services", "down", "unit", "units", "kind", "of_kind", "action", "change"),
        *("address", "host", "mac", "interface", "links", "networks", "other_networks", "sysctls"),
        *("file", "directory", "keys", "subject", "expires_at", "own", "other", "how_to_join"),
        *("names", "first", "parts", "what", "record", "warning", "port_error"),
        *("queue", "task_state", "target", "state", "link_error", "source", "former", "firewall"),
        *("behind", "ahead", "groups", "unpinned", "duration", "until", "protocol"),
    )
)
"""The fields of warnings, causes and events that hold names, or only nefia's own words."""
_CAUSES = declared(Cause)


def public(coded: Coded) -> Coded:
    """Return a condition or a cause without the texts that may quote a program."""
    kind = _CAUSES.get(coded.code) if coded.level == "cause" else kind_of(coded.code)
    if remark := kind and coded.read(kind):
        remark = cast(Remark, public_data(remark))
        return replace(remark.coded(), level=coded.level)
    return Coded(coded.code, coded.level, HIDDEN)


def public_data(value: Any, field: str = "") -> Any:
    """Return a remark, an event or the value of one of their fields, with only its public texts."""
    match value:
        case str():
            return HIDDEN if value and field not in PUBLIC else value
        case list() | tuple():
            return type(value)(public_data(each, field) for each in value)
        case dict():
            return {key: public_data(each, field) for key, each in value.items()}
        case Coded():
            return public(value)
        case ChecksFail(failing=failing):
            names = (" of ".join(filter(None, (each.check, each.service))) for each in failing)
            return ChecksFail(f"its checks fail: {', '.join(names) or HIDDEN}", failing)
        case Requested() | Fencing():  # An operator has written the one, and the guard the other.
            return value
        case Struct():
            return replace(
                value, **{name: public_data(it, name) for name, it in asdict(value).items()}
            )
    return value
