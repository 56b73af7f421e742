"""Holds nefia to what can be seen from outside, whatever the test itself is about.

Every cluster has an observer, which fails the test at its end. It reads the logs. At a site it
also watches the wire, and it compares the status and the history with what the clients saw.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from datetime import datetime
from enum import Enum
from typing import Any, ClassVar

from tests.lab.clients import Client, Span
from tests.lab.node import Node, problems_in
from tests.lab.owners import Owners
from tests.opened import Opened
from tests.waiting import SLOWDOWN, repeating

LOOK_SECONDS = 1.0 * SLOWDOWN
LASTING_SECONDS = 6.0 * SLOWDOWN
"""For so long, a status may be green beside an outage. WireGuard repeats a handshake after 5 s."""
FAR_SECONDS = 3.0 * SLOWDOWN
FAR_FACTOR = 2
"""A recorded downtime is wrong if it is off by both. The record counts from a leader's last
heartbeat, but a leader that is cut off serves until its lease ends."""
EDGE_SECONDS = 0.5 * SLOWDOWN
"""An outage belongs to a recorded downtime if it comes this close to it."""
SHOWN_CHARACTERS = 4000


class Check(Enum):
    TWO_OWNERS = "two owners"
    TRACEBACK = "a traceback"
    GREEN_OUTAGE = "an outage beside a green status"
    WRONG_DOWNTIME = "a wrong downtime"


class Observer(Opened):
    active: ClassVar[list[Observer]] = []
    """All that are open. pytest checks them after each test, since fixtures end later."""

    def __init__(self, nodes: Callable[[], Sequence[Node]]) -> None:
        self.owners: Owners | None = None
        self.clients: list[Client] = []
        self._nodes = nodes
        self._waived: set[Check] = set()
        self._reported: set[str] = set()
        self._green_since: dict[tuple[str, float], float] = {}
        """By the client's address and the start of its outage."""
        self._green_outages: set[str] = set()

    def waive(self, check: Check, *, because: str) -> None:
        """Do without one check at this site."""
        assert because
        self._waived.add(check)

    def open(self, stack: ExitStack) -> None:
        Observer.active.append(self)
        stack.callback(Observer.active.remove, self)
        stack.push(self._conclude)
        stack.enter_context(repeating(self._compare_status, LOOK_SECONDS))

    def _conclude(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        found = self._new_findings()
        if found or error:
            self.show_logs()
        if found and error:
            error.add_note(found)
        elif found:
            raise AssertionError(found)

    def check(self) -> None:
        """Raise AssertionError for all that has gone wrong since the last call."""
        if found := self._new_findings():
            raise AssertionError(found)

    def show_logs(self) -> None:
        for node in self._nodes():
            print(f"=== {node.node_id}\n{node.log_text[-SHOWN_CHARACTERS:]}")

    def _new_findings(self) -> str:
        findings = {
            Check.TWO_OWNERS: self._two_owners(),
            Check.TRACEBACK: self._tracebacks(),
            Check.GREEN_OUTAGE: set(self._green_outages),
            Check.WRONG_DOWNTIME: self._wrong_downtimes(),
        }
        found = {
            f"The observer has seen {check.value}: {each}"
            for check in set(Check) - self._waived
            for each in findings[check]
        }
        new = found - self._reported
        self._reported |= new
        return "\n".join(sorted(new))

    def _two_owners(self) -> Iterator[str]:
        overlaps = dict(self.owners.overlaps) if self.owners else {}
        for (ip, one, other), at in overlaps.items():
            yield f"at {_clock(at)}, {one} and {other} both answered for {ip}"

    def _tracebacks(self) -> Iterator[str]:
        for node in self._nodes():
            for number, line in enumerate(node.log_text.splitlines(), 1):
                if "Traceback" in line:
                    yield f"{node.node_id} has logged it in line {number}: {line}"

    def _compare_status(self) -> None:
        """The nodes are asked only in a longer outage, so that a measurement is not disturbed."""
        unserved = [(it.address, it.outages[-1]) for it in self.clients if it.is_unserved]
        outages = [(address, it.began) for address, it in unserved if it.seconds > LOOK_SECONDS]
        now = time.time()
        if not outages or not any(map(_is_green, self._nodes())):
            self._green_since.clear()
            return
        for address, began in outages:
            if now - self._green_since.setdefault((address, began), now) > LASTING_SECONDS:
                self._green_outages.add(f"{address} did not answer from {_clock(began)} on")

    def _wrong_downtimes(self) -> Iterator[str]:
        for client in self.clients:
            for recorded in _recorded_downtimes(self._history()):
                around = Span(recorded.began - EDGE_SECONDS, recorded.ended + EDGE_SECONDS)
                if any(each.overlaps(recorded) for each in client.absences):
                    continue
                seen = sum(each.seconds for each in client.outages if each.overlaps(around))
                if _are_far_apart(recorded.seconds, seen):
                    yield (
                        f"the history has {recorded.seconds:.1f} s until {_clock(recorded.ended)}, "
                        f"but {client.address} did not answer for {seen:.1f} s"
                    )

    def _history(self) -> list[dict[str, Any]]:
        """Return the events of the node that has the newest."""
        answers = [node.ask("history", consistency="local", limit=1000) for node in self._nodes()]
        histories = [each["events"] for each in answers if each and each["events"]]
        return max(histories, key=lambda events: events[-1]["number"], default=[])


def _is_green(node: Node) -> bool:
    """Tell whether it leads, should run all its services, and reports no problem."""
    status = node.ask("status")
    if not (status and status["is_leader"] and status["services"]):
        return False
    if not all(each["wanted"] for each in status["services"]):
        return False
    if _has_jobs(node):  # A worker that is finishing its job explains no outage.
        status["services"] = [each for each in status["services"] if each["state"] != "stopping"]
    return not problems_in(status)


def _has_jobs(node: Node) -> bool:
    page = node.ask("queue_list", state="leased", consistency="local", limit=1)
    return bool(page and page["tasks"])


def _recorded_downtimes(events: list[dict[str, Any]]) -> Iterator[Span]:
    """A failover's event waits for the devices, so the downtime ends at an earlier event."""
    running_since: dict[int, float] = {}
    for event in events:
        at = datetime.fromisoformat(event["at"]).timestamp()
        data = event.get("data") or {}
        if event.get("code") == "services_running":
            running_since[event["term"]] = at
        if event["kind"] == "failover":
            ended = running_since.pop(event["term"], at)
            # If some services were still down, the record does not tell when the outage ended.
            if data.get("downtime_ms") is not None and not data.get("down"):
                yield Span(ended - data["downtime_ms"] / 1000, ended)


def _are_far_apart(one: float, other: float) -> bool:
    shorter, longer = sorted([one, other])
    return longer > shorter + FAR_SECONDS and longer > shorter * FAR_FACTOR


def _clock(at: float) -> str:
    return datetime.fromtimestamp(at).time().isoformat("milliseconds")
