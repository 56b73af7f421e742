"""Simulates the guard's surroundings (processes, links, a daemon, time), and checks invariants.

The checks use the simulated world's state, and not the state machine's view of it.
"""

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
    SetKillTimer,
    Spawn,
    TakeCensus,
    Terminate,
)
from nefia.guard.ipc import Answered, Ending, FromGuard, Gone, LeaseHeld, Over, Pledged, Share
from nefia.guard.lifecycle import ServiceSpec
from nefia.guard.plan import Do, Plan, Run
from nefia.guard.state_machine import TenureMachine
from nefia.guard.syncs import OUTPUT_NAME

NAMES = ("app", "link", "hook", "db")
STARTING = frozenset({"start", "main", "leftover", "link"})
"""The steps that require a lease."""
CLEANING = frozenset({"after", "leftover"})
GRACE_SECONDS = 0.02
"""The time that a running guard may take to fence."""
UNKILLABLE_SECONDS = 0.4
KEPT_BUDGET = 0.2
"""What the manual leaves of the stop budget for a kept link."""
STOP_TIMEOUT = 1.0
MAX_ROUNDS = 1000
SHARE = Share("/mnt/nas", "/mnt/nas")
"""The service `app` writes to it."""
SAVER = "db"
"""Its data is on this node alone, so it may save for its `STOP_TIMEOUT` after the tenure."""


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
    saves_until: float = -math.inf
    """Finite once its tenure has ended, if it may save."""


