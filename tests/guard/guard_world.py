"""Simulates the guard's surroundings (processes, links, a daemon, time), and checks invariants.

The checks use the simulated world's state, and not the state machine's view of it.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from random import Random
from typing import Any

from attrs import define, evolve, field

from nefia.base.commitment import SECRET_BYTES, commitment_of
from nefia.guard.effects import (
    CallAction,
    Census,
    Effect,
    FenceResources,
    Kill,
    KillAll,
    LogEvent,
    RenewLease,
    SendProof,
    SendToDaemon,
    Spawn,
    TakeCensus,
    Terminate,
)
from nefia.guard.ipc import Answered, Ending, FromGuard, Gone, LeaseHeld, Over, Pledged
from nefia.guard.lifecycle import ServiceSpec
from nefia.guard.plan import Do, Plan, Run
from nefia.guard.state_machine import TenureMachine

NAMES = ("app", "link", "hook")
STARTING = frozenset({"start", "main", "leftover", "link"})
"""The steps that require a lease."""
CLEANING = frozenset({"after", "leftover"})
GRACE_SECONDS = 0.02
"""The time that a running guard may take to fence."""
UNKILLABLE_SECONDS = 0.4
STOP_TIMEOUT = 1.0
MAX_ROUNDS = 1000


class Violation(AssertionError):
    pass


@define(eq=False)
class Process:
    run: int
    what: str
    service: str
    number: int | None
    ignores_term: bool
    unkillable_until: float = 0.0


@define(eq=False)
class Daemon:
    """The world's view of the tenure, derived from the messages in both directions."""

    connected: bool = False
    seq: int = 0
    asked: dict[int, Callable[[str], None]] = field(factory=dict)
    done_begins: list[int] = field(factory=list)
    newest_term: int = -1
    lease_end: float = -math.inf
    """The lease end that the guard has acknowledged, or has been sent and may use."""
    ended_at: float = math.inf
    budget: float = 0.5


@define(eq=False)
class Program:
    """A daemon's process, which may outlive its connection. `lives` is true while it runs."""

    lives: bool = True


