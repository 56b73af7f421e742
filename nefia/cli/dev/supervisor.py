"""Starts the daemons of `nefia dev`, reports what happens to them, and restarts those that die.

One loop in one thread waits until a daemon exits, the web service goes down, the user presses
Enter or a short time has passed. It then asks the daemons for their status. Signals only set a
flag that each wait checks, so a stop never interrupts a start halfway.
"""

import os
import select
import signal
import subprocess
import time
from collections.abc import Callable, Sequence
from contextlib import suppress

from attrs import Factory, define

from nefia.api.cluster import AddPeer, GetMembers
from nefia.api.status import Status
from nefia.base.errors import NefiaError, NoDaemon, NoLeader, ServiceFailed
from nefia.base.system import signal_name
from nefia.cli.dev.events import say
from nefia.cli.dev.process import DevNode
from nefia.cli.dev.program import Program
from nefia.cli.dev.web_client import WebClient

INIT_SECONDS = 20.0
START_SECONDS = 30.0
"""The limit for each step of the start: the first election, adding nodes, the web service."""
ADMIN_SECONDS = 8.0
"""`add_peer` first connects to the new node, which can take 5 s."""
START_POLL_SECONDS = 0.05
"""Polling faster would take CPU time from the daemons that are starting."""
FAST_POLL_SECONDS = 0.01
SLOW_POLL_SECONDS = 0.5
OUTPUT_POLL_SECONDS = 0.1
"""It takes the place of the slow polling if the user's program runs."""
FAILOVER_SECONDS = 10.0
"""How long the fast polling lasts after the leader or the web service has gone."""
RESTART_SECONDS = 1.0
MAX_RESTART_SECONDS = 30.0
STOP_SECONDS = 12.0
"""How long the daemons may take to stop before they are killed. It exceeds their own limit."""
STDIN = 0
MAX_TYPED_BYTES = 4096

Statuses = dict[DevNode, Status]


@define
class _Restart:
    """A daemon that has died and has not rejoined yet."""

    at: float
    index: int
    """The others' applied index when it died. It has rejoined once it has applied as much."""
    failures: int
    """How many restarts in a row have failed."""
    is_started: bool = False


