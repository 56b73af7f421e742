"""The safety rules of the guard's state machine, each removed by patching its source."""

import sys
from pathlib import Path
from types import ModuleType

import pytest
from attrs import frozen

from nefia.guard import lifecycle, state_machine, stop_budget, syncs
from nefia.guard.state_machine import TenureMachine

_MODULES = {
    "state_machine": state_machine,
    "lifecycle": lifecycle,
    "stop_budget": stop_budget,
    "syncs": syncs,
}


@frozen
class Mutant:
    """Replaces every `old` in `module` by `new`."""

    rule: str
    module: str
    old: str
    new: str


MUTANTS = (
    Mutant(
        "the end of the lease ends the tenure",
        "state_machine",
        "if tenure and not tenure.has_ended and now >= tenure.lease_end:",
        "if False:",
    ),
    Mutant(
        "the end of the connection ends the tenure",
        "state_machine",
        'self._end("the daemon has gone")',
        "pass",
    ),
    Mutant(
        "the daemon's word ends the tenure",
        "state_machine",
        "        else:\n            self._end(reason)\n",
        "",
    ),
    Mutant(
        "what is left at half of the budget is ended by force",
        "state_machine",
        "if not stage.is_fenced and now >= stage.fence_at:",
        "if False:",
    ),
    Mutant(
        "the time for a graceful stop counts from the lease's end, not from when it is noticed",
        "state_machine",
        "ended_at = min(self._out.now, stage.lease_end)",
        "ended_at = self._out.now + 0.1",
    ),
    Mutant(
        "at the end by force, unattributed processes die too",
        "state_machine",
        "self._out.add(KillAll(spared=self._runs_outside(stage)))",
        "pass",
    ),
    Mutant("an older term never begins", "state_machine", "term < self.newest_term", "False"),
    Mutant("a term begins again only after a lapse", "state_machine", "not self._has_lapsed", "0"),
    Mutant(
        "a term begins only when the one before is over",
        "state_machine",
        "if self._tenure is not None:\n            return f",
        "if False:\n            return f",
    ),
    Mutant(
        "a term begins only with a lease",
        "state_machine",
        "if not 0.0 < ahead <= MAX_LEASE_SECONDS:",
        "if False:",
    ),
    Mutant(
        "only a census ends a tenure",
        "state_machine",
        "elif not stage.services and census.is_empty:",
        "elif not stage.services:",
    ),
    Mutant("one daemon at a time", "state_machine", "if self._out.connected:", "if False:"),
    Mutant(
        "nothing starts without a lease", "lifecycle", "self._out.now >= self.lease_end", "False"
    ),
    Mutant(
        "the last look before a step is at the clock",
        "lifecycle",
        "return math.inf if is_ending else self.lease_end",
        "return math.inf",
    ),
    Mutant(
        "a start that the tenure's end breaks off goes no further",
        "lifecycle",
        "service.steps = deque(service.plan.stop if service.plan.stops_unready else ())",
        "pass",
    ),
    Mutant(
        "a service is gone only when nothing is left of it",
        "lifecycle",
        "case Phase.FENCED | Phase.CLEANING if census.has(service.run):",
        "case Phase.FENCED | Phase.CLEANING if False:",
    ),
    Mutant(
        "what is no process is ended by force too",
        "lifecycle",
        "FenceResources(service.run,",
        "(lambda run, *_, **__: Kill(run))(service.run,",
    ),
    Mutant(
        "a service is gone only when its calls have returned from the kernel",
        "lifecycle",
        "if service.run in census.pending:",
        "if False:",
    ),
    Mutant("only a lease in the kernel keeps", "lifecycle", "plan.has_kernel_lease()", "plan.stop"),
    Mutant(
        "the extension leaves time to stop",
        "stop_budget",
        "stop_budget - KEPT_BUDGET",
        "stop_budget - KEPT_BUDGET / 2",
    ),
    Mutant(
        "kept services end with the extension",
        "state_machine",
        "if self._kept and now >= self._kept.lease_end:",
        "if False:",
    ),
    Mutant(
        "kept services have the short budget",
        "state_machine",
        "extension, KEPT_BUDGET)",
        "extension, tenure.stop_budget)",
    ),
    Mutant(
        "any other end stops the kept services",
        "state_machine",
        "for stage in self._stages:\n            self._stop(stage, reason)",
        "for stage in filter(None, [self._tenure]):\n            self._stop(stage, reason)",
    ),
    Mutant(
        "a kept process is no straggler",
        "state_machine",
        "KillAll(spared=self._runs_outside(stage))",
        "KillAll()",
    ),
    Mutant(
        "the proof waits for the kept services",
        "state_machine",
        "if not (self._stages or self._syncs.unsynced):",
        "if not (self._tenure or self._syncs.unsynced):",
    ),
    Mutant("the proof waits for the syncs", "state_machine", " or self._syncs.unsynced", ""),
    Mutant("moved data is not saved", "state_machine", " if it not in self._may_not_save", ""),
    Mutant("a move ends the saving", "state_machine", "self._saving.fence(name)", "pass"),
    Mutant("a start waits for the saving", "state_machine", "spec.name in self._saving.names", "0"),
    Mutant("only pinned data is saved", "lifecycle", "if service.plan.saves_in\n", "if True\n"),
    Mutant(
        "the kill timer covers the saving",
        "state_machine",
        "self._saving_due + SAVING_KILL_SECONDS",
        "math.inf",
    ),
    Mutant("no tenure's end kills a sync", "state_machine", " | self._syncs.runs", ""),
    Mutant(
        "a service's end begins a sync", "lifecycle", "self._syncs.begin(service.plan.shares)", "0"
    ),
    Mutant("a sync covers only earlier writes", "syncs", "elif sync.is_outdated:", "elif False:"),
    Mutant("a failed sync is none", "syncs", "            if failed:", "            if False:"),
    Mutant(
        "`Over`, and so `released`, waits for kept services that end",
        "state_machine",
        "(self._kept and self._kept.has_ended))",
        "False)",
    ),
    Mutant(
        "kept services do not pass to another term",
        "state_machine",
        " or term != self._kept.term",
        "",
    ),
    Mutant(
        "a renewal after a lapse starts nothing",
        "state_machine",
        "        stage.services.renew()\n",
        "        stage.services.renew()\n        self._services.lease_end = lease_end\n",
    ),
    Mutant(
        "a resumed term has a new secret",
        "state_machine",
        "            self._out.send(Pledged(",
        "            kept or self._out.send(Pledged(",
    ),
)


def mutated(mutant: Mutant, monkeypatch: pytest.MonkeyPatch) -> type[TenureMachine]:
    """Return the state machine without the mutant's rule."""
    broken = _compiled(mutant.module, (mutant.old, mutant.new))
    if mutant.module == "state_machine":
        return _machine(broken)
    monkeypatch.setitem(sys.modules, broken.__name__, broken)
    return _machine(_compiled("state_machine", ("", "")))


def _machine(module: ModuleType) -> type[TenureMachine]:
    kind: type[TenureMachine] = module.TenureMachine
    return kind


def _compiled(name: str, change: tuple[str, str]) -> ModuleType:
    original = _MODULES[name]
    assert original.__file__
    source = Path(original.__file__).read_text()
    if change[0]:
        assert change[0] in source
    module = ModuleType(original.__name__)
    monkey = sys.modules.get(original.__name__)
    sys.modules[original.__name__] = module  # attrs looks up the module of its classes.
    try:
        exec(compile(source.replace(*change), f"<{name} without a rule>", "exec"), module.__dict__)
    finally:
        if monkey is not None:
            sys.modules[original.__name__] = monkey
    return module