class World:
    def __init__(self, seed: int, machine: type[TenureMachine] | None = None) -> None:
        self.random = Random(seed)
        self.now = 100.0
        self.machine = (machine or TenureMachine)(self.now, self.new_secret)
        self.program = Program(lives=False)
        self.secrets: list[bytes] = []
        self.commitments: dict[str, Program] = {}
        """Maps each tenure's commitment to the daemon process that held the tenure."""
        self.proven = 0
        self.processes: list[Process] = []
        self.links: set[str] = set()
        self.pending: list[CallAction] = []
        """The calls that have begun, and wait for a lock in the kernel."""
        self.daemon = Daemon()
        self.log: list[str] = []
        self.late = False
        """True if the guard has not run for a while, and so cannot have met its deadlines."""

    # Time.

    def say(self, text: str) -> None:
        self.log.append(f"{self.now:9.4f} {text}")

    def advance(self, seconds: float) -> None:
        """Advance the time, and call the guard at each of its deadlines."""
        until = self.now + seconds
        for _ in range(MAX_ROUNDS):
            due = self.machine.deadline
            if due > until:
                break
            self.now = max(self.now, due)
            self.settle()
        else:
            raise Violation("it never rests")
        self.now = max(self.now, until)
        self.check()

    def freeze(self, seconds: float) -> None:
        self.say(f"frozen for {seconds:.3f} s")
        self.now += seconds
        self.late = True

    def settle(self) -> None:
        for _ in range(MAX_ROUNDS):
            if self.machine.deadline <= self.now:
                self.machine.tick(self.now)
            effects = self.machine.take()
            if not effects:
                self.late = False
                self.check()
                return
            for effect in effects:
                self.perform(effect)
        raise Violation("it does not settle")

    def work(self) -> None:
        """Occasionally let a step of the driver take some time."""
        if self.random.random() < 0.02:
            self.now += self.random.choice([0.001, 0.01, 0.3])
            self.late = True

    # Effects.

    def perform(self, effect: Effect) -> None:
        match effect:
            case Spawn():
                self.work()
                self.spawn(effect)
            case CallAction():
                self.work()
                self.do(effect)
            case Terminate(run):
                self.end(lambda p: p.run == run and not p.ignores_term)
            case Kill(run):
                self.end(lambda p: p.run == run and self.now >= p.unkillable_until)
            case KillAll():
                self.end(lambda p: self.now >= p.unkillable_until)
            case FenceResources(_, plan):
                plan.fence()
            case RenewLease(_, plan, lease_end):
                plan.renew(lease_end)
            case TakeCensus(plans):
                self.machine.seen(self.now, self.census(plans))
            case SendProof(secret):
                self.prove(secret)
            case SendToDaemon(message):
                self.hear(message)
            case LogEvent(event, details):
                self.say(f"{event} {dict(details)}")

    def do(self, act: CallAction) -> None:
        is_late = self.now >= act.not_after
        if not is_late and act.step.what == "add":
            self.begins("link", "link")
            if self.random.random() < 0.3:
                self.pending.append(act)
                return
        if not is_late:
            act.step.action()
        self.machine.done(self.now, act.number, failed=is_late, detail="too late" * is_late)

    def calls_return(self) -> None:
        while self.pending:
            act = self.pending.pop()
            self.say("a call returns")
            act.step.action()
            self.machine.done(self.now, act.number, failed=False, detail="")

    @property
    def has_remains(self) -> bool:
        return bool(self.processes or self.links or self.pending)

    def census(self, plans: Mapping[int, Plan]) -> Census:
        running = frozenset(process.run for process in self.processes if process.run)
        present = frozenset(run for run, plan in plans.items() if plan.is_present())
        has_unattributed = any(process.run == 0 for process in self.processes)
        return Census(running, present, has_unattributed, frozenset(e.run for e in self.pending))

    def spawn(self, spawn: Spawn) -> None:
        if self.now >= spawn.not_after:
            self.machine.done(self.now, spawn.number, failed=True, detail="too late")
            return
        what, service = spawn.argv
        self.begins(what, service)
        process = Process(
            spawn.run, what, service, spawn.number, ignores_term=self.random.random() < 0.4
        )
        if self.random.random() < 0.02:
            process.unkillable_until = self.now + self.random.random() * UNKILLABLE_SECONDS
        self.processes.append(process)
        if spawn.is_main:
            self.machine.executed(self.now, spawn.number)

    def begins(self, what: str, service: str) -> None:
        self.say(f"{what} of {service}")
        if what in STARTING and what != "leftover" and not self.has_lease:
            raise Violation(f"{what} of {service} without a lease")

    @property
    def has_lease(self) -> bool:
        return self.now < min(self.daemon.lease_end, self.daemon.ended_at)

    def end(self, which: Callable[[Process], bool], failed: bool = True) -> None:
        ended = [process for process in self.processes if which(process)]
        self.processes = [process for process in self.processes if process not in ended]
        for process in ended:
            self.say(f"{process.what} of {process.service} ends")
            if process.number is None:
                self.machine.reaped(self.now)
            else:
                self.machine.done(self.now, process.number, failed=failed, detail="it ended")

    # Plans.

    def plan(self, name: str) -> Plan:
        if name == "link":
            return Plan(
                leftovers=(Do("remove", lambda: self.links.discard(name)),),
                start=(Do("add", lambda: self.links.add(name)), Run(("start", name))),
                stop=(Run(("stop", name), may_fail=True),),
                fence=lambda: self.remove_link(name),
                after=(Run(("after", name)),),
                is_present=lambda: name in self.links,
                renew=self.renew_link,
            )
        if name == "hook":
            return Plan(start=(Run(("start", name)),), after=(Run(("after", name)),))
        return Plan(main=("main", name))

    def remove_link(self, name: str) -> None:
        if self.random.random() < 0.9:
            self.links.discard(name)

    def renew_link(self, lease_end: float) -> None:
        if lease_end > self.daemon.lease_end:
            raise Violation("a lease in the kernel beyond the daemon's")

    # The daemon.

    def ask(self, then: Callable[[str], None]) -> int:
        self.daemon.seq += 1
        self.daemon.asked[self.daemon.seq] = then
        return self.daemon.seq

    def act(self) -> None:
        """Perform one random event."""
        daemon, random = self.daemon, self.random
        if not daemon.connected:
            choices: list[Callable[[], Any]] = [self.connect, self.processes_end, self.program_ends]
            choices += [self.pass_time] * 4
        else:
            choices = [
                *(self.pass_time, self.renew, self.processes_end) * 6,
                *(self.begin, self.start) * 4,
                *(self.stop, self.begin_old, self.escape, self.crash) * 2,
                *(self.end_tenure, self.disconnect, self.fence, self.freeze_long, self.clean),
            ]
        random.choice([*choices, self.calls_return])()
        self.settle()

    def pass_time(self) -> None:
        self.advance(self.random.choice([0.001, 0.01, 0.05, 0.2]))

    def freeze_long(self) -> None:
        self.freeze(self.random.choice([0.05, 0.3, 2.0]))

    def connect(self) -> None:
        if self.machine.connect(self.now):
            raise Violation("the only daemon is refused")
        self.say("connected")
        if not self.machine.connect(self.now):
            raise Violation("two daemons at once")
        self.daemon.connected = True
        self.daemon.newest_term = -1
        self.daemon.asked.clear()
        self.program = Program()

    def disconnect(self) -> None:
        self.say("disconnected")
        self.daemon.connected = False
        self.ends()
        self.machine.disconnect(self.now)
        if self.random.random() < 0.7:
            self.program_ends()

    def program_ends(self) -> None:
        """End the daemon's process, which may happen after its connection has closed."""
        if self.program.lives and not self.daemon.connected:
            self.say("the daemon's process has ended")
            self.program.lives = False
            self.machine.daemon_ended(self.now)

    def ends(self) -> None:
        self.daemon.ended_at = min(self.daemon.ended_at, self.now, self.daemon.lease_end)

    def begin(self) -> None:
        self.try_to_begin(max(self.daemon.done_begins, default=0) + 1)

    def begin_old(self) -> None:
        self.try_to_begin(self.random.randint(0, max(self.daemon.done_begins, default=1)))

    def try_to_begin(self, term: int) -> None:
        daemon = self.daemon
        lease_end = self.now + self.random.choice([-0.1, 0.0, 0.3, 0.5, 0.5, 0.5])
        budget = self.random.choice([0.2, 0.5, 1.0])
        has_left = bool(self.links) or any(p.what not in CLEANING for p in self.processes)

        def answered(error: str) -> None:
            if error:
                self.say(f"term {term} refused: {error}")
                return
            self.say(f"term {term} begins")
            if has_left or self.has_lease:
                raise Violation("a tenure begins while something is left of another")
            if term <= daemon.newest_term:
                raise Violation(f"term {term} begins again")
            if self.now >= lease_end and not self.late:
                raise Violation("a tenure begins without a lease")
            daemon.done_begins.append(term)
            daemon.newest_term = term
            daemon.lease_end, daemon.ended_at, daemon.budget = lease_end, math.inf, budget

        seq = self.ask(answered)
        self.machine.begin(self.now, seq, term=term, lease_end=lease_end, stop_budget=budget)

    def renew(self) -> None:
        """A renewal counts from when it is sent, acknowledged or not."""
        lease_end = self.now + self.random.choice([0.1, 0.3, 0.5])
        if self.has_lease:
            self.daemon.lease_end = max(self.daemon.lease_end, lease_end)
        self.machine.renew(self.now, lease_end)

    def end_tenure(self) -> None:
        self.say("the daemon ends the tenure")
        self.ends()
        self.daemon.seq += 1
        self.machine.end(self.now, self.daemon.seq, "planned")

    def start(self) -> None:
        name = self.random.choice(NAMES)
        order = ServiceSpec(name, self.plan(name), {}, self.random.choice([0.1, 1.0]), STOP_TIMEOUT)
        self.machine.start(self.now, self.ask(lambda error: None), order)

    def stop(self) -> None:
        name = self.random.choice(NAMES)

        def stopped(error: str) -> None:
            if not error and any(
                process.service == name and process.run for process in self.processes
            ):
                raise Violation(f"{name} counts as stopped and runs")

        self.machine.stop(self.now, self.ask(stopped), name, "planned")

    def fence(self) -> None:
        self.machine.fence(self.now, self.random.choice(NAMES))

    def clean(self) -> None:
        self.daemon.seq += 1
        self.machine.clean(self.now, self.daemon.seq, {name: self.plan(name) for name in NAMES})

    # Processes.

    def processes_end(self) -> None:
        """Let some of the short-lived commands exit."""
        failed = self.random.random() < 0.3
        self.end(lambda p: p.what != "main" and self.random.random() < 0.5, failed)

    def crash(self) -> None:
        self.end(lambda p: p.what == "main")

    def escape(self) -> None:
        """Fork a child that ignores SIGTERM, and that may not be attributable to any service."""
        for process in self.processes[:1]:
            child = evolve(process, number=None, ignores_term=True)
            child.run = self.random.choice([0, process.run])
            self.processes.append(child)

    # Invariants.

    def new_secret(self) -> bytes:
        self.secrets.append(self.random.randbytes(SECRET_BYTES))
        return self.secrets[-1]

    def prove(self, secret: bytes) -> None:
        """Check a proof. The tenure of its commitment must be over for good."""
        self.say("proves that the tenure is over")
        self.proven += 1
        if self.has_remains:
            raise Violation("it is proven to be over while something is left")
        if commitment_of(secret) not in self.commitments:
            raise Violation("a tenure is proven to be over that has never begun here")
        if self.commitments[commitment_of(secret)].lives:
            raise Violation("a tenure is proven to be over whose daemon lives")

    def hear(self, message: FromGuard) -> None:
        match message:
            case Answered(seq, error):
                if seq not in self.daemon.asked:
                    raise Violation(f"request {seq} is answered twice, or was another daemon's")
                self.daemon.asked.pop(seq)(error)
            case LeaseHeld(lease_end):
                if lease_end > self.daemon.lease_end:
                    raise Violation("a lease is acknowledged that nobody has given")
            case Pledged(commitment):
                if commitment in self.commitments:
                    raise Violation("two tenures have one pledge")
                if commitment in map(bytes.hex, self.secrets):
                    raise Violation("the secret has left the guard")
                self.commitments[commitment] = self.program
            case Over():
                if self.has_remains:
                    raise Violation("it is said to be over while something is left")
            case Gone(name):
                self.check_gone(name)
            case Ending():
                self.ends()

    def check_gone(self, name: str) -> None:
        runs = any(p.service == name and p.run and p.what not in CLEANING for p in self.processes)
        if runs or (name == "link" and (self.links or self.pending)):
            raise Violation(f"{name} is said to be gone while something is left of it")

    def check(self) -> None:
        daemon = self.daemon
        ended_at = min(daemon.ended_at, daemon.lease_end)
        if self.late or self.now < ended_at + daemon.budget / 2 + GRACE_SECONDS:
            return
        for process in self.processes:
            may_stay = process.what in CLEANING or self.now < process.unkillable_until + 0.2
            if not may_stay:
                raise Violation(f"{process.what} of {process.service} outlives its tenure")

    def finish(self) -> None:
        """Disconnect the daemon, and check that nothing is left running."""
        if self.daemon.connected:
            self.disconnect()
        self.calls_return()
        self.settle()
        for _ in range(200):
            self.advance(0.1)
        if self.processes or self.links or not self.machine.is_idle:
            raise Violation("something is left in the end")


def simulate(seed: int, steps: int, machine: type[TenureMachine] | None = None) -> World:
    """Run one seed. Raises Violation, with the last events as a note."""
    world = World(seed, machine)
    try:
        for _ in range(steps):
            world.act()
        world.finish()
    except Violation as violation:
        violation.add_note(f"seed {seed}\n" + "\n".join(world.log[-40:]))
        raise
    return world
