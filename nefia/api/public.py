"""Hides possible secrets in conditions, causes and events, for readers without a login.

"web failed: ..." may end with a program's output, which may hold a secret. In the finished
sentence, that output cannot be told from nefia's own words. So the sentence is made again from its
data, with `HIDDEN` for each text whose field is not marked `Public`. A new field is thus hidden by
default.
"""

from __future__ import annotations

from typing import Any, cast

from msgspec import Struct
from msgspec.structs import asdict, replace

from nefia.api.fields import public_fields
from nefia.api.remarks import Cause, Coded, Remark, declared, kind_of
from nefia.api.remarks.causes import ChecksFail, Requested
from nefia.api.services import Fencing

HIDDEN = "[shown only by the nefia command]"
_CAUSES = declared(Cause)


def public(coded: Coded) -> Coded:
    """Return a condition or a cause without the texts that may quote a program."""
    kind = _CAUSES.get(coded.code) if coded.level == "cause" else kind_of(coded.code)
    if remark := kind and coded.read(kind):
        remark = cast(Remark, public_data(remark))
        return replace(remark.coded(), level=coded.level)
    return Coded(coded.code, coded.level, HIDDEN)


def public_data(value: Any, is_public: bool = False) -> Any:
    """Return a remark, an event or the value of one of their fields, with only its public texts."""
    match value:
        case str():
            return HIDDEN if value and not is_public else value
        case list() | tuple():
            return type(value)(public_data(each, is_public) for each in value)
        case dict():
            return {key: public_data(each, is_public) for key, each in value.items()}
        case Coded():
            return public(value)
        case ChecksFail(failing=failing):
            names = (" of ".join(filter(None, (each.check, each.service))) for each in failing)
            return ChecksFail(f"its checks fail: {', '.join(names) or HIDDEN}", failing)
        case Requested() | Fencing():  # Their texts come from an operator and from the guard.
            return value
        case Struct():
            shown = public_fields(type(value))
            fields = {name: public_data(it, name in shown) for name, it in asdict(value).items()}
            return replace(value, **fields)
    return value
