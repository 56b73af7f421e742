"""The phases that each service goes through in the guard. Like `state_machine`, this is pure.

    STARTING ── ready ──> RUNNING ── a planned stop, the tenure's end ──> STOPPING
        │ fails, times out    │ ends by itself                               │ gone, or time is over
        └─────────────────────┴──────────────> FENCED <──────────────────────┘
                                                 │ nothing is left
                                                 └──> CLEANING ── nothing is left ──> forgotten

The removal of an earlier guard's leftovers begins in CLEANING.

A *run* is one pass of a service through these phases. Its `Plan` lists the steps of each phase. A
*census* looks for what is left of a run, such as processes or addresses. A *tenure* is one period
in which the node holds the lease and may run services.
"""

import math
from collections import deque
from collections.abc import Iterable, Mapping
from enum import Enum

from attrs import define, field, frozen

from nefia.config.queue_worker import RETURN_SECONDS
from nefia.config.schema.top_level import MAX_SERVICES
from nefia.guard import FOLLOWER, LEFTOVERS_ENVIRONMENT, REASON, ROLE
from nefia.guard.console import MAX_CONSOLES
from nefia.guard.effects import (
    TOO_LATE,
    CallAction,
    Census,
    EffectQueue,
    FenceResources,
    Hurry,
    Kill,
    NoteEnd,
    NoteStart,
    RenewLease,
    Spawn,
    Terminate,
)
from nefia.guard.ipc import Failed, Gone
from nefia.guard.plan import Plan, Run, Step
from nefia.guard.syncs import Syncs

MAX_STOPS_WAITING = 4
"""The number of `Stop` requests that may wait for one service."""
LEAD_SECONDS = 1.0
"""The daemon times a stop too. Its timer begins first, and so runs out up to this much earlier."""
EXEC_SECONDS = 0.5
"""How long a service that seems gone waits for a process that belongs to no known run. That may be
the service's own orphan, since /proc shows no environment during an exec."""


class Phase(Enum):
    STARTING = "starting"
    RUNNING = "running"
    STOPPING = "stopping"
    """A graceful stop: the plan's `stop` steps, and then its stop signal."""
    FENCED = "fenced"
    """The service is killed and fenced repeatedly, until nothing is left of it."""
    CLEANING = "cleaning"
    """The plan's `after` steps run. Nothing of the service itself runs any more."""


@frozen
class ServiceSpec:
    """Everything that the guard needs to run one service."""

    name: str
    plan: Plan
    environment: Mapping[str, str]
    """Variables for its commands, in addition to those that `Children.begin` sets."""
    start_timeout: float
    """In seconds, as are the other two."""
    stop_timeout: float
    clean_up_timeout: float


