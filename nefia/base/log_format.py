"""The format of log lines. The daemon and the guard share it, though they share no logger."""

from collections.abc import Mapping
from enum import Enum

FORM = "NEFIA_LOG"
"""The environment variable that, set to `json`, selects JSON lines, even under journald."""
HEAD = ("timestamp", "level", "event")
"""The fields that every event has, in the order in which a line begins with them."""
PRIORITIES = {"debug": 7, "info": 6, "warning": 4, "error": 3, "critical": 2}
"""The syslog priorities that journald reads from the start of a line (sd-daemon(3))."""


class LogFormat(Enum):
    PLAIN = "key=value"
    JOURNAL = "the event, then key=value; time and level are the journal's"
    JSON = "an object"


def choose_log_format(environ: Mapping[str, str]) -> LogFormat:
    """Choose the format. systemd sets JOURNAL_STREAM for its services (systemd.exec(5))."""
    if environ.get(FORM) == "json":
        return LogFormat.JSON
    return LogFormat.JOURNAL if "JOURNAL_STREAM" in environ else LogFormat.PLAIN


def in_order(event: Mapping[str, object]) -> dict[str, object]:
    return {name: event[name] for name in HEAD if name in event} | without_head(event)


def without_head(event: Mapping[str, object]) -> dict[str, object]:
    return {name: value for name, value in event.items() if name not in HEAD}


def journal_head(event: Mapping[str, object]) -> str:
    """Return the start of a line for journald, such as `<6>leader_changed `."""
    return f"<{PRIORITIES.get(str(event['level']), PRIORITIES['info'])}>{event['event']} "
