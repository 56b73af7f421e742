"""`nefia dev`: a cluster of real daemons on loopback, to meet nefia and to try failures on.

One loop in one thread: it waits until a daemon ends (a pidfd tells at once) or a little while has
passed, then looks at who is there and who leads. Signals only set a flag that the waits look at,
so that a stop never cuts a start in two.

Nothing is left behind. The daemons are in process groups of their own, so that Ctrl-C reaches only
this process, which ends them in order. Should it be killed itself, the kernel kills them: each has
PR_SET_PDEATHSIG set, which needs nothing of theirs, not even that they are running (SIGSTOP).
"""

from __future__ import annotations

import select
import shlex
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from attrs import Factory, define

from nefia.base.errors import InvalidArgument, NefiaError, NoDaemon, NoLeader
from nefia.base.system import signal_name
from nefia.cli.dev.nodes import DevNode, lay_out, workplace

MAX_NODES = 9
STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
INIT_SECONDS = 20.0
START_SECONDS = 30.0
"""How long the first leader may take, and then the others to be added."""
ADMIN_SECONDS = 8.0
"""An add-peer dials the new node first, for up to 5 s."""
WATCH_SECONDS = 0.01
REST_SECONDS = 0.5
TAKEOVER_SECONDS = 10.0
"""How long is watched closely for a new leader."""
RESTART_SECONDS = 1.0
MAX_RESTART_SECONDS = 30.0
STOP_SECONDS = 12.0
"""What daemons get to leave by themselves, more than their own limit; then they are killed."""

Statuses = dict[DevNode, dict[str, Any]]


def main(nodes: int, directory: str | None, *, tls: bool = False) -> int:
    """Run until SIGINT, SIGTERM or SIGHUP; returns the exit code, 0.

    The cluster is kept in `directory`, and the one found there is started again, with at least
    `nodes` nodes; None is a temporary one. A new one speaks TLS if `tls` says so. Raises NefiaError
    if the cluster cannot be started.
    """
    if not 1 <= nodes <= MAX_NODES:
        raise InvalidArgument(f"--nodes must be 1 to {MAX_NODES}, not {nodes}")
    with _stop_signals() as is_stopping, workplace(directory) as root:
        cluster = Cluster(lay_out(root, nodes, tls=tls), is_stopping)
        with suppress(KeyboardInterrupt):
            try:
                cluster.start()
                print(screen(cluster, root, kept=directory is not None), flush=True)
                cluster.supervise()
            finally:
                cluster.stop()
    return 0


@contextmanager
def _stop_signals() -> Iterator[Callable[[], bool]]:
    """Gives a function that tells whether one of them has come."""
    received: set[int] = set()

    def receive(number: int, frame: object) -> None:
        received.add(number)

    before = {number: signal.signal(number, receive) for number in STOP_SIGNALS}
    try:
        yield lambda: bool(received)
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


@define
class _Ended:
    """A daemon that has ended and is not back yet; `failures` counts the times in a row.

    It is back when it has applied `index`, where the others were when it ended.
    """

    restart_at: float
    index: int
    failures: int
    is_restarted: bool = False