@define
class Supervisor:
    nodes: Sequence[DevNode]
    web: WebClient | None
    _is_stopping: Callable[[], bool]
    program: Program | None = None
    leader: DevNode | None = None
    """The last node that was confirmed as the leader."""
    term: int = 0
    """The term of `leader`."""
    _leader_died_at: float | None = None
    _restarts: dict[DevNode, _Restart] = Factory(dict)
    _last_error: str = ""

    def start(self) -> None:
        """Bring up the cluster. Raises NefiaError, or KeyboardInterrupt after a stop signal."""
        self._bootstrap(self.nodes[0])
        for node in self.nodes:
            node.start()
        limit = f"within {START_SECONDS:g} s"
        if not self.wait_for(self._has_leader):
            raise NoLeader(f"no leader was elected {limit}")
        if not self.wait_for(self._add_next_node):
            raise NoLeader(f"not every node could be added {limit}. {self._last_error}".strip())
        if self.web and not self.wait_for(self.web.connect):
            log = (self.leader or self.nodes[0]).log_tail()
            raise ServiceFailed(f"the web service did not answer {limit}:\n{log}")

    def _bootstrap(self, first: DevNode) -> None:
        pipes = {"stdout": subprocess.DEVNULL, "stderr": subprocess.PIPE}
        with first.launch("cluster", "init", "--if-needed", **pipes) as process:
            try:
                errors = process.communicate(timeout=INIT_SECONDS)[1].decode(errors="replace")
            except subprocess.TimeoutExpired:
                process.kill()
                raise NoDaemon(
                    f"the demo did not start within {INIT_SECONDS:g} s",
                    hint="this machine may be too busy; try again",
                ) from None
        if process.returncode:
            raise NoDaemon(f"the cluster could not be initialized: {errors.strip()}")

    def wait_for(self, done: Callable[[], bool]) -> bool:
        """Poll `done` for START_SECONDS. Raises NefiaError as soon as a daemon cannot start."""
        deadline = time.monotonic() + START_SECONDS
        while not done():
            self._wait(START_POLL_SECONDS)
            for node in self.nodes:
                if node.port_error is not None:  # On loopback, waiting would not help.
                    raise node.port_error
                if (code := node.reap()) is not None:
                    raise NoDaemon(
                        f"the daemon of {node.id} failed to start ({_cause(code)}):\n"
                        f"{node.log_tail()}"
                    )
            if time.monotonic() > deadline:
                return False
        return True

    def _has_leader(self) -> bool:
        self.term, self.leader = self._find_leader(self._statuses())
        return self.leader is not None

    def _add_next_node(self) -> bool:
        """Add a node that is not a member yet. Return True once all are reachable voters."""
        if not self._has_leader() or self.leader is None:
            return False
        try:
            members = {
                m.id: m for m in self.leader.client.call(GetMembers(), ADMIN_SECONDS).members
            }
            for node in self.nodes:
                if node.id not in members:
                    add = AddPeer(id=node.id, addr=node.address, wait=False)
                    self.leader.client.call(add, ADMIN_SECONDS)
                    return False
        except NefiaError as error:
            self._last_error = error.message
            return False
        return all(members[n.id].voter and members[n.id].reachable for n in self.nodes)

    def run(self) -> None:
        """Report events and restart dead daemons until a signal raises KeyboardInterrupt."""
        calm_seconds = OUTPUT_POLL_SECONDS if self.program else SLOW_POLL_SECONDS
        while True:
            seconds = FAST_POLL_SECONDS if self._is_unsettled() else calm_seconds
            if self._wait(seconds, keyboard=has_keyboard()) and self.leader:
                self.leader.signal(signal.SIGKILL)
            if self.program:
                self.program.show_output()
            if self.web:
                self.web.notice_outage(self._leader_died_at)
            for node in self.nodes:
                if (code := node.reap()) is not None:
                    self._report_death(node, code)
            for node, restart in self._restarts.items():
                if not restart.is_started and time.monotonic() >= restart.at:
                    node.start()
                    restart.is_started = True
            statuses = self._statuses()
            self._report_new_leader(statuses)
            self._report_web_service()
            self._report_rejoined(statuses)

    def _is_unsettled(self) -> bool:
        web_down_since = self.web.down_since if self.web and not self.web.connection else None
        since = filter(None, (self._leader_died_at, web_down_since))
        return bool(self._restarts) or any(time.monotonic() < at + FAILOVER_SECONDS for at in since)

    def _report_death(self, node: DevNode, code: int) -> None:
        now = time.monotonic()
        was_leader = node is self.leader
        if was_leader:
            self._leader_died_at = now
        failures = self._restarts[node].failures + 1 if node in self._restarts else 0
        delay = min(RESTART_SECONDS * 2**failures, MAX_RESTART_SECONDS)
        index = max((status.applied_index for status in self._statuses().values()), default=0)
        self._restarts[node] = _Restart(now + delay, index, failures)
        name = f"{node.id} (leader)" if was_leader else node.id
        log = f", see {node.log}" if code >= 0 or failures else ""
        sentence = f"{name} died ({_cause(code)}{log}); restarting it in {delay:g} s"
        say("died", sentence, node_id=node.id, was_leader=was_leader)

    def _report_new_leader(self, statuses: Statuses) -> None:
        term, leader = self._find_leader(statuses)
        if leader is None or (term, leader) == (self.term, self.leader):
            return
        died_at = self._leader_died_at
        after = "" if died_at is None else f" after {time.monotonic() - died_at:.3f} s"
        sentence = f"{leader.id} is the leader{after} (term {term}, pid {leader.pid})"
        say("leader", sentence, node_id=leader.id, term=term, pid=leader.pid)
        self.term = term
        self.leader = leader
        self._leader_died_at = None

    def _report_web_service(self) -> None:
        web = self.web
        if web is None or web.connection or web.down_since is None:
            return
        before = web.node_id
        if web.connect():
            seconds = time.monotonic() - web.down_since
            moved = f"moved from {before} to" if web.node_id != before else "restarted on"
            sentence = f"the web service {moved} {web.node_id}; it was down for {seconds:.3f} s"
            say("web_service", sentence, node_id=web.node_id, downtime_ms=round(seconds * 1000))

    def _report_rejoined(self, statuses: Statuses) -> None:
        leader_id = self.leader.id if self.leader else None
        for node, status in statuses.items():
            restart = self._restarts.get(node)
            follows_leader = status.leader_id == leader_id
            if restart and follows_leader and status.applied_index >= restart.index:
                del self._restarts[node]
                sentence = f"{node.id} has rejoined as {status.state} (pid {node.pid})"
                say("rejoined", sentence, node_id=node.id, pid=node.pid)

    def _statuses(self) -> Statuses:
        return {node: status for node in self.nodes if (status := node.status()) is not None}

    def _find_leader(self, statuses: Statuses) -> tuple[int, DevNode | None]:
        """Return the newest term with a leader, and that leader if a majority confirms it."""
        claims = [(s.term, node) for node, s in statuses.items() if s.is_leader]
        if not claims:
            return 0, None
        term, node = max(claims, key=lambda claim: claim[0])
        is_known = (term, node) == (self.term, self.leader)
        return term, node if is_known or node.is_confirmed_leader() else None

    def _wait(self, seconds: float, *, keyboard: bool = False) -> bool:
        """Wait at most `seconds` for an event, and return whether the user pressed Enter.

        Raises KeyboardInterrupt after a stop signal.
        """
        watched = [node.pidfd for node in self.nodes if node.pid]
        if self.web and self.web.connection:
            watched.append(self.web.connection.fileno())
        ready = select.select([*watched, STDIN] if keyboard else watched, [], [], seconds)[0]
        if self._is_stopping():
            raise KeyboardInterrupt
        # The process may have been put into the background during the wait.
        return STDIN in ready and has_keyboard() and b"\n" in os.read(STDIN, MAX_TYPED_BYTES)

    def stop(self) -> None:
        """Stop all daemons, frozen ones too, and wait for them."""
        with suppress(OSError):  # The reader of our output may be gone.
            say("stopping", "stopping")
        if self.web:
            self.web.close()
        for node in self.nodes:
            node.signal(signal.SIGTERM, signal.SIGCONT)
        deadline = time.monotonic() + STOP_SECONDS
        while running := [node for node in self.nodes if node.reap() is None and node.pid]:
            if time.monotonic() >= deadline:
                for node in running:
                    node.signal(signal.SIGKILL)
            select.select([node.pidfd for node in running], [], [], SLOW_POLL_SECONDS)
        if self.program:
            with suppress(OSError):
                self.program.show_output()


def has_keyboard() -> bool:
    """Return whether stdin is our terminal. Reading it from the background would suspend us."""
    try:
        return os.tcgetpgrp(STDIN) == os.getpgrp()
    except OSError:
        return False


def _cause(code: int) -> str:
    return signal_name(-code) if code < 0 else f"exit code {code}"
