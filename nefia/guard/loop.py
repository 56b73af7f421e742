"""The guard's event loop: it feeds events to the state machine, and performs the effects.

The loop blocks only in epoll, never on the daemon, a command, the log, a disk or a lock in
the kernel. After an unexpected exception it fences all services before the guard exits.
"""

import math
import os
import select
import signal
import socket
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import assert_never

from attrs import evolve
from msgspec.structs import replace

from nefia.base.commitment import SECRET_BYTES
from nefia.base.errors import NefiaError
from nefia.config import ServiceConfig
from nefia.config.queue_worker import planned_stop_seconds
from nefia.guard import lock_threads, open_files, sandbox
from nefia.guard.commands import IN_BACKGROUND, describe_exit
from nefia.guard.connection import DaemonConnection, DaemonGone, has_ended, pidfd_of_peer
from nefia.guard.effects import (
    TOO_LATE,
    CallAction,
    Census,
    Effect,
    FenceResources,
    Hurry,
    Kill,
    KillAll,
    LogEvent,
    MeasureSync,
    NoteEnd,
    NoteStart,
    RenewLease,
    SendProof,
    SendToDaemon,
    SetKillTimer,
    Spawn,
    TakeCensus,
    Terminate,
)
from nefia.guard.fence_notifier import FenceNotifier
from nefia.guard.ipc import (
    VERSION,
    Answered,
    Ask,
    AskOpenFiles,
    AskTail,
    Begin,
    Configure,
    End,
    Exited,
    Fence,
    FencingSupport,
    Finish,
    ForbidSaving,
    FromGuard,
    GuardHello,
    GuardMessageMalformed,
    Interrupt,
    OpenFile,
    PlanStatus,
    Recipients,
    Renew,
    Start,
    Statuses,
    Stop,
    Sync,
    ToGuard,
)
from nefia.guard.kinds import kernel_lease
from nefia.guard.kinds.factory import (
    demotion_of,
    from_section,
    kind_of,
    plan_of,
    removal_of,
    saves_in,
    with_abandoned,
)
from nefia.guard.kinds.systemd import processes_of
from nefia.guard.lifecycle import ServiceSpec
from nefia.guard.logger import GuardLog
from nefia.guard.output.reader import OutputReader
from nefia.guard.plan import KernelLock, Plan
from nefia.guard.processes import CLOSED, Child, Children
from nefia.guard.state_machine import TenureMachine
from nefia.guard.watchdog import Watchdog
from nefia.linux import mounts, nftables
from nefia.linux.syscalls import BootTimer, KillTimer, boottime

MAX_ROUNDS = 64
"""The rounds of effects that are performed before other events get their turn."""
MAX_EFFECTS_SECONDS = 0.02
"""The same limit in time: adding a thousand addresses must not delay a renewal."""
MAX_LOOKS = 256
"""The most looks at units' files that wait for their turn, as behind one that hangs."""
MAX_SIGNALS_AT_ONCE = 4096
SIGNALS = (signal.SIGCHLD, signal.SIGTERM, signal.SIGHUP, signal.SIGINT)


