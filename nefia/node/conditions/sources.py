"""This node's list of conditions."""

from collections.abc import Callable, Container, Iterable
from typing import TypeAlias

import structlog
from msgspec.structs import replace

from nefia.api.faults import faults_of
from nefia.api.remarks import Coded, MachineFault, Remark, declaration_of
from nefia.api.remarks.node import SourceFailed
from nefia.api.status import Status
from nefia.base.clock import LogThrottle, NodeClock

Source: TypeAlias = Callable[[], Iterable[Remark | None]]
"""Yields what holds now. It is called every few seconds, so it must be quick and do no I/O."""

_log = structlog.get_logger("nefia.node")


class Conditions:
    """Gathers the conditions of all parts. `read_facts` returns a status that has none yet."""

    def __init__(self, clock: NodeClock, read_facts: Callable[[], Status]) -> None:
        self.ignored: Container[str] = ()
        """The codes in `ignore_warnings`."""
        self.read_facts = read_facts
        self._sources: list[Source] = []
        self._log_throttle = LogThrottle(clock)

    def add_source(self, source: Source) -> None:
        self._sources.append(source)

    def current(self, facts: Status | None = None) -> list[Coded]:
        """Return the faults, and then the warnings and notices. It needs no leader."""
        facts = facts or self.read_facts()
        found = [each.coded() for each in faults_of(facts)]
        for source in self._sources:
            found += self._ask(source)
        for service in facts.services:
            found += service.detail.remarks if service.detail else ()
        return [*map(self._unless_ignored, found)]

    def _ask(self, source: Source) -> list[Coded]:
        """A mistake in a source would be the same on all members, and must not end them all."""
        try:
            return [each.coded() for each in source() if each is not None]
        except Exception as error:
            name = getattr(source, "__qualname__", type(source).__name__)
            if self._log_throttle.should_log(name):
                _log.exception("conditions_unknown", source=name)
            return [SourceFailed(name, type(error).__name__).coded()]

    def _unless_ignored(self, condition: Coded) -> Coded:
        if condition.code not in self.ignored:
            return condition
        if condition.level == "fault" and not issubclass(declaration_of(condition), MachineFault):
            return condition
        return replace(condition, level="ignored")
