"""Recognizes that a daemon has refused a valid request because its version is too old for it."""

import re

from nefia.base.errors import InvalidArgument, NefiaError, UnknownAction

_UNKNOWN = re.compile(r'(?:there is no (action)|unknown (parameter)) ("[^"]*")')


def needing_upgrade(error: NefiaError, who: str, hint: str) -> NefiaError:
    """Reword an error about an unknown action or parameter, to say that `who` is too old.

    Any other error is returned unchanged. The error keeps its class, because callers catch that
    class to fall back on an older request.
    """
    if not isinstance(error, UnknownAction | InvalidArgument):
        return error
    found = _UNKNOWN.search(error.message)
    if found is None:
        return error
    return type(error)(
        f"{who} runs an earlier version of nefia, which lacks the {found[1] or found[2]} "
        f"{found[3]} that this request needs",
        hint=hint,
    )
