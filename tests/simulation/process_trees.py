"""Workers that are trees of simulated processes, which the guard's real `StopRelay` signals."""

from __future__ import annotations

import os
from enum import Enum
from itertools import count
from random import Random
from signal import SIGTERM

from attrs import define

from nefia.base.procfs import Process
from nefia.config.schema.services import CommandConfig
from nefia.guard.stop_relay import StopRelay
from tests.node.job_stubs import GuardWithWorkers, StubWorker

GUARD = 1
TERM_BIT = 1 << (SIGTERM - 1)


class Role(Enum):
    SHELL = "dies of the signal"
    SCRIPT = "is such a shell too, but nobody has read its code"
    FORWARDER = "forwards the signal to its child, and exits with 143"
    TRAP = "is a shell that forwards the signal, and exits with 0"
    EXIT_TRAP = "is a shell that forwards the signal, and then dies of it"
    CLEAN_UP = "is a shell that catches the signal to clean up, and then dies of it"
    LAUNCHER = "is no shell, forwards the signal, and exits with 0"
    LOOP = "is a shell that runs one job after the other, and dies of the signal"
    PROGRAM_LOOP = "is such a loop, but no shell"
    NODE_LOOP = "is such a loop, in a runtime that catches the signal and then dies of it"
    EXITING_LOOP = "is such a loop, whose own handler exits with 0 at once"
    TEE = "reads the worker's output until it ends, and dies of the signal"
    PATIENT_FORWARDER = "forwards the signal, and exits with 143 after its child"
    WORKER = "exits after its job, and aborts it at a second signal"
    JOB = "does the job, and dies of the signal"
    FORKING_JOB = "is such a job, and a shell that blocks the signal just now, in order to fork"
    ABORTING_JOB = "does the job, and has a handler that aborts it"
    HELPER = "is idle, and dies of the signal"
    MASTER = "is idle, and exits with 0 at the signal"
    TRACKER = "ignores the signal, and exits once it is the last"


FORWARDERS = {
    Role.FORWARDER: 128 + SIGTERM,
    Role.TRAP: 0,
    Role.EXIT_TRAP: -SIGTERM,
    Role.LAUNCHER: 0,
}
"""The wrappers that do not wait for their child, with their exit codes."""
SHELLS = (Role.LOOP, Role.CLEAN_UP, Role.SHELL, Role.SCRIPT, Role.TRAP, Role.EXIT_TRAP)
PROGRAMS = {Role.NODE_LOOP: "node"} | dict.fromkeys((*SHELLS, Role.FORKING_JOB), "dash")
HANDLERS = (
    *FORWARDERS,
    Role.PATIENT_FORWARDER,
    Role.WORKER,
    Role.MASTER,
    Role.ABORTING_JOB,
    Role.NODE_LOOP,
    Role.EXITING_LOOP,
    Role.CLEAN_UP,
)
LOOPS = (Role.LOOP, Role.PROGRAM_LOOP, Role.NODE_LOOP, Role.EXITING_LOOP)
JOBS = (Role.JOB, Role.FORKING_JOB, Role.ABORTING_JOB)
WRAPPERS = (
    (),
    (),
    (Role.SHELL,),
    (Role.SHELL, Role.SHELL),
    (Role.SHELL, Role.SCRIPT),
    (Role.FORWARDER,),
    (Role.TRAP,),
    (Role.EXIT_TRAP,),
    (Role.TRAP, Role.FORWARDER),
    (Role.PATIENT_FORWARDER,),
    (Role.SHELL, Role.FORWARDER),
    (Role.FORWARDER, Role.SHELL),
    (Role.CLEAN_UP,),
    (Role.LAUNCHER,),
    (Role.SHELL, Role.LAUNCHER),
    (Role.TRAP, Role.LAUNCHER),
)
WRAPPERS_OF_LOOPS = (
    (),
    (),
    (Role.SHELL,),
    (Role.CLEAN_UP,),
    (Role.SHELL, Role.SHELL),
    (Role.TRAP,),
    (Role.EXIT_TRAP,),
    (Role.LAUNCHER,),
    (Role.PATIENT_FORWARDER,),
)
JOB_SECONDS = 10
STOP_TIMEOUT = 60
DAY = 86_400