@define
class Cluster:
    """`leader` is the last one seen to serve, in `term`. `is_stopping` is asked at every wait."""

    daemons: Sequence[DevNode]
    _is_stopping: Callable[[], bool]
    term: int = 0
    leader: DevNode | None = None
    _leader_died_at: float | None = None
    _ended: dict[DevNode, _Ended] = Factory(dict)
    _obstacle: str = ""

    # Starting.

    def start(self) -> None:
        """Raises NefiaError, and KeyboardInterrupt when stopping."""
        self._initialize(self.daemons[0])
        for daemon in self.daemons:
            daemon.start()
        self._until(self._has_leader, "no leader was elected")
        self._until(self._is_complete, "not every node could be added")

    def _initialize(self, first: DevNode) -> None:
        command = [*first.command, "cluster", "init", "--if-needed"]
        try:
            done = subprocess.run(
                command, capture_output=True, text=True, timeout=INIT_SECONDS, process_group=0
            )
        except subprocess.TimeoutExpired:
            raise NoDaemon(f"cluster init did not end within {INIT_SECONDS:g} s") from None
        if done.returncode:
            raise NoDaemon(f"the cluster could not be initialised: {done.stderr.strip()}")

    def _until(self, done: Callable[[], bool], failure: str) -> None:
        deadline = time.monotonic() + START_SECONDS
        while not done():
            self._pause(WATCH_SECONDS)
            for daemon in self.daemons:
                if daemon.awaited is not None:  # on loopback, time will not mend that
                    raise daemon.awaited
                if (code := daemon.ended()) is not None:
                    raise NoDaemon(
                        f"the daemon of {daemon.id} ended at its start ({_cause(code)}):\n"
                        f"{daemon.log_tail()}"
                    )
            if time.monotonic() > deadline:
                raise NoLeader(f"{failure} within {START_SECONDS:g} s; {self._obstacle}")

    def _has_leader(self) -> bool:
        self.term, self.leader = self._find_leader(self._look())
        return self.leader is not None

    def _is_complete(self) -> bool:
        """Whether all daemons are voters that answer; if not, does the next thing for it."""
        if not self._has_leader() or self.leader is None:
            return False
        try:
            members = {m["id"]: m for m in self.leader.ask("members", ADMIN_SECONDS)["members"]}
            for daemon in self.daemons:
                if daemon.id not in members:
                    peer = {"id": daemon.id, "addr": daemon.address, "wait": False}
                    self.leader.ask("add_peer", ADMIN_SECONDS, **peer)
                    return False
        except NefiaError as error:
            self._obstacle = error.message
            return False
        return all(members[d.id]["voter"] and members[d.id]["reachable"] for d in self.daemons)

    # Watching.

    def supervise(self) -> None:
        """Tell what happens and start again what has ended. Raises KeyboardInterrupt."""
        while True:
            self._pause(WATCH_SECONDS if self._is_unsettled() else REST_SECONDS)
            for daemon in self.daemons:
                if (code := daemon.ended()) is not None:
                    self._mourn(daemon, code)
            for daemon, ended in self._ended.items():
                if not ended.is_restarted and time.monotonic() >= ended.restart_at:
                    daemon.start()
                    ended.is_restarted = True
            statuses = self._look()
            self._follow_leader(statuses)
            self._welcome_back(statuses)

    def _is_unsettled(self) -> bool:
        if self._ended:
            return True
        died_at = self._leader_died_at
        return died_at is not None and time.monotonic() < died_at + TAKEOVER_SECONDS

    def _mourn(self, daemon: DevNode, code: int) -> None:
        now = time.monotonic()
        was_leader = daemon is self.leader
        if was_leader:
            self._leader_died_at = now
        failures = self._ended[daemon].failures + 1 if daemon in self._ended else 0
        pause = min(RESTART_SECONDS * 2**failures, MAX_RESTART_SECONDS)
        index = max((status["applied_index"] for status in self._look().values()), default=0)
        self._ended[daemon] = _Ended(now + pause, index, failures)
        name = f"{daemon.id} (leader)" if was_leader else daemon.id
        log = f", see {daemon.log}" if code >= 0 or failures else ""
        _say(f"{name} died ({_cause(code)}{log}); it is started again in {pause:g} s")

    def _follow_leader(self, statuses: Statuses) -> None:
        term, leader = self._find_leader(statuses)
        if leader is None or (term, leader) == (self.term, self.leader):
            return
        if self._leader_died_at is not None:
            took = time.monotonic() - self._leader_died_at
            _say(f"{leader.id} leads after {took:.3f} s (term {term})")
        else:
            _say(f"{leader.id} leads now (term {term})")
        self.term, self.leader = term, leader
        self._leader_died_at = None

    def _welcome_back(self, statuses: Statuses) -> None:
        leader_id = self.leader.id if self.leader else None
        for daemon, status in statuses.items():
            ended = self._ended.get(daemon)
            if (
                ended
                and status["leader_id"] == leader_id
                and status["applied_index"] >= ended.index
            ):
                del self._ended[daemon]
                _say(f"{daemon.id} has rejoined as {status['state']} (pid {daemon.pid})")

    def _look(self) -> Statuses:
        statuses = {daemon: daemon.status() for daemon in self.daemons}
        return {daemon: status for daemon, status in statuses.items() if status is not None}

    def _find_leader(self, statuses: Statuses) -> tuple[int, DevNode | None]:
        """Who leads in the newest term; None if nobody does, or not in truth."""
        claims = [(s["term"], daemon) for daemon, s in statuses.items() if s["is_leader"]]
        if not claims:
            return 0, None
        term, daemon = max(claims, key=lambda claim: claim[0])
        is_known = (term, daemon) == (self.term, self.leader)
        return term, daemon if is_known or daemon.serves() else None

    def _pause(self, seconds: float) -> None:
        """Until a daemon ends, but at most so long. Raises KeyboardInterrupt."""
        running = [daemon.pidfd for daemon in self.daemons if daemon.pid]
        select.select(running, [], [], seconds)
        if self._is_stopping():
            raise KeyboardInterrupt

    # Ending.

    def stop(self) -> None:
        """End all daemons, frozen ones too, and wait for them."""
        with suppress(OSError):  # whoever read our output may be gone
            _say("stopping")
        for daemon in self.daemons:
            daemon.signal(signal.SIGTERM, signal.SIGCONT)
        deadline = time.monotonic() + STOP_SECONDS
        while running := self._running():
            if time.monotonic() >= deadline:
                for daemon in running:
                    daemon.signal(signal.SIGKILL)
            select.select([daemon.pidfd for daemon in running], [], [], REST_SECONDS)

    def _running(self) -> list[DevNode]:
        return [daemon for daemon in self.daemons if daemon.ended() is None and daemon.pid]