@define(eq=False)
class Lifecycle:
    """The state of one run of a service."""

    run: int
    """Identifies the run in effects."""
    spec: ServiceSpec
    phase: Phase
    environment: dict[str, str]
    steps: deque[Step] = field(factory=deque)
    """The steps of this phase that have not begun yet."""
    current_step: Step | None = None
    step: int | None = None
    """The number of the step in progress."""
    main: int | None = None
    """The number of the main process."""
    is_main_due: bool = True
    """False until the `Finish` for which the plan's `main` waits."""
    has_been_ready: bool = False
    """Its whole start has succeeded."""
    deadline: float = math.inf
    """The time at which the current phase times out."""
    orphaned_at: float = -math.inf
    """When it was fenced, or when its last command ended. Either may leave a new orphan."""
    is_terminated: bool = False
    """The stop signal has been sent."""
    only_lingers: bool = False
    """A step with `exit_seconds` has stopped the service itself."""
    was_stop_cut_short: bool = False
    """It was killed during its graceful stop, because the time for that was over."""
    is_gone: bool = False
    """The daemon has been told that only the clean-up remains."""
    stop_error: str = ""
    """Why its graceful stop has failed, or had to kill."""
    clean_up_error: str = ""
    start_seq: int | None = None
    """The request to answer when the start succeeds or fails."""
    stop_seqs: list[int] = field(factory=list)
    """The requests to answer when nothing is left."""

    @property
    def name(self) -> str:
        return self.spec.name

    @property
    def plan(self) -> Plan:
        return self.spec.plan

    @property
    def needs_lease(self) -> bool:
        """True while the service may still do things that need the lease."""
        return self.phase in (Phase.STARTING, Phase.RUNNING, Phase.STOPPING)

    @property
    def needs_main(self) -> bool:
        """True if the plan's `main` is to be spawned once the present steps are done."""
        return bool(self.plan.main) and self.is_main_due and self.main is None

    @property
    def awaits_census(self) -> bool:
        """True if the service advances only when a census shows that it is gone."""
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
    """A set of services that share a lease, and that are not gone yet."""

    def __init__(self, out: EffectQueue, syncs: Syncs) -> None:
        self.lease_end = -math.inf
        """Nothing may be started from this time on. It is -infinity outside a tenure."""
        self.extension = 0.0
        """The seconds by which a lease in the kernel outlasts `lease_end`."""
        self.cleaning_waits = False
        """No clean-up may begin, because all services are being ended together."""
        self._services: dict[str, Lifecycle] = {}
        self._out = out
        self._syncs = syncs
        self._numbers = out.numbers

    def __bool__(self) -> bool:
        return bool(self._services)

    @property
    def names(self) -> list[str]:
        return list(self._services)

    @property
    def runs(self) -> frozenset[int]:
        return frozenset(service.run for service in self._services.values())

    @property
    def plans(self) -> list[Plan]:
        return [service.plan for service in self._services.values()]

    @property
    def running(self) -> dict[str, Plan]:
        services = self._services.values()
        return {
            service.name: service.plan for service in services if service.phase is Phase.RUNNING
        }

    @property
    def due(self) -> float:
        return min((service.deadline for service in self._services.values()), default=math.inf)

    @property
    def all_fenced(self) -> bool:
        return all(service.phase is Phase.FENCED for service in self._services.values())

    def waiting(self) -> dict[int, Plan]:
        """Return the plans of the services that await a census, by run."""
        services = self._services.values()
        return {service.run: service.plan for service in services if service.awaits_census}

    def keepable(self) -> list[str]:
        """Return the names of the running services that the kernel would silence in time."""
        return [name for name, plan in self.running.items() if plan.has_kernel_lease()]

    def able_to_save(self) -> list[str]:
        """Return the names of the services that have started, and may save after the tenure."""
        return [
            service.name
            for service in self._services.values()
            if service.plan.saves_in
            and service.has_been_ready
            and service.needs_lease
            and not service.plan.stops_last()
        ]

    @property
    def directories(self) -> dict[str, tuple[str, ...]]:
        return {name: service.plan.saves_in for name, service in self._services.items()}

    @property
    def stops_due(self) -> float:
        """The time at which the next graceful stop has to be ended by force."""
        stopping = (each for each in self._services.values() if each.phase is Phase.STOPPING)
        return min((service.deadline for service in stopping), default=math.inf)

    def move_to(self, other: Lifecycles, names: Iterable[str]) -> None:
        """Hand these services over, in whichever phase they are."""
        for name in names:
            other._services[name] = self._services.pop(name)

    def forget_requests(self) -> None:
        for service in self._services.values():
            service.forget_requests()

    # Inputs for one service.

    def start(self, seq: int, spec: ServiceSpec) -> None:
        if refusal := self._why_not_start(spec):
            self._out.answer(seq, refusal)
            return
        service = self._add(spec, Phase.STARTING)
        service.is_main_due = not spec.plan.main_awaits_finish
        self._out.add(NoteStart(spec.name, spec.environment))
        self._begin(service, seq, (*spec.plan.leftovers, *spec.plan.start))

    def finish(self, seq: int, name: str) -> None:
        """Run the plan's `finish` steps. Meanwhile the service counts as starting again."""
        service = self._services.get(name)
        if service is None or service.phase is not Phase.RUNNING:
            self._out.answer(seq, f"{name} does not run")
        else:
            service.is_main_due = True
            self._begin(service, seq, service.plan.finish)

    def _begin(self, service: Lifecycle, seq: int, steps: Iterable[Step]) -> None:
        service.phase = Phase.STARTING
        service.steps = deque(steps)
        service.start_seq = seq
        service.deadline = self._out.now + service.spec.start_timeout
        self._advance(service)

    def stop(self, seq: int, name: str, reason: str) -> None:
        service = self._services.get(name)
        if service is None:
            self._out.answer(seq)
        elif len(service.stop_seqs) >= MAX_STOPS_WAITING:
            self._out.answer(seq, f"too many requests wait for {name} to stop")
        else:
            service.stop_seqs.append(seq)
            self._stop(service, self._out.now + service.spec.stop_timeout, reason)

    def stop_within(self, name: str, seconds: float, reason: str) -> None:
        """Stop gracefully, within its `stop_timeout` but at most these seconds."""
        service = self._services[name]
        self._stop(service, self._out.now + min(seconds, service.spec.stop_timeout), reason)

    def interrupt(self, name: str, reason: str) -> None:
        """Stop a worker, and leave it only the time to return its tasks."""
        service = self._services.get(name)
        if service and service.needs_lease:
            self._stop(service, self._out.now + RETURN_SECONDS, reason)
            self._out.add(Hurry(service.run))

    def fence(self, name: str) -> None:
        service = self._services.get(name)
        if service is None or not service.needs_lease:
            return
        if service.phase is Phase.STOPPING and service.deadline <= self._out.now + LEAD_SECONDS:
            self._time_out(service)
        else:
            self._fail(service, "it was ended by force")

    def executed(self, number: int) -> None:
        service = self._owner_of(number)
        if service and service.main == number and service.phase is Phase.STARTING:
            self._ready(service)

    def done(self, number: int, *, failed: bool, detail: str) -> None:
        service = self._owner_of(number)
        if service is None:
            return
        service.orphaned_at = self._out.now
        if number == service.main:
            service.main = None
            if service.phase in (Phase.STARTING, Phase.RUNNING):
                self._fail(service, detail)
        else:
            self._step_done(service, failed, detail)

    # Inputs for all services.

    def renew(self) -> None:
        for service in self._services.values():
            self._renew(service)

    def clean(self, plans: Mapping[str, Plan], seconds: float) -> None:
        """Remove an earlier guard's leftovers of these services, each within `seconds`."""
        assert not self._services
        for name, plan in plans.items():
            limit = plan.leftovers_seconds or seconds
            spec = ServiceSpec(name, plan, LEFTOVERS_ENVIRONMENT, limit, limit, limit)
            service = self._add(spec, Phase.CLEANING)
            self._clean_up(service, plan.leftovers)

    def stop_all(self, deadline: float, reason: str) -> None:
        """Stop all services at the same time. Their clean-up waits for `clean_up_all`."""
        self.cleaning_waits = True
        for service in list(self._services.values()):
            self._stop(service, deadline, reason, skips_steps=service.plan.stops_last())

    def fence_all(self) -> list[str]:
        """Fence all services, and return the names of those that were not fenced yet.

        A clean-up that this interrupts begins again later.
        """
        services = list(self._services.values())
        left = [service.name for service in services if service.phase is not Phase.FENCED]
        for service in services:
            self._fence(service)
        return left

    def report_all_gone(self) -> None:
        assert self.all_fenced
        for service in self._services.values():
            self._report_gone(service)

    def clean_up_all(self) -> None:
        assert self.all_fenced
        self.cleaning_waits = False
        for service in list(self._services.values()):
            self._clean_up(service, service.plan.after)

    def seen(self, census: Census) -> None:
        for service in list(self._services.values()):
            if service.awaits_census:
                self._after_census(service, census)

    def tick(self) -> None:
        for service in list(self._services.values()):
            if self._out.now >= service.deadline:
                self._time_out(service)

    # The phases.

    def _why_not_start(self, spec: ServiceSpec) -> str:
        name = spec.name
        if self._out.now >= self.lease_end:
            return "there is no lease"
        if name in self._services:
            return f"{name} is {self._services[name].phase.value}"
        consoles = sum(plan.streams is not None for plan in self.plans)
        if spec.plan.streams:
            return f"more than {MAX_CONSOLES} consoles" if consoles >= MAX_CONSOLES else ""
        if len(self._services) - consoles >= MAX_SERVICES:
            return f"more than {MAX_SERVICES} services"
        return ""

    def _owner_of(self, number: int) -> Lifecycle | None:
        return next((service for service in self._services.values() if service.owns(number)), None)

    def _add(self, spec: ServiceSpec, phase: Phase) -> Lifecycle:
        service = Lifecycle(
            next(self._numbers), spec, phase, {**spec.environment, **spec.plan.environment}
        )
        self._services[spec.name] = service
        return service

    def _advance(self, service: Lifecycle) -> None:
        """Perform the next step of the phase, or whatever follows its last step."""
        if service.steps:
            self._perform(service, service.steps.popleft())
            return
        match service.phase:
            case Phase.STARTING if service.needs_main:
                service.main = self._spawn(service, service.plan.main, is_main=True)
            case Phase.STARTING:
                self._ready(service)
            case Phase.RUNNING:
                raise AssertionError("a running service has no steps")
            case Phase.STOPPING:
                service.is_terminated = True
                plan = service.plan
                self._out.add(Terminate(service.run, plan.stops_its_children, plan.stop_signal))
                self._out.census_soon()
            case Phase.FENCED | Phase.CLEANING:
                self._out.census_soon()

    def _perform(self, service: Lifecycle, step: Step) -> None:
        service.current_step = step
        if isinstance(step, Run):
            if step.seconds:
                service.deadline = self._out.now + step.seconds
            service.step = self._spawn(service, step.argv, is_hook=step.is_hook)
        else:
            service.step = next(self._numbers)
            self._out.add(CallAction(service.run, service.step, step, self._not_after(service)))

    def _spawn(
        self,
        service: Lifecycle,
        argv: tuple[str, ...],
        *,
        is_main: bool = False,
        is_hook: bool = False,
    ) -> int:
        number = next(self._numbers)
        self._out.add(
            Spawn(
                run=service.run,
                number=number,
                service=service.name,
                argv=argv,
                environment=dict(service.environment),
                not_after=self._not_after(service),
                is_main=is_main,
                is_hook=is_hook,
                account=service.plan.account,
                directory=service.plan.directory,
                declared=service.plan.declared,
                is_confined=service.plan.is_confined,
                secrets=service.plan.secrets,
                streams=service.plan.streams,
            )
        )
        return number

    def _not_after(self, service: Lifecycle) -> float:
        is_ending = service.phase in (Phase.STOPPING, Phase.CLEANING)
        return math.inf if is_ending else self.lease_end

    def _step_done(self, service: Lifecycle, failed: bool, detail: str) -> None:
        step, service.step, service.current_step = service.current_step, None, None
        assert step is not None
        if failed and (detail == TOO_LATE or not step.may_fail):
            sentence = f"{_describe(step)}: {detail}"
            if service.phase is Phase.STARTING:
                self._fail(service, sentence)
                return
            if service.phase is Phase.CLEANING:
                service.clean_up_error = sentence
            else:
                service.stop_error = service.stop_error or sentence
            self._out.log(
                "step_failed", service=service.name, phase=service.phase.value, detail=sentence
            )
        if service.phase is Phase.STARTING:
            if _own_limit(step):
                service.deadline = self._out.now + service.spec.start_timeout
            self._renew(service)
        if isinstance(step, Run) and step.exit_seconds and not failed:
            service.only_lingers = True
            service.deadline = min(service.deadline, self._out.now + step.exit_seconds)
        self._advance(service)

    def _ready(self, service: Lifecycle) -> None:
        service.phase = Phase.RUNNING
        service.deadline = math.inf
        if service.is_main_due:
            service.has_been_ready = True
            self._out.log("service_ready", service=service.name)
        self._out.answer(service.start_seq)
        service.start_seq = None

    def _renew(self, service: Lifecycle) -> None:
        if service.needs_lease and self.lease_end > self._out.now:
            self._out.add(RenewLease(service.run, service.plan, self.lease_end, self.extension))

    def _stop(
        self, service: Lifecycle, deadline: float, reason: str, *, skips_steps: bool = False
    ) -> None:
        """Stop gracefully until `deadline`."""
        match service.phase:
            case Phase.STARTING:
                self._out.answer(service.start_seq, f"its start was aborted: {reason}")
                service.start_seq = None
                service.steps = deque(service.plan.stop if service.plan.stops_unready else ())
            case Phase.RUNNING:
                service.steps = deque(service.plan.stop)
            case Phase.STOPPING:
                service.deadline = min(service.deadline, deadline)
                return
            case Phase.FENCED | Phase.CLEANING:
                return
        if skips_steps:
            service.steps.clear()
        service.environment[REASON] = reason
        service.phase = Phase.STOPPING
        service.deadline = deadline
        service.step = None
        self._advance(service)

    def _fail(self, service: Lifecycle, detail: str) -> None:
        """Report that the service has ended unasked, and fence it without a grace period.

        The daemon decides whether that is a failure, since a worker may only have ended a batch.
        """
        self._out.log(
            "service_ended", service=service.name, phase=service.phase.value, detail=detail
        )
        service.environment[REASON] = detail.replace("\0", "")  # A variable cannot hold NUL.
        if service.phase is Phase.RUNNING:
            self._out.send(Failed(service.name, detail))
        self._out.answer(service.start_seq, detail)
        service.start_seq = None
        self._fence(service)

    def _time_out(self, service: Lifecycle) -> None:
        """Handle a phase that has passed its deadline."""
        service.deadline = math.inf
        match service.phase:
            case Phase.STARTING if (step := service.current_step) and (limit := _own_limit(step)):
                self._fail(service, f"{_describe(step)} took longer than its limit of {limit:g} s")
            case Phase.STARTING:
                seconds = service.spec.start_timeout
                self._fail(service, f"it was not ready within {seconds:g} s")
            case Phase.STOPPING if service.only_lingers:
                self._fence(service)
            case Phase.STOPPING:
                self._out.log("stop_took_too_long", service=service.name)
                service.was_stop_cut_short = True
                service.stop_error = f"it was killed after {service.spec.stop_timeout:g} s"
                self._fence(service)
            case Phase.CLEANING:
                self._out.log("clean_up_took_too_long", service=service.name)
                service.clean_up_error = f"it took more than {service.spec.clean_up_timeout:g} s"
                service.steps.clear()
                service.step = None
                self._kill(service)
            case Phase.RUNNING | Phase.FENCED:
                pass

    def _fence(self, service: Lifecycle) -> None:
        service.phase = Phase.FENCED
        service.orphaned_at = self._out.now
        service.steps.clear()
        service.step = None
        service.deadline = math.inf
        self._kill(service)

    def _kill(self, service: Lifecycle) -> None:
        self._out.add(Kill(service.run), FenceResources(service.run, service.plan))
        self._out.census_soon()

    def _clean_up(self, service: Lifecycle, steps: Iterable[Step]) -> None:
        service.phase = Phase.CLEANING
        service.steps = deque(steps)
        service.environment[ROLE] = FOLLOWER
        service.deadline = self._out.now + service.spec.clean_up_timeout
        self._advance(service)

    def _after_census(self, service: Lifecycle, census: Census) -> None:
        """Advance a service according to what the census has found of it."""
        is_recent = self._out.now < service.orphaned_at + EXEC_SECONDS
        may_have_hidden_orphan = census.has_unattributed and is_recent
        match service.phase:
            case Phase.STOPPING if service.run not in census.running:
                self._fence(service)  # A graceful stop may leave more than processes.
            case Phase.FENCED | Phase.CLEANING if service.run in census.pending:
                self._out.add(Kill(service.run))
            case Phase.FENCED | Phase.CLEANING if census.has(service.run):
                repeat = FenceResources(service.run, service.plan, is_repeat=True)
                self._out.add(Kill(service.run), repeat)
            case Phase.FENCED | Phase.CLEANING if may_have_hidden_orphan:
                pass
            case Phase.FENCED if not self.cleaning_waits:
                self._report_gone(service)
                self._clean_up(service, service.plan.after)
            case Phase.FENCED if not census.has_unattributed:
                self._report_gone(service)
            case Phase.CLEANING:
                self._forget(service)
            case _:
                pass

    def _report_gone(self, service: Lifecycle) -> None:
        if not service.is_gone:
            service.is_gone = True
            self._syncs.begin(service.plan.shares)
            self._out.send(Gone(service.name, is_cleaned_up=False))

    def _forget(self, service: Lifecycle) -> None:
        del self._services[service.name]
        if any(isinstance(step, Run) and step.is_hook for step in service.plan.after):
            self._syncs.begin(service.plan.shares)  # Its `on_demote` may have written there too.
        stop_error = service.stop_error if service.stop_seqs else ""
        self._out.send(Gone(service.name, True, service.clean_up_error, stop_error))
        self._out.census_soon()
        for seq in service.stop_seqs:
            self._out.answer(seq)
        self._out.add(NoteEnd(service.name, service.was_stop_cut_short))


def _own_limit(step: Step) -> float | None:
    return step.seconds if isinstance(step, Run) else None


def _describe(step: Step) -> str:
    return " ".join(step.argv) if isinstance(step, Run) and not step.what else step.what