class GuardLoop:
    """Runs the guard.

    Daemons connect to `listener`. Without a listener, `connection` is the only daemon that there
    will be, and the guard exits once that daemon has gone and everything is cleaned up.
    """

    def __init__(
        self,
        children: Children,
        watchdog: Watchdog,
        support: FencingSupport,
        log: GuardLog,
        output: OutputReader,
        *,
        listener: socket.socket | None,
        connection: socket.socket | None,
    ) -> None:
        self._log = log
        self._children = children
        self._watchdog = watchdog
        self._support = support
        self._needs_nftables = False
        self._configured: set[str] = set()
        self._kill_timer = KillTimer()
        self._machine = TenureMachine(boottime(), lambda: os.urandom(SECRET_BYTES))
        self._notifier = FenceNotifier(log)
        self._daemon: DaemonConnection | None = None
        self._daemon_pidfd: int | None = None
        """A pidfd for the daemon that connected last, until its process has ended."""
        self._listener = listener
        self._epoll = select.epoll()
        self._handlers: dict[int, Callable[[], None]] = {}
        self._timer = BootTimer()
        self._watch(self._timer.fd, self._timer.clear)
        self._calls = lock_threads.PendingCalls()
        self._watch(self._calls.fd, self._calls.collect)
        self._looks = lock_threads.PendingCalls()
        """They belong to no service's run, so no stop waits for them."""
        self._watch(self._looks.fd, self._looks.collect)
        self._output = output
        self._watch(output.fd, output.work)
        self._signals = _signal_pipe()
        self._watch(self._signals, self._handle_signals)
        if listener is not None:
            self._watch(listener.fileno(), self._accept)
        self._first_connection = connection

    def clean(self, services: Sequence[ServiceConfig]) -> None:
        """Remove an earlier guard's leftovers. Call this before `run`."""
        self._clean(0, services)

    def run(self) -> None:
        """Run until SIGTERM or the loss of the only daemon, and then until nothing is left."""
        try:
            if self._first_connection is not None:
                self._attach(self._first_connection)
            while True:
                # Tick only once a turn: a slow census is due again at once, and would starve
                # events.
                if (now := boottime()) >= self._machine.deadline:
                    self._machine.tick(now)
                is_done = self._perform_effects()
                if self._machine.may_exit:
                    return
                self._timer.set(self._machine.deadline)
                for fd, _ in self._epoll.poll(None if is_done else 0):
                    # An earlier handler may have closed this descriptor.
                    if handler := self._handlers.get(fd):
                        handler()
        except BaseException:
            self._fence_all()
            raise

    def _fence_all(self) -> None:
        self._children.kill_all()
        plans = self._machine.plans
        for plan in plans:
            self._fence(FenceResources(0, plan))
        for lock in {plan.lock for plan in plans if plan.lock}:
            lock_threads.wait_for(lock)

    # Events.

    def _watch(self, fd: int, handler: Callable[[], None], events: int = select.EPOLLIN) -> None:
        self._handlers[fd] = handler
        self._epoll.register(fd, events)

    def _handle_signals(self) -> None:
        with suppress(BlockingIOError):
            if signal.SIGTERM in os.read(self._signals, MAX_SIGNALS_AT_ONCE):
                self._machine.shut_down(boottime(), "the guard was told to end")
        self._reap()

    def _reap(self) -> None:
        for child, code in self._children.reap():
            if child is None:
                self._machine.reaped(boottime())
            else:
                self._ended(child, code)
        self._pass_on_stop_signals()

    def _pass_on_stop_signals(self) -> None:
        for process in self._children.pass_on_stop_signals():
            self._log.info("stop_signal_passed_on", pid=process.pid, program=process.name)

    def _accept(self) -> None:
        assert self._listener is not None
        if self._daemon is not None:
            self._receive()  # The previous daemon may just have disconnected.
        try:
            connection, _ = self._listener.accept()
        except OSError as error:
            self._log.warning("no_connection", reason=str(error))
            return
        self._attach(connection)

    def _attach(self, connection: socket.socket) -> None:
        refused = self._machine.connect(boottime())
        daemon, hello = DaemonConnection(connection), GuardHello(VERSION, os.getpid(), refused)
        if refused:
            self._log.warning("daemon_refused", reason=refused)
            with suppress(DaemonGone):
                daemon.send(hello)
            daemon.close()
        else:
            self._daemon = daemon
            self._watch(daemon.fd, self._receive)
            self._close_daemon_pidfd()
            self._daemon_pidfd = pidfd_of_peer(connection)
            if self._daemon_pidfd is not None:
                self._watch(self._daemon_pidfd, self._daemon_ended)
            self._send(hello)

    def _daemon_ended(self) -> None:
        assert self._daemon_pidfd is not None
        if not has_ended(self._daemon_pidfd):
            return  # The event was for the previous daemon, whose pidfd had this number.
        self._close_daemon_pidfd()
        if self._daemon is not None:
            self._receive()  # Read its last messages, and the end of its connection.
        self._machine.daemon_ended(boottime())

    def _close_daemon_pidfd(self) -> None:
        if self._daemon_pidfd is not None:
            self._close(self._daemon_pidfd)
            self._daemon_pidfd = None

    def _receive(self) -> None:
        assert self._daemon is not None
        try:
            self._daemon.send_waiting()
            for message in self._daemon.receive():
                if self._daemon is not None:  # A failed reply disconnects it.
                    self._handle(message)
        except (DaemonGone, GuardMessageMalformed) as error:
            self._disconnect(str(error))
        else:
            self._update_daemon_events()

    def _update_daemon_events(self) -> None:
        if self._daemon is not None:
            wants = select.EPOLLOUT if self._daemon.wants_to_send else 0
            self._epoll.modify(self._daemon.fd, select.EPOLLIN | wants)

    def _disconnect(self, reason: str) -> None:
        if self._daemon is None:
            return
        self._log.warning("daemon_gone", reason=reason)
        del self._handlers[self._daemon.fd]
        self._epoll.unregister(self._daemon.fd)
        self._daemon.close()
        self._daemon = None
        now = boottime()
        self._machine.disconnect(now)
        if self._listener is None:
            self._machine.shut_down(now, "the daemon has gone")

    def _handle(self, message: ToGuard) -> None:  # noqa: C901 - one case for each message
        """Raises GuardMessageMalformed."""
        machine, now = self._machine, boottime()
        match message:
            case Renew(lease_end):
                machine.renew(now, lease_end)
            case Configure(seq, services, unfinished):
                self._configure(seq, [from_section(each) for each in services], unfinished)
            case Recipients(addresses):
                self._notifier.set_peers(addresses)
            case Begin(seq, term, lease_end, stop_budget):
                machine.begin(now, seq, term=term, lease_end=lease_end, stop_budget=stop_budget)
            case End(seq, reason, force, is_lapse):
                machine.end(now, seq, reason, force=force, is_lapse=is_lapse)
            case Start():
                self._start(message)
            case Finish(seq, name):
                machine.finish(now, seq, name)
            case Stop(seq, name, reason):
                machine.stop(now, seq, name, reason)
            case Interrupt(name, reason):
                machine.interrupt(now, name, reason)
            case Fence(name):
                machine.fence(now, name)
            case Sync(seq, share, is_in_use):
                machine.sync(now, seq, share, is_in_use=is_in_use)
            case ForbidSaving(seq, names):
                machine.forbid_saving(now, seq, names)
            case Ask(only):
                plans = {name: plan for name, plan in machine.running.items() if only in ("", name)}
                shown = {name: self._status(plan) for name, plan in plans.items()}
                no_nftables = nftables.why_unusable() if self._needs_nftables else ""
                self._watchdog.check()
                support = replace(self._support, no_watchdog=self._watchdog.why_missing)
                self._send(Statuses(shown, support, no_nftables))
            case AskTail(seq, name, after, count):
                tail = self._output.tail_of(name)
                self._send(Answered(seq, "", tail.newest(after, count) if tail else None))
            case AskOpenFiles():
                self._look_at_open_files(message)
            case _:
                assert_never(message)
        self._perform_effects()

    def _look_at_open_files(self, ask: AskOpenFiles) -> None:
        asker = self._daemon
        found: list[OpenFile] = []

        def look() -> None:
            found.extend(open_files.written_outside(processes_of(ask.unit), ask.allowed))

        def answer(error: str) -> None:
            if self._daemon is asker:  # The next daemon has its own numbers.
                self._send(Answered(ask.seq, error, open_files=tuple(found)))

        if len(self._looks.runs) >= MAX_LOOKS:
            answer("too many looks are waiting")
        else:
            self._looks.submit(KernelLock.PROCESSES, ask.seq, partial(_try, look), answer)

    def _configure(
        self, seq: int, services: Sequence[ServiceConfig], unfinished: Sequence[Start]
    ) -> None:
        in_kernel = [kind_of(each).is_in_kernel for each in services]
        self._needs_nftables = any(in_kernel)
        self._configured = {each.name for each in services}
        if not all(in_kernel):
            self._watchdog.start()  # Its fork would otherwise prolong a failover.
        if self._needs_nftables:
            kernel_lease.prepare()
        self._clean(seq, services, unfinished)

    def _start(self, message: Start) -> None:
        config = from_section(message.service)
        try:
            plan = plan_of(config, message)
        except OSError as error:
            self._send(Answered(message.seq, str(error)))
            return
        if config.name in self._configured:  # A command that borrows its settings may not save.
            plan = evolve(plan, saves_in=saves_in(config))
        spec = ServiceSpec(
            config.name,
            plan,
            message.environment,
            start_timeout=config.start_timeout,
            stop_timeout=plan.stop_seconds or planned_stop_seconds(config),
            clean_up_timeout=config.stop_timeout,
        )
        self._machine.start(boottime(), message.seq, spec)

    def _clean(
        self, seq: int, services: Sequence[ServiceConfig], unfinished: Sequence[Start] = ()
    ) -> None:
        plans: dict[str, Plan] = {}
        for config in with_abandoned(services):
            try:
                plans[config.name] = removal_of(config)
            except OSError as error:
                # The service cannot start either, and reports the reason then.
                self._log.warning("no_plan", service=config.name, reason=str(error))
        for name, plan in map(demotion_of, unfinished):
            # A service of another kind may have taken the name.
            plans[f"{name}+" if plans.get(name, Plan()).leftovers else name] = plan
        self._machine.clean(boottime(), seq, plans)

    # Effects.

    def _perform_effects(self) -> bool:
        """Perform pending effects within the limits above. Return True if none remain."""
        until = boottime() + MAX_EFFECTS_SECONDS
        for _ in range(MAX_ROUNDS):
            if boottime() >= self._machine.lease_end:
                self._reap()  # Do not waste time on processes that died during a freeze.
            effects = self._machine.take()
            if not effects:
                return True
            self._children.invalidate_scan()
            for effect in effects:
                self._perform(effect)
            if boottime() >= until:
                break
        return False

    def _perform(self, effect: Effect) -> None:  # noqa: C901 - one case for each effect
        match effect:
            case Spawn():
                self._spawn(effect)
            case CallAction():
                self._call_action(effect)
            case Terminate():
                self._terminate(effect)
            case Hurry(run):
                self._children.send_to_worker(signal.SIGINT, run)
            case Kill(run):
                self._children.kill(run)
            case KillAll(spared):
                self._children.kill_all(spared)
            case SetKillTimer(when):
                self._kill_timer.set(when)
                self._watchdog.set(when)
            case FenceResources():
                self._fence(effect)
            case RenewLease(_, plan, lease_end, extension):
                self._renew(plan, lease_end, extension)
            case TakeCensus(plans):
                self._machine.seen(boottime(), self._census(plans))
            case MeasureSync():
                self._measure(effect)
            case SendProof(secret):
                self._notifier.send(secret)
            case SendToDaemon(message):
                self._send(message)
            case NoteStart(service, environment):
                self._output.service_starts(service, environment)
            case NoteEnd(service, was_stop_cut_short):
                self._output.service_has_ended(service, was_stop_cut_short)
            case LogEvent(event, details):
                self._log.info(event, **details)
            case _:
                assert_never(effect)

    def _terminate(self, effect: Terminate) -> None:
        number = signal.Signals[f"SIG{effect.stop_signal}"]
        if effect.spares_children:
            self._children.send_to_worker(number, effect.run)
        else:
            self._children.send(number, effect.run)

    def _census(self, plans: Mapping[int, Plan]) -> Census:
        running, has_unattributed = self._children.census()
        # No SIGCHLD tells of an orphan whose parent was not the guard's own child.
        self._pass_on_stop_signals()
        pending = self._calls.runs
        settled = plans.keys() - pending
        present = frozenset(run for run in settled if self._is_present(plans[run]))
        return Census(running, present, has_unattributed, pending)

    def _measure(self, sync: MeasureSync) -> None:
        found: list[int] = []

        def look() -> None:
            found.append(mounts.backlog_of(sync.mount_point))

        def report(_error: str) -> None:
            for backlog in found:
                self._machine.measured(boottime(), sync.run, backlog)

        self._looks.submit(KernelLock.MOUNTS, sync.run, partial(_try, look), report)

    def _spawn(self, spawn: Spawn) -> None:
        if spawn.not_after < math.inf:  # A guard that only cleans up needs none.
            self._watchdog.start()
        try:
            child = self._children.begin(spawn)
        except OSError as error:
            self._machine.done(boottime(), spawn.number, failed=True, detail=str(error))
            return
        self._output.command_starts(child)
        self._watch(child.execed, lambda: self._executed(child))

    def _executed(self, child: Child) -> None:
        has_executed = child.has_executed()
        if has_executed is not None:
            self._close(child.execed)
            child.execed = CLOSED
            if has_executed and child.spawn.is_main:
                self._machine.executed(boottime(), child.spawn.number)

    def _ended(self, child: Child, code: int) -> None:
        self._output.command_has_ended(child, code)
        self._close(child.execed)
        output = child.mask.output(child.tail)
        detail = describe_exit(code, output.encode())
        spawn = child.spawn
        if spawn.streams:
            self._send(Exited(spawn.service, code))
        has_not_mounted = spawn.is_hook and bool(sandbox.refused_mount(output, self._support.unit))
        has_failed = code != 0 or has_not_mounted
        if has_failed:
            detail += sandbox.hint(
                output,
                self._support.unit,
                spawn.directory,
                is_hook=spawn.is_hook,
                is_confined=spawn.is_confined,
            )
        elif spawn.is_main and self._children.has_new_process(spawn.run):
            detail += IN_BACKGROUND
        self._machine.done(boottime(), spawn.number, failed=has_failed, detail=detail)

    def _close(self, fd: int) -> None:
        if self._handlers.pop(fd, None):
            self._epoll.unregister(fd)
            os.close(fd)

    def _call_action(self, call: CallAction) -> None:
        def done(failure: str) -> None:
            self._machine.done(boottime(), call.number, failed=bool(failure), detail=failure)

        if call.step.lock is None:
            done(self._perform_step(call))
        else:
            self._calls.submit(call.step.lock, call.run, partial(self._perform_step, call), done)

    def _perform_step(self, call: CallAction) -> str:
        """Perform a step unless it is too late, and return its error, or "". Any thread may."""
        if call.not_after < math.inf and boottime() >= self._machine.lease_end:
            return TOO_LATE
        try:
            call.step.action()
        except (NefiaError, OSError) as error:
            return str(error)
        return ""

    def _fence(self, fence: FenceResources) -> None:
        def done(failure: str) -> None:
            self._log_failed_fence(failure)
            if not fence.is_repeat:
                self._machine.reaped(boottime())

        plan = fence.plan
        self._log_failed_fence(_try(plan.silence))
        if plan.lock is None:
            self._log_failed_fence(_try(plan.fence))
        elif self._calls.runs or self._is_present(plan):  # A needless call prolongs a switchover.
            self._calls.submit(plan.lock, fence.run, partial(_try, plan.fence), done)

    def _log_failed_fence(self, failure: str) -> None:
        if failure:
            self._log.warning("fence_failed", reason=failure)

    def _is_present(self, plan: Plan) -> bool:
        try:
            return plan.is_present()
        except OSError as error:
            self._log.warning("presence_unknown", reason=str(error))
            return True

    def _status(self, plan: Plan) -> PlanStatus:
        try:
            return plan.status()
        except (NefiaError, OSError) as error:
            return {"error": str(error)}

    def _renew(self, plan: Plan, lease_end: float, extension: float) -> None:
        try:
            plan.renew(lease_end, extension)
            if plan.maintain and plan.lock:
                lock_threads.submit_once(plan.lock, plan.maintain)
        except OSError as error:
            self._log.warning("renewal_failed", reason=str(error))

    def _send(self, message: FromGuard) -> None:
        if self._daemon is not None:
            try:
                self._daemon.send(message)
            except DaemonGone as error:
                self._disconnect(str(error))
            except GuardMessageMalformed as error:
                self._log.warning("not_said", reason=error.message)
            else:
                self._update_daemon_events()


def _try(fence: Callable[[], None]) -> str:
    """Return any error, or "": the other services must be fenced whatever happens."""
    try:
        fence()
    except Exception as error:
        return repr(error)
    return ""


def _signal_pipe() -> int:
    """Return a pipe that receives the number of each signal. The signals have no other effect."""
    read_end, write_end = os.pipe()
    os.set_blocking(read_end, False)
    os.set_blocking(write_end, False)
    for number in SIGNALS:
        signal.signal(number, lambda *_: None)
    signal.set_wakeup_fd(write_end, warn_on_full_buffer=False)
    return read_end