@define(eq=False)
class _Member:
    role: Role
    parent: int
    signals: int = 0
    uses: int = 0
    start_seconds: int = 0
    waits_for_child: bool = False


class ProcessTree:
    """A random worker: some wrappers, the worker itself with its job, and idle processes."""

    def __init__(self, random: Random) -> None:
        self.members: dict[int, _Member] = {}
        self.is_job_harmed = False
        self._pids = count(GUARD + 1)
        self._unreaped: list[tuple[int, int]] = []
        self._relay: StopRelay | None = None
        self._seconds = random.choice([1, DAY])
        """The time since the worker's start."""
        parents = self._fork_loop(random) if random.random() < 0.25 else self._fork_worker(random)
        for _ in range(random.choice([0, 1, 1, 3])):
            role = random.choice([Role.HELPER, Role.MASTER, Role.TRACKER])
            pid = self._fork(role, random.choice(parents))
            if role is not Role.TRACKER:
                parents.append(pid)
            if self._is_old:  # An earlier job may have started it.
                self.members[pid].start_seconds = random.choice([0, DAY // 2])
        self.members[self._job].start_seconds = self._seconds

    @property
    def _is_old(self) -> bool:
        """Whether the job began after the start-up, so that it is known by its age alone."""
        return self._seconds >= DAY

    def _fork_loop(self, random: Random) -> list[int]:
        """Return the possible parents of idle processes."""
        parent = GUARD
        wrappers = random.choice(WRAPPERS_OF_LOOPS)
        for role in wrappers:
            parent = self._fork(role, parent)
        loop = self._fork(random.choice(LOOPS), parent)
        is_plain = self.members[loop].role is Role.PROGRAM_LOOP and {*wrappers} <= {*SHELLS}
        if is_plain or self._is_old:
            self.members[loop].waits_for_child = random.random() < 0.5  # Or else it polls.
        if {Role.SHELL, Role.CLEAN_UP} & {*wrappers} and not self._is_old:
            # Behind these, a process with a handler is taken for the worker.
            self._job = self._fork(random.choice([Role.JOB, Role.FORKING_JOB]), loop)
            return [GUARD]
        self._job = self._fork(random.choice([Role.JOB, Role.ABORTING_JOB]), loop)
        return [GUARD, self._job]

    def _fork_worker(self, random: Random) -> list[int]:
        """Return the possible parents of idle processes."""
        parent = GUARD
        for role in random.choice(WRAPPERS):
            parent = self._fork(role, parent)
        worker = self._fork(Role.WORKER, parent)
        self.members[worker].waits_for_child = random.random() < 0.5
        self._job = self._fork(Role.JOB, worker)
        if parent != GUARD and random.random() < 0.3:
            self._fork(Role.TEE, parent)
        return [GUARD, worker, worker]

    def __str__(self) -> str:
        return ", ".join(f"{pid} {it.role.name}<{it.parent}" for pid, it in self.members.items())

    def _fork(self, role: Role, parent: int) -> int:
        pid = next(self._pids)
        self.members[pid] = _Member(role, parent, waits_for_child=role not in JOBS)
        return pid

    def terminate(self) -> None:
        """Do what the guard does at the start of a planned stop."""
        if self._relay is None:
            self._relay = StopRelay(
                GUARD,
                job_seconds=STOP_TIMEOUT,
                scan=self._scan,
                program=lambda pid: PROGRAMS.get(self.members[pid].role, "python3"),
                is_wrapper=lambda shell: (
                    self.members[shell.pid].role not in (Role.LOOP, Role.SCRIPT)
                ),
                naps=self._naps,
                waits_for_child=lambda process: self.members[process.pid].waits_for_child,
                send=self._signal,
                now=lambda: self._seconds,
            )
            self._relay.begin(SIGTERM, [min(self.members)])
            self._reap()

    def end_job(self, *, is_long: bool = True) -> None:
        """A long job uses the idle processes. The other kind stands for a worker without a job."""
        if self._job in self.members:
            if is_long:
                self._seconds += JOB_SECONDS
                for each in self.members.values():
                    each.uses += 1
            self._exit(self._job, 0)
            self._reap()

    def _scan(self) -> list[Process]:
        return [
            Process(
                pid=pid,
                name=each.role.name,
                parent=each.parent,
                group=pid,
                session=pid,
                started=each.start_seconds * os.sysconf("SC_CLK_TCK"),
                has_ended=False,
                hangs=False,
                exits=False,
                ignored_signals=TERM_BIT if each.role is Role.TRACKER else 0,
                caught_signals=TERM_BIT if each.role in HANDLERS else 0,
                blocked_signals=TERM_BIT if each.role is Role.FORKING_JOB else 0,
            )
            for pid, each in self.members.items()
        ]

    def _naps(self, pid: int) -> int | None:
        member = self.members[pid]
        is_dying = member.signals and member.role not in HANDLERS
        return None if is_dying else member.signals + member.uses

    def _signal(self, pid: int, _number: int) -> None:
        self.members[pid].signals += 1

    def _reap(self) -> None:
        """Let the processes and the guard take turns, until none of them has anything to do."""
        while any(self._step(pid) for pid in [*self.members]) or self._unreaped:
            if self._unreaped:
                while self._unreaped:
                    self._relay.ended(*self._unreaped.pop(0))
                self._relay.pass_on()

    def _step(self, pid: int) -> bool:
        """Let a process react to its signals, and return whether it has exited."""
        member = self.members[pid]
        child = pid + 1  # A wrapper's first child.
        has_job = self._job in self.members
        if member.role is Role.TRACKER:
            is_last = all(each.role is Role.TRACKER for each in self.members.values())
            return is_last and self._exit(pid, 0)
        if member.role is Role.TEE and not any(
            each.role is Role.WORKER for each in self.members.values()
        ):
            return self._exit(pid, 0)
        if not member.signals:
            return False
        match member.role:
            case role if role in FORWARDERS:
                self._signal(child, SIGTERM)
                return self._exit(pid, FORWARDERS[role])
            case Role.PATIENT_FORWARDER if child in self.members:
                self.members[child].signals = member.signals
                return False
            case Role.PATIENT_FORWARDER:
                return self._exit(pid, 128 + SIGTERM)
            case Role.WORKER:
                self.is_job_harmed |= has_job and member.signals > 1
                return not has_job and self._exit(pid, 0)
            case Role.EXITING_LOOP:
                return self._exit(pid, 0)
            case Role.MASTER | Role.ABORTING_JOB:
                self.is_job_harmed |= has_job  # The job may use the master.
                return self._exit(pid, 0)
            case _:
                self.is_job_harmed |= has_job and member.role in (
                    Role.JOB,
                    Role.FORKING_JOB,
                    Role.TEE,
                )
                return self._exit(pid, -SIGTERM)

    def _exit(self, pid: int, code: int) -> bool:
        if self.members.pop(pid).parent == GUARD:
            self._unreaped.append((pid, code))
        for each in self.members.values():
            if each.parent == pid:
                each.parent = GUARD
        return True


class TreeWorker(StubWorker):
    """A command that has stopped only once all of its processes have ended."""

    tree: ProcessTree

    async def start(self, tenure) -> None:
        await super().start(tenure)
        self.tree = ProcessTree(self._guard.random)

    async def _wind_down(self) -> None:
        tree = self.tree
        tree.terminate()
        await super()._wind_down()
        self.was_cut_short |= tree.is_job_harmed and bool(self.job_seconds)
        if not self._ended.is_set():
            tree.end_job(is_long=bool(self.job_seconds))
        if tree.members:
            await self._ended.wait()


class GuardWithTrees(GuardWithWorkers):
    def __init__(self, random: Random, *arguments) -> None:
        self.random = random
        super().__init__(*arguments)

    def service(self, config):
        if not (isinstance(config, CommandConfig) and config.is_worker):
            return super().service(config)
        self.services.append(TreeWorker(config, self))
        return self.services[-1]
