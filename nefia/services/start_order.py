"""Decides whose turn it is to start. It does no I/O.

Services start in the order of the list, each when the one before it is ready. After its first
failed start, a service holds up only those that need it. Suppose that `broker` fails, and that
`bridge` has `requires: [broker]`:

    vip        runs
    broker     keeps its turn, and tries again after each back-off
    bridge     waits for broker, and so does any service that needs bridge
    dhcp       gets its turn

`config.service_graph` says which services need which.

A migration may take minutes. Meanwhile the later services start, unless the pushed version has
changed them too: new code must not meet the old schema. That also holds after it has failed.

Only a service's first start in a tenure has a turn, and its first after a reload has changed it.
Nothing here stops a service because another has failed: see `dependents` for that.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence

from nefia.config.service_graph import graph_of
from nefia.services import phases
from nefia.services.supervised import Supervised, graph_of_supervised


class StartOrder:
    """The line of the services that have yet to start."""

    def __init__(self, is_changed: Callable[[str], bool]) -> None:
        self._is_changed = is_changed
        self._listed: dict[str, Supervised] = {}
        """All services, by name."""
        self._graph = graph_of(())
        self._line: dict[Supervised, None] = {}
        self._with_turn: set[Supervised] = set()
        self._causes: dict[Supervised, Supervised] = {}
        """For each service that waits for a broken one, that broken one."""

    def __contains__(self, each: Supervised) -> bool:
        return each in self._line

    def line_up(self, services: Iterable[Supervised], listed: Sequence[Supervised]) -> None:
        """Add `services` to the line, in the order of `listed`. `turns` must follow."""
        self._listed = {each.name: each for each in listed}
        self._graph = graph_of_supervised(listed)
        in_line = {*self._line, *services}
        self._line = {each: None for each in listed if each in in_line}
        self._with_turn = set()

    def leave(self, each: Supervised) -> None:
        self._line.pop(each, None)

    def has_turn(self, each: Supervised) -> bool:
        return each in self._with_turn

    def cause_of_wait(self, each: Supervised) -> Supervised | None:
        """Return the broken service that this one needs, even if only through others."""
        return self._causes.get(each)

    def is_due(self, each: Supervised) -> bool:
        """Return whether the service is yet to start, and no failure keeps it from that."""
        return each in self._line and not each.has_failed and each not in self._causes

    def turns(self) -> Iterator[Supervised]:
        """Give out the turns afresh, and yield each service that gets one.

        It goes on to the next service if the caller has this one `leave`, or if it has failed or
        migrates.
        """
        self._with_turn = set()
        self._causes = {}
        stalled: list[Supervised] = []
        for each in [*self._line]:
            if cause := self._find_cause(each, stalled):
                self._causes[each] = cause
                if each.phase not in phases.LET_LATER_ONES_START:
                    stalled.append(each)
                continue
            self._with_turn.add(each)
            yield each
            if each not in self._line:
                continue
            if not (each.has_failed or each.awaits_migration):
                return
            stalled.append(each)

    def _find_cause(self, each: Supervised, stalled: Sequence[Supervised]) -> Supervised | None:
        """`stalled` are the earlier services that have failed or migrate, or wait for one."""
        if each.companion_of:
            return None  # It needs its own service, and waits for that outside the line.
        for earlier in stalled:
            if self._needs(each, earlier):
                return self._causes.get(earlier, earlier)
        for name in each.service.config.requires or ():
            required = self._listed.get(name)
            if required and _has_yet_to_run(required):
                return required
        return None

    def _needs(self, each: Supervised, earlier: Supervised) -> bool:
        if earlier.awaits_migration and self._is_changed(each.name):
            return True
        is_migrating = earlier.awaits_migration and not earlier.has_failed
        if is_migrating and each.service.config.requires is None:
            return False
        oneshots = [earlier.name] if earlier.runs_once else []
        return self._graph.needs(each.name, earlier.name, oneshots)


def _has_yet_to_run(required: Supervised) -> bool:
    """A service that cannot start on this node, as without its data, leaves the line untried.

    The others then go on, since a second address must not wait for the first one's cable. But a
    service that names it in `requires` is known to be of no use without it.
    """
    return required.is_wanted and not required.has_run and not required.awaits_jobs