def _say(sentence: str) -> None:
    print(f"{time.strftime('%H:%M:%S')}  {sentence}", flush=True)


def _cause(code: int) -> str:
    return signal_name(-code) if code < 0 else f"exit code {code}"


def screen(cluster: Cluster, root: Path, *, kept: bool) -> str:
    """Every command can be pasted into a shell as it is."""
    leader = cluster.leader
    assert leader is not None, "the cluster has started"
    other = next((d for d in cluster.daemons if d is not leader), leader)
    at_leader = f"{_nefia()} --state-dir {shlex.quote(str(leader.directory))}"
    at_other = f"{_nefia()} --state-dir {shlex.quote(str(other.directory))}"
    nodes = [
        f"  {d.id}  {d.address}  pid {d.pid}{'  leads' if d is leader else ''}"
        for d in cluster.daemons
    ]
    commands = [
        f"  {at_leader} cluster status -o wide",
        f"  {at_other} cluster members",
        f'  {at_other} queue push \'{{"say": "hello"}}\'',
        f"  {at_other} queue list --local",
        f"  {at_leader} cluster transfer-leader",
        f"  kill -9 {leader.pid}   # the leader: another takes over, and it is started again",
    ]
    return "\n".join(
        [
            f"A cluster of {len(cluster.daemons)} on loopback:",
            "",
            *nodes,
            "",
            f"State in {root}/node-N, which is {'kept' if kept else 'removed at the end'}; "
            "each daemon's log is daemon.log there.",
            "",
            "To try, in another terminal:",
            "",
            *commands,
            "",
            "Ctrl-C ends it. What happens is told here:",
        ]
    )


def _nefia() -> str:
    """How this nefia is called from any directory of another shell."""
    beside = Path(sys.executable).parent / "nefia"
    if not beside.exists():
        return f"{shlex.quote(sys.executable)} -m nefia"
    found = shutil.which("nefia")  # with a package, pipx or uv, a link
    return "nefia" if found and beside.samefile(found) else shlex.quote(str(beside))
