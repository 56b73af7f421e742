"""Holds nefia to what can be seen from outside, whatever the test itself is about.

Every cluster has an observer, which fails the test at its end. It reads the logs. At a site it
also watches the wire, and it compares the status and the history with what the clients saw.
Where a hub answers DNS, those clients also resolve names.
"""

import re
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from datetime import datetime
from enum import Enum
from typing import Any, ClassVar

from nefia.api.cluster import GetStatus
from nefia.api.faults import silent_voters, unreachable
from nefia.api.remarks.faults import WorkerAwaitsJobs
from nefia.diagnosis.why import degradations
from tests.lab.clients import Client, Span
from tests.lab.lookups import Lookups
from tests.lab.node import Node
from tests.lab.owners import Owners
from tests.opened import Opened
from tests.waiting import SLOWDOWN, repeating

LOOK_SECONDS = 1.0 * SLOWDOWN
LASTING_SECONDS = 6.0 * SLOWDOWN
"""For so long, a status may be green beside an outage. WireGuard repeats a handshake after 5 s."""
NO_DNS_SECONDS = 60.0 * SLOWDOWN
"""For so long, a status may be green while a device resolves no names."""
FAR_SECONDS = 3.0 * SLOWDOWN
FAR_FACTOR = 2
"""A recorded downtime is wrong if it is off by both. The record counts from a leader's last
heartbeat, but a leader that is cut off serves until its lease ends."""
EDGE_SECONDS = 0.5 * SLOWDOWN
"""An outage belongs to a recorded downtime if it comes this close to it."""
RECORD_SECONDS = 20.0 * SLOWDOWN
"""By this time after an outage, its record has waited for the devices and is in the history."""
TRACEBACK = re.compile(r"Traceback|exc_info|\.py.{1,2}, line \d|\w at \w+\.py:\d")
"""A traceback, the end of one, or the short forms in which nefia logs an exception."""
SHOWN_CHARACTERS = 4000


class Check(Enum):
    TWO_OWNERS = "two owners"
    TRACEBACK = "a traceback"
    GREEN_OUTAGE = "an outage beside a green status"
    GREEN_WITHOUT_DNS = "a device without DNS beside a green status"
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
        self._lookups = Lookups()
        self._not_green_at = 0.0
        """When a status last explained the failing lookups."""
        self._green_without_dns: set[str] = set()
        self._downtimes: dict[float, Span] = {}
        """Those of the history, by their end."""
        self._untimed: dict[float, Span] = {}
        """The switchovers whose records say that the downtime is unknown, by their end."""
        self._history_read_at = 0.0

    def waive(self, check: Check, *, because: str) -> None:
        """Do without one check at this site, from now on."""
        assert because
        self.check()
        self._waived.add(check)

    def open(self, stack: ExitStack) -> None:
        Observer.active.append(self)
        stack.callback(Observer.active.remove, self)
        stack.push(self._conclude)
        stack.enter_context(repeating(self._look, LOOK_SECONDS))
        stack.enter_context(repeating(self._resolve_names, LOOK_SECONDS))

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
            Check.GREEN_WITHOUT_DNS: set(self._green_without_dns),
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
                if TRACEBACK.search(line):
                    yield f"{node.node_id} has logged it in line {number}: {line}"

    def _look(self) -> None:
        self._compare_status()
        # At the test's end, the machines with the record may be gone.
        ends = [outage.ended for client in self.clients for outage in client.outages[-1:]]
        if any(self._history_read_at < each + RECORD_SECONDS < time.time() for each in ends):
            self._read_history()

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

    def _resolve_names(self) -> None:
        if self.clients:
            self._lookups.make(self.clients, self._nodes())
        failing = self._lookups.failing_since
        now = time.time()
        if failing and not any(map(_is_green, self._nodes())):
            self._not_green_at = now
        for began in failing.values():
            if now - max(began, self._not_green_at) > NO_DNS_SECONDS:
                self._green_without_dns.add(f"no name was resolved from {_clock(began)} on")

    def _wrong_downtimes(self) -> Iterator[str]:
        if self.clients:
            self._read_history()
        downtimes = [*self._downtimes.values()]
        neighbours = [*downtimes, *self._untimed.values()]
        for client in self.clients:
            for recorded in downtimes:
                core = Span(min(recorded.began + EDGE_SECONDS, recorded.ended), recorded.ended)
                if any(each.overlaps(core) for each in client.absences):
                    continue
                seen = seconds_seen_of(recorded, neighbours, client.outages)
                if _are_far_apart(recorded.seconds, seen):
                    yield (
                        f"the history has {recorded.seconds:.1f} s until {_clock(recorded.ended)}, "
                        f"but {client.address} did not answer for {seen:.1f} s"
                    )

    def _read_history(self) -> None:
        self._history_read_at = time.time()
        answers = [node.ask("history", consistency="local", limit=1000) for node in self._nodes()]
        histories = [each["events"] for each in answers if each and each["events"]]
        newest = max(histories, key=lambda events: events[-1]["number"], default=[])
        self._downtimes |= {each.ended: each for each in _recorded_downtimes(newest)}
        self._untimed |= {each.ended: each for each in untimed_switchovers(newest)}


def _is_green(node: Node) -> bool:
    """Tell whether it leads, should run all its services, and reports nothing that explains an
    outage. A dead standby explains none, and neither does a worker that is finishing its job."""
    status = node.ask("status")
    if not (status and status["is_leader"] and status["services"]):
        return False
    if not all(each["wanted"] for each in status["services"]):
        return False
    if _has_jobs(node):
        status["services"] = [each for each in status["services"] if each["state"] != "stopping"]
        faults = status.get("faults", [])
        status["faults"] = [each for each in faults if each["code"] != WorkerAwaitsJobs.code()]
    shown = GetStatus.result_of(status)
    dead_standbys = {str(unreachable(each)) for each in silent_voters(shown)}
    return dead_standbys.issuperset(degradations(shown))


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


def untimed_switchovers(events: list[dict[str, Any]]) -> Iterator[Span]:
    """If all nodes stop during a switchover, none can time it. Its events still show its span."""
    asked_at = None
    by_term: dict[int, Span] = {}
    for event in events:
        at = datetime.fromisoformat(event["at"]).timestamp()
        if event["kind"] == "transfer":
            asked_at = at
        elif event.get("code") == "services_running" and asked_at is not None:
            by_term[event["term"]] = Span(asked_at, at)
            asked_at = None
        elif event["kind"] == "failover" and (span := by_term.get(event["term"])):
            is_timed = (event.get("data") or {}).get("downtime_ms") is not None
            if not is_timed:
                yield span


def seconds_seen_of(recorded: Span, downtimes: Sequence[Span], outages: Sequence[Span]) -> float:
    """Return how long a client was unserved around one of the recorded downtimes.

    A switchover may follow a failover at once. Then the failover's outage comes close to both
    records, so the time that another record accounts for is left out.
    """
    around = Span(recorded.began - EDGE_SECONDS, recorded.ended + EDGE_SECONDS)
    nearby = [each for each in outages if each.overlaps(around)]
    others = [each for each in downtimes if each is not recorded and not each.overlaps(recorded)]
    accounted_for = sum(outage.seconds_within(other) for outage in nearby for other in others)
    return sum(each.seconds for each in nearby) - accounted_for


def _are_far_apart(one: float, other: float) -> bool:
    shorter, longer = sorted([one, other])
    return longer > shorter + FAR_SECONDS and longer > shorter * FAR_FACTOR


def _clock(at: float) -> str:
    return datetime.fromtimestamp(at).time().isoformat("milliseconds")