@define(eq=False)
class Daemon:
    """The world's view of the tenure, derived from the messages in both directions."""

    connected: bool = False
    seq: int = 0
    asked: dict[int, Callable[[str], None]] = field(factory=dict)
    last_order: int = 0
    """The `seq` of the last begin, end or clean, which an `Over` has to repeat."""
    awaits_over: bool = False
    done_begins: list[int] = field(factory=list)
    newest_term: int = -1
    lease_end: float = -math.inf
    """The lease end that the guard has acknowledged, or has been sent and may use."""
    ended_at: float = math.inf
    budget: float = 0.5
    is_final: bool = True
    """Something other than a lapse has ended the term."""
    kept_lease_end: float = -math.inf
    """Like `lease_end`, with the renewals that have come for a link that was kept."""
    kept_until: float = -math.inf
    """The end of that link's time, or -infinity if none was kept."""

    @property
    def extension(self) -> float:
        return max(0.0, self.budget - KEPT_BUDGET)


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
        self.has_nftables = True
        """The kernel holds the link's lease."""
        self.kernel_lease_end = -math.inf
        self.kill_at = math.inf
        """When the kernel would kill a guard that froze now."""
        self.resumed = 0
        """How often a new tenure has taken a kept link back."""
        self.has_new_pledge = False
        self.is_leaving = False
        """The guard has been told to exit."""
        self.pending: list[CallAction] = []
        """The calls that have begun, and wait for a lock in the kernel."""
        self.syncs: dict[int, int] = {}
        """The sync commands that run, each with the value of `writers` at its start."""
        self.writers = 0
        """Counts the processes of `app` that have ended. Each has left writes in the cache."""
        self.synced_writers = 0
        self.may_not_save = False
        self.has_stopped_saver = False
        self.saved = 0
        """How often a tenure has begun beside a service that still saves."""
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
                self.check_answers()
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

    def perform(self, effect: Effect) -> None:  # noqa: C901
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
                self.check_not_saving(lambda p: p.run == run)
                self.end(lambda p: p.run == run and self.now >= p.unkillable_until)
            case KillAll(spared):
                self.check_spared(spared)
                self.check_not_saving(lambda p: p.run not in spared)
                if not self.syncs.keys() <= spared:
                    raise Violation("a sync is killed with the services")
                self.end(lambda p: p.run not in spared and self.now >= p.unkillable_until)
            case FenceResources(_, plan):
                plan.fence()
            case RenewLease(_, plan, lease_end, extension):
                plan.renew(lease_end, extension)
            case SetKillTimer(when):
                self.kill_at = when
            case TakeCensus(plans):
                self.machine.seen(self.now, self.census(plans))
            case SendProof(secret):
                self.prove(secret)
            case SendToDaemon(message):
                self.hear(message)
            case LogEvent(event, details):
                if event == "service_saves":
                    self.note_saving(details["service"])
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
        return bool(self.of_tenure or self.links or self.pending)

    @property
    def of_tenure(self) -> list[Process]:
        """The processes, except for those that save after their tenure."""
        return [process for process in self.processes if process.saves_until == -math.inf]

    def census(self, plans: Mapping[int, Plan]) -> Census:
        running = frozenset(process.run for process in self.processes if process.run)
        running |= frozenset(self.syncs)
        present = frozenset(run for run, plan in plans.items() if plan.is_present())
        has_unattributed = any(process.run == 0 for process in self.processes)
        return Census(running, present, has_unattributed, frozenset(e.run for e in self.pending))

    def spawn(self, spawn: Spawn) -> None:
        if self.now >= spawn.not_after:
            self.machine.done(self.now, spawn.number, failed=True, detail="too late")
            return
        if spawn.service == OUTPUT_NAME:
            self.say("a sync begins")
            self.syncs[spawn.number] = self.writers
            if self.random.random() < 0.7:
                self.syncs_end()
            return
        what, service = spawn.argv
        if service == SAVER and any(p.service == SAVER and p.run for p in self.processes):
            raise Violation("a service starts beside its last run")
        self.begins(what, service)
        self.check_environment(what, spawn.environment)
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
            self.writers += process.service == "app" and process.run != 0
            if process.number is None:
                self.machine.reaped(self.now)
            else:
                self.machine.done(self.now, process.number, failed=failed, detail="it ended")

    def syncs_end(self) -> None:
        for number, writers in [*self.syncs.items()]:
            failed = self.random.random() < 0.1
            self.say(f"a sync {'fails' if failed else 'succeeds'}")
            del self.syncs[number]
            if not failed:
                self.synced_writers = writers
            self.machine.done(self.now, number, failed=failed, detail="it ended")

    # Plans.

    def plan(self, name: str) -> Plan:
        if name == "link":
            return Plan(
                leftovers=(Do("remove", lambda: self.links.discard(name)),),
                start=(Do("add", lambda: self.links.add(name)), Run(("start", name))),
                main=("main", name),
                stop=(Run(("stop", name), may_fail=True),),
                fence=lambda: self.remove_link(name),
                after=(Run(("after", name)),),
                is_present=lambda: name in self.links,
                renew=self.renew_link,
                has_kernel_lease=lambda: self.has_nftables,
            )
        if name == "hook":
            return Plan(
                start=(Run(("start", name)),), after=(Run(("after", name)),), may_unmount=True
            )
        if name == SAVER:
            return Plan(main=("main", name), saves_in=("/var/lib/db",))
        return Plan(main=("main", name), shares=(SHARE,))

    def remove_link(self, name: str) -> None:
        if self.random.random() < 0.9:
            self.links.discard(name)

    def renew_link(self, lease_end: float, extension: float) -> None:
        daemon = self.daemon
        self.kernel_lease_end = lease_end + extension
        if self.kernel_lease_end > daemon.kept_lease_end + daemon.extension + 1e-6:
            raise Violation("a lease in the kernel beyond the daemon's")

    # The daemon.

    def ask(self, then: Callable[[str], None]) -> int:
        self.daemon.seq += 1
        self.daemon.asked[self.daemon.seq] = then
        return self.daemon.seq

    def order(self) -> int:
        """Return the `seq` of an end or a clean, which the guard answers with `Over`."""
        self.daemon.seq += 1
        self.daemon.last_order, self.daemon.awaits_over = self.daemon.seq, True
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
                *(self.lapse_with_link, self.begin_again) * 3,
                *(self.lapse, self.end_by_force, self.toggle_nftables, self.replace_daemon),
                *(self.finish_start, self.ask_for_sync, self.forbid_saving),
            ]
        random.choice([*choices, self.calls_return, self.syncs_end])()
        self.settle()

    def pass_time(self) -> None:
        self.advance(self.random.choice([0.001, 0.01, 0.05, 0.2]))

    def toggle_nftables(self) -> None:
        self.has_nftables = self.random.random() < 0.7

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
        self.daemon.last_order, self.daemon.awaits_over = 0, False
        self.program = Program()

    def disconnect(self) -> None:
        self.say("disconnected")
        self.daemon.connected = False
        self.ends_for_good()
        self.machine.disconnect(self.now)
        if self.random.random() < 0.7:
            self.program_ends()

    def replace_daemon(self) -> None:
        """Let another daemon come and go at once, perhaps while the first one's process lives."""
        for step in (self.disconnect, self.connect, self.disconnect):
            step()
            self.settle()

    def program_ends(self) -> None:
        """End the daemon's process, which may happen after its connection has closed."""
        if self.program.lives and not self.daemon.connected:
            self.say("the daemon's process has ended")
            self.program.lives = False
            self.machine.daemon_ended(self.now)

    def ends(self) -> None:
        self.daemon.ended_at = min(self.daemon.ended_at, self.now, self.daemon.lease_end)

    def ends_for_good(self) -> None:
        self.ends()
        self.daemon.is_final = True
        self.daemon.kept_until = min(self.daemon.kept_until, self.now)

    @property
    def is_kept(self) -> bool:
        return self.now < self.daemon.kept_until

    def begin_again(self) -> None:
        self.try_to_begin(self.daemon.newest_term)

    def begin(self) -> None:
        self.try_to_begin(max(self.daemon.done_begins, default=0) + 1)

    def begin_old(self) -> None:
        self.try_to_begin(self.random.randint(0, max(self.daemon.done_begins, default=1)))

    def try_to_begin(self, term: int) -> None:
        daemon = self.daemon
        lease_end = self.now + self.random.choice([-0.1, 0.0, 0.3, 0.5, 0.5, 0.5])
        budget = self.random.choice([0.2, 0.5, 1.0])
        self.machine.tick(self.now)  # The answer is judged by what the guard has said before.
        self.settle()
        resumes = self.is_kept and term == daemon.newest_term
        left = {*self.links, *(p.service for p in self.of_tenure if p.what not in CLEANING)}
        has_left = bool(left - {"link"} if resumes else left)
        self.has_new_pledge = False

        def accepted() -> None:
            self.resumed += resumes and bool(self.links)
            self.saved += self.processes != self.of_tenure
            self.may_not_save &= term == daemon.newest_term
            daemon.done_begins.append(term)
            daemon.newest_term, daemon.is_final, daemon.kept_until = term, False, -math.inf
            daemon.lease_end, daemon.ended_at, daemon.budget = lease_end, math.inf, budget
            daemon.kept_lease_end = lease_end

        def answered(error: str) -> None:
            if error:
                self.say(f"term {term} refused: {error}")
                return
            self.say(f"term {term} begins")
            if has_left or self.has_lease:
                raise Violation("a tenure begins while something is left of another")
            if term < daemon.newest_term or (term == daemon.newest_term and daemon.is_final):
                raise Violation(f"term {term} begins again")
            if self.is_leaving:
                raise Violation("a tenure begins in a guard that exits")
            if not self.has_new_pledge:
                raise Violation("a tenure begins without a secret of its own")
            if self.now >= lease_end and not self.late:
                raise Violation("a tenure begins without a lease")
            accepted()

        seq = daemon.last_order = self.ask(answered)
        self.machine.begin(self.now, seq, term=term, lease_end=lease_end, stop_budget=budget)
        # The lease counts from the answer, and the kernel's is renewed just before that.
        for effect in sorted(self.machine.take(), key=lambda each: isinstance(each, RenewLease)):
            self.perform(effect)

    def renew(self) -> None:
        """A renewal counts from when it is sent, acknowledged or not."""
        self.machine.tick(self.now)
        self.settle()
        daemon, lease_end = self.daemon, self.now + self.random.choice([0.1, 0.3, 0.5])
        is_new = lease_end > daemon.kept_lease_end
        if self.has_lease:
            daemon.lease_end = daemon.kept_lease_end = max(daemon.lease_end, lease_end)
        elif self.is_kept and is_new:
            daemon.kept_lease_end, daemon.kept_until = lease_end, lease_end + daemon.extension
        must_renew = self.is_kept and is_new and "link" in self.machine.running
        self.machine.renew(self.now, lease_end)
        self.settle()
        if must_renew and self.kernel_lease_end < lease_end:
            raise Violation("a renewal has not reached a kept link at once")

    def lapse(self) -> None:
        self.say("the daemon's lease lapses")
        self.ends()
        self.machine.end(self.now, self.order(), "lapsed", is_lapse=True)

    def end_tenure(self) -> None:
        self.say("the daemon ends the tenure")
        self.ends_for_good()
        self.machine.end(self.now, self.order(), "planned")

    def end_by_force(self) -> None:
        """A successor may serve already, so nothing gets any time to stop."""
        self.say("the daemon has heard of a later term")
        self.ends_for_good()
        doomed = [p for p in self.processes if p.what not in CLEANING and not p.unkillable_until]
        self.machine.end(self.now, self.order(), "superseded", force=True)
        self.settle()
        if any(process in self.of_tenure for process in doomed):
            raise Violation("a process outlives a forced end")

    def lapse_with_link(self) -> None:
        """Make a kept link likely, which random steps would seldom do."""
        for step in (
            self.begin,
            self.start,
            lambda: self.start("link"),
            self.calls_return,
            lambda: self.end(lambda p: p.what == "start", failed=False),
        ):
            step()
            self.settle()
        if self.random.random() < 0.5:
            self.lapse()
        else:
            self.advance(max(0.0, self.daemon.lease_end - self.now))

    def start(self, name: str = "") -> None:
        name = name or self.random.choice(NAMES)
        plan = self.plan(name)
        start_timeout = self.random.choice([0.1, 1.0])
        order = ServiceSpec(name, plan, {}, start_timeout, STOP_TIMEOUT, STOP_TIMEOUT)
        self.machine.start(self.now, self.ask(lambda error: None), order)

    def stop(self) -> None:
        name = self.random.choice(NAMES)
        self.has_stopped_saver |= name == SAVER

        def stopped(error: str) -> None:
            if not error and any(
                process.service == name and process.run for process in self.processes
            ):
                raise Violation(f"{name} counts as stopped and runs")

        self.machine.stop(self.now, self.ask(stopped), name, "planned")

    def ask_for_sync(self) -> None:
        """A daemon asks only for the writes of a run that the guard has reported as gone."""
        writers = self.writers
        if any(plan.shares for plan in self.machine.plans):
            return

        def answered(error: str) -> None:
            if not error and self.synced_writers < writers:
                raise Violation("a share counts as synced, and has writes in the cache")

        self.machine.sync(self.now, self.ask(answered), SHARE)

    def forbid_saving(self) -> None:
        self.machine.tick(self.now)
        self.settle()
        self.say("the data of db moves")
        self.may_not_save = True
        for process in self.processes:
            process.saves_until = min(process.saves_until, self.now)
        self.machine.forbid_saving(self.now, self.ask(lambda error: None), [SAVER])

    def finish_start(self) -> None:
        self.machine.finish(self.now, self.ask(lambda error: None), self.random.choice(NAMES))

    def fence(self) -> None:
        self.machine.fence(self.now, self.random.choice(NAMES))

    def clean(self) -> None:
        plans = {name: evolve(self.plan(name), shares=()) for name in NAMES}
        self.machine.clean(self.now, self.order(), plans)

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
            is_of_saver = process.service == SAVER  # Such a service has a cgroup here.
            child.run = process.run if is_of_saver else self.random.choice([0, process.run])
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
        if self.synced_writers < self.writers:
            raise Violation("it is proven to be over while a share has writes in the cache")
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
                if lease_end > self.daemon.kept_lease_end:
                    raise Violation("a lease is acknowledged that nobody has given")
            case Pledged(commitment):
                if commitment in self.commitments:
                    raise Violation("two tenures have one pledge")
                if commitment in map(bytes.hex, self.secrets):
                    raise Violation("the secret has left the guard")
                self.commitments[commitment], self.has_new_pledge = self.program, True
            case Over(seq, kept):
                self.daemon.awaits_over = False
                self.check_over(seq, kept)
            case Gone(name):
                self.check_gone(name)
            case Ending(reason, is_leaving, kept):
                if not reason or is_leaving is not self.is_leaving:
                    raise Violation("the daemon is not told why its tenure ends")
                self.ends()
                self.note_kept(kept)

    def note_kept(self, kept: tuple[str, ...]) -> None:
        daemon = self.daemon
        if kept and not (kept == ("link",) and self.has_nftables):
            raise Violation(f"{kept} is kept without a lease in the kernel")
        if kept and not daemon.is_final:
            daemon.kept_until = daemon.kept_lease_end + daemon.extension
        elif kept:  # The guard has noticed the lapse only now.
            daemon.kept_until = min(self.now, daemon.kept_lease_end + daemon.extension)

    def note_saving(self, name: object) -> None:
        if name != SAVER or self.may_not_save:
            raise Violation(f"{name} saves although another node may start it")
        for process in self.processes:
            if process.service == SAVER:
                process.saves_until = self.now + STOP_TIMEOUT

    def check_not_saving(self, is_killed: Callable[[Process], bool]) -> None:
        """A planned stop that was under way keeps its own, earlier deadline."""
        has_just_begun = self.now + STOP_TIMEOUT / 2
        for process in filter(is_killed, self.processes):
            if process.saves_until > has_just_begun and not self.has_stopped_saver:
                raise Violation("a service is killed while it may save")

    def check_environment(self, what: str, environment: Mapping[str, str]) -> None:
        if not all(isinstance(value, str) and value for value in environment.values()):
            raise Violation(f"{what} gets the environment {environment}")
        if what in CLEANING and "NEFIA_REASON" not in environment:
            raise Violation(f"{what} is not told why it runs")

    def check_answers(self) -> None:
        """A daemon that waits in vain never starts its services again."""
        daemon = self.daemon
        is_waiting = (daemon.asked and not self.syncs) or daemon.awaits_over
        if daemon.connected and self.machine.is_idle and is_waiting:
            raise Violation("it rests while the daemon waits for an answer")

    def check_spared(self, spared: frozenset[int]) -> None:
        is_kept = self.is_kept and "link" in self.machine.running
        runs = {p.run for p in self.processes if (p.service, p.what) == ("link", "main") and p.run}
        if is_kept and not runs <= spared:
            raise Violation("the process of a kept link is taken for a straggler")

    def check_over(self, seq: int, kept: tuple[str, ...]) -> None:
        if seq != self.daemon.last_order:
            raise Violation(f"it is over as of request {seq}, which is not the last")
        if kept and self.daemon.is_final:
            raise Violation("it is said to be over while a link is still kept")
        # Nothing tells a kept link's unattributed processes from others.
        left = {*self.links, *(p.service for p in self.of_tenure if p.run or not kept)}
        if left.difference(kept) or (self.pending and not kept):
            raise Violation("it is said to be over while something is left")

    def check_gone(self, name: str) -> None:
        runs = any(p.service == name and p.run and p.what not in CLEANING for p in self.processes)
        if runs or (name == "link" and (self.links or self.pending)):
            raise Violation(f"{name} is said to be gone while something is left of it")

    def check(self) -> None:
        daemon = self.daemon
        if self.machine.running and self.kill_at > daemon.kept_lease_end + daemon.budget:
            raise Violation("a service would outlive its tenure if the guard froze now")
        if not self.late and self.now >= self.kill_at:
            raise Violation("the kernel kills a guard that has kept all its deadlines")
        for process in {*self.processes}.difference(self.of_tenure):
            due = max(process.saves_until, process.unkillable_until) + 0.2
            if self.now > due and not self.late:
                raise Violation("a service saves for too long")
            if (
                self.now < process.saves_until
                and self.kill_at == math.inf
                and not self.has_stopped_saver
            ):
                raise Violation("a service would save for ever if the guard froze now")
        ended_at = min(daemon.ended_at, daemon.lease_end)
        if self.late or self.now < ended_at + daemon.budget / 2 + GRACE_SECONDS:
            return
        link_may_stay = self.now < daemon.kept_until + KEPT_BUDGET / 2 + GRACE_SECONDS
        for process in self.of_tenure:
            may_stay = process.what in CLEANING or self.now < process.unkillable_until + 0.2
            may_stay |= process.service == "link" and link_may_stay
            if not may_stay:
                raise Violation(f"{process.what} of {process.service} outlives its tenure")

    def finish(self) -> None:
        """End the guard or disconnect the daemon, and check that nothing is left running."""
        if self.random.random() < 0.5:
            self.shut_down()
        elif self.daemon.connected:
            self.disconnect()
        self.calls_return()
        self.settle()
        for _ in range(200):
            self.advance(0.1)
        if self.processes or self.links or not self.machine.is_idle:
            raise Violation("something is left in the end")
        if self.machine.may_exit != self.is_leaving:
            raise Violation("the guard exits without being told to, or fails to exit")

    def shut_down(self) -> None:
        self.say("the guard is told to exit")
        self.is_leaving = True
        self.ends_for_good()
        self.machine.shut_down(self.now, "it was told to")
        self.settle()
        if self.machine.may_exit and self.has_remains:
            raise Violation("the guard exits while something is left")
        if self.daemon.connected:
            self.begin()
        elif not self.machine.connect(self.now):
            raise Violation("a guard that exits accepts a daemon")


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
