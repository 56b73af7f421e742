"""The services of the guard's machine that are not gone, each in its phase.

    STARTING ── ready ──> RUNNING ── a planned stop, the tenure's end ──> STOPPING
        │ fails, times out    │ ends by itself                               │ gone, or time is over
        └─────────────────────┴──────────────> FENCED <──────────────────────┘
                                                 │ nothing is left
                                                 └──> CLEANING ── nothing is left ──> forgotten

The removal of leftovers begins in CLEANING.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable, Mapping
from enum import Enum
from itertools import count

from attrs import define, field, frozen

from nefia.config.schema.top_level import MAX_SERVICES
from nefia.guard import FOLLOWER, OF_LEFTOVERS, REASON, ROLE
from nefia.guard.ipc import Failed
from nefia.guard.plan import (
    Act,
    Census,
    FenceOff,
    Kill,
    Output,
    Plan,
    RenewPlan,
    Run,
    Spawn,
    Step,
    Terminate,
)

MAX_STOPS_WAITING = 4
"""Requests that may wait for the end of one service."""


class Phase(Enum):
    STARTING = "starting"
    RUNNING = "running"
    STOPPING = "stopping"
    """In good order: the plan's `stop`, then SIGTERM."""
    FENCED = "fenced"
    """Ended by force, again and again until nothing is left."""
    CLEANING = "cleaning"
    """The plan's `after`. Nothing of the service itself runs any more."""


@frozen
class StartOrder:
    """To start a service. `environment` is what its commands get besides `Children.begin`'s.

    Timeouts in seconds.
    """

    name: str
    plan: Plan
    environment: Mapping[str, str]
    start_timeout: float
    stop_timeout: float


@define(eq=False)
class Lifecycle:
    """`run` is its number. `steps` are those still to come, `step` the number of the present one.

    `main` is the number of the main process.
    `deadline`: when the present phase has lasted too long. `..._seq`: requests to be answered.
    """

    run: int
    order: StartOrder
    phase: Phase
    environment: dict[str, str]
    steps: deque[Step] = field(factory=deque)
    present_step: Step | None = None
    step: int | None = None
    main: int | None = None
    deadline: float = math.inf
    is_terminated: bool = False
    start_seq: int | None = None
    stop_seqs: list[int] = field(factory=list)

    @property
    def name(self) -> str:
        return self.order.name

    @property
    def plan(self) -> Plan:
        return self.order.plan

    @property
    def wants_lease(self) -> bool:
        """Whether it may still do what only a lease allows."""
        return self.phase in (Phase.STARTING, Phase.RUNNING, Phase.STOPPING)

    @property
    def waits_for_its_end(self) -> bool:
        """Whether it goes on once processes have ended, which only a census shows."""
        match self.phase:
            case Phase.FENCED:
                return True
            case Phase.STOPPING:
                return self.is_terminated
            case Phase.CLEANING:
                return self.step is None and not self.steps
            case _:
                return False

    def owns(self, number: int) -> bool:
        return number in (self.step, self.main)

    def forget_requests(self) -> None:
        self.start_seq = None
        self.stop_seqs.clear()


