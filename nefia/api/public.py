"""Hides possible secrets in conditions, causes and events, for readers without a login.

"web failed: ..." may end with a program's output, which may hold a secret. In the finished
sentence, that output cannot be told from nefia's own words. So the sentence is made again from its
data, with `HIDDEN` for each text whose field is not marked `Public`. A new field is thus hidden by
default. A reader never sees `HIDDEN` in a sentence: "web failed" does without its reason, and a
sentence that lacks a name gives way to its title.
"""

import re
from typing import Any, cast

from msgspec import Struct
from msgspec.structs import asdict, replace

from nefia.api.conditions import remark_of
from nefia.api.fields import HIDDEN as HIDDEN
from nefia.api.fields import public_fields
from nefia.api.fields import whole as whole
from nefia.api.remarks import Cause, Coded, Remark, declared, kind_of, remedy_of
from nefia.api.remarks.causes import ChecksFail, Requested
from nefia.api.services import Fencing

_CAUSES = declared(Cause)


def public(coded: Coded) -> Coded:
    """Return a condition or a cause without the texts that may quote a program."""
    kind = _CAUSES.get(coded.code) if coded.level == "cause" else kind_of(coded.code)
    if remark := kind and coded.read(kind):
        remark = cast(Remark, public_data(remark))
        return replace(remark.coded(), level=coded.level, message=_message(remark))
    return Coded(coded.code, coded.level, HIDDEN if coded.level == "cause" else _unread(coded))


def _message(remark: Remark) -> str:
    if isinstance(remark, Cause):  # It is a part of another sentence, which can do without it.
        return whole(str(remark)) or HIDDEN
    return remark.with_step(remark.shown_fact())


def public_fact(coded: Coded) -> str:
    """Return what is wrong, as far as anybody may read it."""
    remark = remark_of(coded)
    return cast(Remark, public_data(remark)).shown_fact() if remark else _unread(coded)


def public_remedy(coded: Coded) -> str:
    """Return what to do, without backticks, as far as anybody may read it."""
    if remark := remark_of(coded):
        return cast(Remark, public_data(remark)).plain_remedy()
    return remedy_of(coded).replace("`", "")


def public_title(coded: Coded) -> str:
    """Return the point of `public_fact` in a few words."""
    remark = remark_of(coded)
    title = public_data(remark).title() if remark else ""
    return title or re.split(r"; |\. ", public_fact(coded))[0]


def _unread(coded: Coded) -> str:
    """Only a later version knows its code, or its data have not fitted into the history."""
    return in_words(coded.code) or "an older version reports a problem"


def in_words(code: str) -> str:
    return code.replace("_", " ")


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
