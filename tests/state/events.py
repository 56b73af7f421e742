"""Commands that add a Reactor's events."""

from itertools import count

from nefia.state import commands as c

OUTBOX = "_reactor"
LARGE = b'"' + b"x" * 50_000 + b'"'
_events = count()


def action(payload=b"1", **fields):
    """Return the task of an alert for a new event."""
    fields = {"queue": OUTBOX, "host": "rule:0", "key": f"event:{next(_events)}"} | fields
    return c.NewTask(payload, **fields)


def event(sender="web-1", payload=b"1", **fields):
    return c.PushBeaconEvent((action(payload, **fields),), sender)
