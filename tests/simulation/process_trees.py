"""Workers that are trees of simulated processes, which the guard's real `StopRelay` signals."""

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


class Role(Enum):
    WRAPPER = "dies of the signal, like a shell, npm or flock"
    FORWARDER = "forwards the signal to its child, and exits after it"
    WORKER = "exits after its job, and aborts it at a second signal"
    JOB = "does the job, and dies of the signal"
    HELPER = "is idle, and dies of the signal"
    MASTER = "is such a helper, which the job needs"
    TRACKER = "ignores the signal, and exits once it is the last"


@define(eq=False)
class _Member:
    role: Role
    parent: int
    signals: int = 0


class ProcessTree:
    """A random worker: some wrappers, the worker itself with its job, and idle processes."""

    def __init__(self, random: Random) -> None:
        self.members: dict[int, _Member] = {}
        self.is_job_harmed = False
        self._pids = count(GUARD + 1)
        self._relay: StopRelay | None = None
        wrappers = [Role.WRAPPER] * random.randrange(3) + [Role.FORWARDER] * random.randrange(3)
        parent = GUARD
        for role in (*wrappers, Role.WORKER):
            parent = self._fork(role, parent)
        self._job = self._fork(Role.JOB, parent)
        parents = [GUARD, parent, self._job]
        for _ in range(random.choice([0, 1, 1, 3])):
            parents.append(self._fork(Role.HELPER, random.choice(parents)))
        if random.random() < 0.3:
            self._fork(Role.TRACKER, parent)
        if random.random() < 0.3:
            # One that has detached itself is spared only for as long as the command runs.
            self._fork(Role.MASTER, parent if Role.WRAPPER in wrappers else GUARD)

    def __str__(self) -> str:
        return ", ".join(f"{pid} {it.role.name}<{it.parent}" for pid, it in self.members.items())

    def _fork(self, role: Role, parent: int) -> int:
        pid = next(self._pids)
        self.members[pid] = _Member(role, parent)
        return pid

    def terminate(self) -> None:
        """Do what the guard does at the start of a planned stop."""
        if self._relay is None:
            self._relay = StopRelay(GUARD, scan=self._scan, send=self._signal)
            self._relay.begin(SIGTERM, [min(self.members)])
            self._settle()

    def end_job(self) -> None:
        if self._job in self.members:
            self._exit(self._job)
            self._settle()

    def _scan(self) -> list[Process]:
        return [
            Process(
                pid=pid,
                name=each.role.name,
                parent=each.parent,
                group=pid,
                session=pid,
                started=0,
                has_ended=False,
                hangs=False,
                exits=False,
            )
            for pid, each in self.members.items()
        ]

    def _signal(self, pid: int, _number: int) -> None:
        self.members[pid].signals += 1

    def _settle(self) -> None:
        """Let the guard and the processes take turns, until no process exits any more."""
        while True:
            self._relay.pass_on()
            if not any(self._step(pid) for pid in [*self.members]):
                return

    def _step(self, pid: int) -> bool:
        """Let a process react to its signals, and return whether it has exited."""
        member = self.members[pid]
        child = pid + 1  # A wrapper's first child.
        has_job = self._job in self.members
        if member.role is Role.TRACKER:
            return len(self.members) == 1 and self._exit(pid)
        if not member.signals:
            return False
        match member.role:
            case Role.FORWARDER if child in self.members:
                self.members[child].signals = member.signals
                return False
            case Role.WORKER:
                self.is_job_harmed |= has_job and member.signals > 1
                return not has_job and self._exit(pid)
            case role:
                self.is_job_harmed |= has_job and role in (Role.JOB, Role.MASTER)
                return self._exit(pid)

    def _exit(self, pid: int) -> bool:
        if self.members.pop(pid).parent == GUARD:
            self._relay.ended(pid)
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
            tree.end_job()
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
