"""Which form log lines have, for the daemon and its guard, which share no logger."""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum
from typing import Any

FORM = "NEFIA_LOG"
"""Set to `json`, it has every line be an object, also in a journal."""
HEAD = ("timestamp", "level", "event")
"""What every event has, and what a line begins with."""
PRIORITIES = {"debug": 7, "info": 6, "warning": 4, "error": 3, "critical": 2}
"""Of a line in a journal, which takes it from its first characters (sd-daemon(3))."""


class LogForm(Enum):
    PLAIN = "key=value"
    JOURNAL = "the event, then key=value; time and level are the journal's"
    JSON = "an object"


def log_form(environ: Mapping[str, str]) -> LogForm:
    """systemd sets JOURNAL_STREAM (systemd.exec(5))."""
    if environ.get(FORM) == "json":
        return LogForm.JSON
    return LogForm.JOURNAL if "JOURNAL_STREAM" in environ else LogForm.PLAIN


def in_order(event: Mapping[str, Any]) -> dict[str, Any]:
    return {name: event[name] for name in HEAD if name in event} | without_head(event)


def without_head(event: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in event.items() if name not in HEAD}


def journal_head(event: Mapping[str, Any]) -> str:
    """Such as `<6>leader_changed `."""
    return f"<{PRIORITIES.get(str(event['level']), PRIORITIES['info'])}>{event['event']} "
