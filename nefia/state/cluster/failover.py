"""The record of one failover or switchover, as the history stores it and as users see it.

The event's detail holds the facts as JSON. The sentence is built where the event is shown, so it
can be reworded without changing a metric or the Reactor's event.
"""

from __future__ import annotations

from typing import Annotated, Any, Literal

import msgspec

from nefia.state.limits import MAX_DETAIL_CHARACTERS, MAX_TIME_MS
from nefia.state.records import Event

FAILOVER = "failover"
"""The kind of the event. Its node is the new leader."""


class Failover(msgspec.Struct, frozen=True, kw_only=True):
    """How the services have moved from the leader `old`."""

    format: Literal[1] = 1
    old: str
    cause: str
    downtime_ms: Annotated[int, msgspec.Meta(ge=0, le=MAX_TIME_MS)] | None = None
    """None if no member knows when the services last ran."""
    down: str = ""
    """The services that did not run yet when the record was written."""

    def encode(self) -> str:
        """Return the event's detail. Long texts are shortened, since cut JSON would be invalid."""
        detail = msgspec.json.encode(self).decode()
        if len(detail) <= MAX_DETAIL_CHARACTERS:
            return detail
        name = max(("old", "cause", "down"), key=lambda each: len(getattr(self, each)))
        text = getattr(self, name)
        return msgspec.structs.replace(self, **{name: f"{text[: len(text) // 2]}..."}).encode()

    @classmethod
    def of(cls, event: Event) -> Failover:
        """Decode an event. An invalid detail, from a faulty member, is shown as the cause."""
        try:
            return msgspec.json.decode(event.detail, type=cls)
        except (msgspec.MsgspecError, RecursionError):
            return cls(old="", cause=event.detail)

    def sentence(self, to: str) -> str:
        ms = self.downtime_ms
        took = "" if ms is None else f"{ms / 1000:.{2 if ms < 1000 else 1}f} s"
        outcome = f"services down {took or 'for an unknown time'}"
        if self.down:
            outcome = f"still down{took and f' after {took}'}: {self.down}"
        return f"{self.old} to {to}: {self.cause}; {outcome}"


def detail_of(event: Event) -> str:
    """Return the detail of any event, as users see it."""
    return Failover.of(event).sentence(event.node_id) if event.kind == FAILOVER else event.detail


def facts_of(event: Event) -> dict[str, Any]:
    """Return the fields of a failover for the status and the Reactor."""
    failover = Failover.of(event)
    return {"from": failover.old, "to": event.node_id, "downtime_ms": failover.downtime_ms}