class Lifecycles:
    """`lease_end`: until when something may be started; -infinity if nothing may.

    `cleaning_waits`: no clean-up begins, since services are being ended all together.
    """

    def __init__(self, out: Output) -> None:
        self.lease_end = -math.inf
        self.cleaning_waits = False
        self._lives: dict[str, Lifecycle] = {}
        self._out = out
        self._numbers = count(1)

    def __bool__(self) -> bool:
        return bool(self._lives)

    @property
    def names(self) -> list[str]:
        return list(self._lives)

    @property
    def plans(self) -> list[Plan]:
        return [life.plan for life in self._lives.values()]

    @property
    def running(self) -> dict[str, Plan]:
        lives = self._lives.values()
        return {life.name: life.plan for life in lives if life.phase is Phase.RUNNING}

    @property
    def due(self) -> float:
        return min((life.deadline for life in self._lives.values()), default=math.inf)

    @property
    def all_fenced(self) -> bool:
        return all(life.phase is Phase.FENCED for life in self._lives.values())

    def waiting(self) -> dict[int, Plan]:
        """By run, those that go on once a census has shown that nothing is left of them."""
        lives = self._lives.values()
        return {life.run: life.plan for life in lives if life.waits_for_its_end}

    def forget_requests(self) -> None:
        for life in self._lives.values():
            life.forget_requests()

    # Inputs for one service.

    def start(self, seq: int, order: StartOrder) -> None:
        if refusal := self._why_not_start(order.name):
            self._out.answer(seq, refusal)
            return
        life = self._add(order, Phase.STARTING)
        self._begin(life, seq, (*order.plan.leftovers, *order.plan.start))

    def finish(self, seq: int, name: str) -> None:
        """The rest of a start. Until that is done, the service is starting again."""
        life = self._lives.get(name)
        if life is None or life.phase is not Phase.RUNNING:
            self._out.answer(seq, f"{name} does not run")
        else:
            self._begin(life, seq, life.plan.finish)

    def _begin(self, life: Lifecycle, seq: int, steps: Iterable[Step]) -> None:
        life.phase = Phase.STARTING
        life.steps = deque(steps)
        life.start_seq = seq
        life.deadline = self._out.now + life.order.start_timeout
        self._advance(life)

    def stop(self, seq: int, name: str, reason: str) -> None:
        life = self._lives.get(name)
        if life is None:
            self._out.answer(seq)
        elif len(life.stop_seqs) >= MAX_STOPS_WAITING:
            self._out.answer(seq, f"the end of {name} is awaited too often")
        else:
            life.stop_seqs.append(seq)
            self._stop(life, self._out.now + life.order.stop_timeout, reason)

    def fence(self, name: str) -> None:
        life = self._lives.get(name)
        if life and life.wants_lease:
            self._give_up(life, "it was ended by force")

    def executed(self, number: int) -> None:
        life = self._life_of(number)
        if life and life.main == number and life.phase is Phase.STARTING:
            self._ready(life)

    def done(self, number: int, *, failed: bool, detail: str) -> None:
        life = self._life_of(number)
        if life is None:
            return
        if number == life.main:
            life.main = None
            if life.phase in (Phase.STARTING, Phase.RUNNING):
                self._give_up(life, detail)
        else:
            self._stepped(life, failed, detail)

    # Inputs for all of them.

    def renew(self) -> None:
        for life in self._lives.values():
            self._renew(life)

    def clean(self, plans: Mapping[str, Plan], seconds: float) -> None:
        """Remove what an earlier guard left of these."""
        assert not self._lives
        for name, plan in plans.items():
            order = StartOrder(name, plan, OF_LEFTOVERS, seconds, seconds)
            life = self._add(order, Phase.CLEANING)
            self._clean_up(life, plan.leftovers)

    def stop_all(self, deadline: float, reason: str) -> None:
        """All at once. Clean-up then waits for `clean_up_all`."""
        self.cleaning_waits = True
        for life in list(self._lives.values()):
            self._stop(life, deadline, reason)

    def fence_all(self) -> list[str]:
        """Those that had to be ended by force. A clean-up that is cut so begins again."""
        lives = list(self._lives.values())
        left = [life.name for life in lives if life.phase is not Phase.FENCED]
        for life in lives:
            self._fence(life)
        return left

    def clean_up_all(self) -> None:
        assert self.all_fenced
        self.cleaning_waits = False
        for life in list(self._lives.values()):
            self._clean_up(life, life.plan.after)

    def seen(self, census: Census) -> None:
        for life in list(self._lives.values()):
            if life.waits_for_its_end:
                self._go_on(life, census)

    def tick(self) -> None:
        for life in list(self._lives.values()):
            if self._out.now >= life.deadline:
                self._too_late(life)

    # The phases.

    def _why_not_start(self, name: str) -> str:
        if self._out.now >= self.lease_end:
            return "there is no lease"
        if name in self._lives:
            return f"{name} is {self._lives[name].phase.value}"
        if len(self._lives) >= MAX_SERVICES:
            return f"more than {MAX_SERVICES} services"
        return ""

    def _life_of(self, number: int) -> Lifecycle | None:
        return next((life for life in self._lives.values() if life.owns(number)), None)

    def _add(self, order: StartOrder, phase: Phase) -> Lifecycle:
        life = Lifecycle(
            next(self._numbers), order, phase, {**order.environment, **order.plan.environment}
        )
        self._lives[order.name] = life
        return life

    def _advance(self, life: Lifecycle) -> None:
        """To the next step of the phase, or to what follows the last."""
        if life.steps:
            self._perform(life, life.steps.popleft())
            return
        match life.phase:
            case Phase.STARTING if life.plan.main and life.main is None:
                life.main = self._spawn(life, life.plan.main, is_main=True)
            case Phase.STARTING:
                self._ready(life)
            case Phase.RUNNING:
                raise AssertionError("one that runs has no steps")
            case Phase.STOPPING:
                life.is_terminated = True
                self._out.add(Terminate(life.run))
                self._out.look_soon()
            case Phase.FENCED | Phase.CLEANING:
                self._out.look_soon()

    def _perform(self, life: Lifecycle, step: Step) -> None:
        life.present_step = step
        if isinstance(step, Run):
            life.step = self._spawn(life, step.argv)
        else:
            life.step = next(self._numbers)
            self._out.add(Act(life.run, life.step, step, self._not_after(life)))

    def _spawn(self, life: Lifecycle, argv: tuple[str, ...], *, is_main: bool = False) -> int:
        number = next(self._numbers)
        self._out.add(
            Spawn(
                run=life.run,
                number=number,
                service=life.name,
                argv=argv,
                environment=dict(life.environment),
                not_after=self._not_after(life),
                is_main=is_main,
                account=life.plan.account,
            )
        )
        return number

    def _not_after(self, life: Lifecycle) -> float:
        is_ending = life.phase in (Phase.STOPPING, Phase.CLEANING)
        return math.inf if is_ending else self.lease_end

    def _stepped(self, life: Lifecycle, failed: bool, detail: str) -> None:
        step, life.step, life.present_step = life.present_step, None, None
        assert step is not None
        if failed and not step.may_fail:
            sentence = f"{_shown(step)}: {detail}"
            if life.phase is Phase.STARTING:
                self._give_up(life, sentence)
                return
            self._out.note(
                "step_failed", service=life.name, phase=life.phase.value, detail=sentence
            )
        if life.phase is Phase.STARTING:
            self._renew(life)
        self._advance(life)

    def _ready(self, life: Lifecycle) -> None:
        life.phase = Phase.RUNNING
        life.deadline = math.inf
        self._out.note("service_ready", service=life.name)
        self._out.answer(life.start_seq)
        life.start_seq = None

    def _renew(self, life: Lifecycle) -> None:
        if life.wants_lease and self.lease_end > self._out.now:
            self._out.add(RenewPlan(life.run, life.plan, self.lease_end))

    def _stop(self, life: Lifecycle, deadline: float, reason: str) -> None:
        """In good order until `deadline`. A start that is broken off has nothing to be orderly."""
        match life.phase:
            case Phase.STARTING:
                self._out.answer(life.start_seq, f"its start was broken off: {reason}")
                life.start_seq = None
                life.steps.clear()
            case Phase.RUNNING:
                life.steps = deque(life.plan.stop)
            case Phase.STOPPING:
                life.deadline = min(life.deadline, deadline)
                return
            case Phase.FENCED | Phase.CLEANING:
                return
        life.environment[REASON] = reason
        life.phase = Phase.STOPPING
        life.deadline = deadline
        life.step = None
        self._advance(life)

    def _give_up(self, life: Lifecycle, detail: str) -> None:
        """It has failed, or takes too long: what is left of it has no time any more."""
        self._out.note("service_failed", service=life.name, phase=life.phase.value, detail=detail)
        life.environment[REASON] = detail.replace("\0", "")  # which no variable can hold
        if life.phase is Phase.RUNNING:
            self._out.tell(Failed(life.name, detail))
        self._out.answer(life.start_seq, detail)
        life.start_seq = None
        self._fence(life)

    def _too_late(self, life: Lifecycle) -> None:
        """The phase has lasted too long."""
        life.deadline = math.inf
        match life.phase:
            case Phase.STARTING:
                seconds = life.order.start_timeout
                self._give_up(life, f"it was not ready within {seconds:g} s")
            case Phase.STOPPING:
                self._out.note("stop_took_too_long", service=life.name)
                self._fence(life)
            case Phase.CLEANING:
                self._out.note("clean_up_took_too_long", service=life.name)
                life.steps.clear()
                life.step = None
                self._force(life)
            case Phase.RUNNING | Phase.FENCED:
                pass

    def _fence(self, life: Lifecycle) -> None:
        life.phase = Phase.FENCED
        life.steps.clear()
        life.step = None
        life.deadline = math.inf
        self._force(life)

    def _force(self, life: Lifecycle) -> None:
        self._out.add(Kill(life.run), FenceOff(life.run, life.plan))
        self._out.look_soon()

    def _clean_up(self, life: Lifecycle, steps: Iterable[Step]) -> None:
        life.phase = Phase.CLEANING
        life.steps = deque(steps)
        life.environment[ROLE] = FOLLOWER
        life.deadline = self._out.now + life.order.stop_timeout
        self._advance(life)

    def _go_on(self, life: Lifecycle, census: Census) -> None:
        """Now that it has been looked whether anything is left of it."""
        match life.phase:
            case Phase.STOPPING if life.run not in census.running:
                self._fence(life)  # the orderly stop may have left what is no process
            case Phase.FENCED | Phase.CLEANING if census.has(life.run):
                self._out.add(Kill(life.run), FenceOff(life.run, life.plan))
            case Phase.FENCED if not self.cleaning_waits:
                self._clean_up(life, life.plan.after)
            case Phase.CLEANING:
                self._forget(life)
            case _:
                pass

    def _forget(self, life: Lifecycle) -> None:
        del self._lives[life.name]
        self._out.look_soon()
        for seq in life.stop_seqs:
            self._out.answer(seq)


def _shown(step: Step) -> str:
    return " ".join(step.argv) if isinstance(step, Run) and not step.what else step.what
