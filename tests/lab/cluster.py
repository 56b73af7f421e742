"""Clusters of real daemons, driven as an operator does: by the command line and the socket."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Self

from nefia.admin.client import AdminClient
from nefia.base.errors import NefiaError
from nefia.tls.keystore import TlsFiles
from tests import fork_server
from tests.opened import Opened
from tests.processes import free_ports
from tests.tls.certificates import Recipe, bake, write
from tests.waiting import IN_GUEST, SLOWDOWN, until

PATIENT = {"heartbeat_timeout": "3s", "election_timeout": "3s", "leader_lease": "1500ms"}
"""With these timeouts only a test's faults cost a leader its lease, and a busy machine does not."""
EMULATED = {"heartbeat_timeout": "6s", "election_timeout": "6s", "leader_lease": "3s"}
"""Every daemon has these in the guest of tests/kernel, whatever its test asks for."""
STOP_SECONDS = 15.0 * SLOWDOWN
CALL_SECONDS = 15.0 * SLOWDOWN


class Daemon:
    """One node: its files, its process while it runs, and ways to talk to it.

    `prefix` goes before the daemon's command, for example `ip netns exec NAME`.
    """

    def __init__(
        self,
        directory: Path,
        node_id: str,
        address: str,
        *,
        raft: dict[str, Any] | None = None,
        prefix: tuple[str, ...] = (),
        peers: dict[str, str] | None = None,
        tls: TlsFiles | None = None,
    ) -> None:
        self.node_id = node_id
        self.address = address
        self.state_dir = directory / node_id
        self.config = directory / f"{node_id}.yaml"
        self.log = directory / f"{node_id}.log"
        self.prefix = prefix
        self.process: subprocess.Popen[bytes] | None = None
        self.state_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
        cluster: dict[str, Any] = {
            "enabled": True,
            "node_id": node_id,
            "bind_addr": address,
            "advertise_addr": address,
            "peers": [{"id": peer, "address": at} for peer, at in (peers or {}).items()],
            "raft": (raft or {}) | (EMULATED if IN_GUEST else {}),
        }
        if tls is not None:
            paths = {"cert": tls.cert, "key": tls.key, "ca": tls.ca}
            cluster |= {f"tls_{name}_file": str(path) for name, path in paths.items()}
            cluster["tls_enabled"] = True
        self.config.write_text(json.dumps({"cluster": cluster}))  # JSON is YAML

    @property
    def socket(self) -> Path:
        return self.state_dir / "admin.sock"

    @property
    def pid(self) -> int:
        assert self.process is not None
        return self.process.pid

    def argv(self, *arguments: str) -> list[str]:
        options = ["--config", str(self.config), "--state-dir", str(self.state_dir)]
        return [sys.executable, "-m", "nefia", *options, *arguments]

    def cli(self, *arguments: str, timeout: float = 60.0) -> subprocess.CompletedProcess[str]:
        return self.run(self.argv(*arguments), timeout)

    @staticmethod
    def run(command: list[str], timeout: float = 60.0) -> subprocess.CompletedProcess[str]:
        return fork_server.run(command, timeout)

    def start(self) -> None:
        with self.log.open("ab") as log:
            self.process = fork_server.Process(
                [*self.prefix, *self.program()],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=os.environ | {"NO_COLOR": "1", "NEFIA_STATE_DIR": str(self.state_dir)},
            )

    def program(self) -> list[str]:
        """Return the command that runs the node."""
        return self.argv("daemon")

    def wait_ready(self) -> None:
        until(lambda: self.ask("status") is not None, f"{self.node_id} answers")

    def kill(self) -> None:
        assert self.process is not None
        self.process.kill()
        self.process.wait()

    def stop(self) -> int:
        """Send SIGTERM, and return the exit code."""
        assert self.process is not None
        self.process.send_signal(signal.SIGTERM)
        return self.process.wait(STOP_SECONDS)

    def pause(self) -> None:
        os.kill(self.pid, signal.SIGSTOP)

    def resume(self) -> None:
        os.kill(self.pid, signal.SIGCONT)

    def call(self, action: str, timeout: float = CALL_SECONDS, **params: Any) -> dict[str, Any]:
        with AdminClient(self.socket) as client:
            return client.call(action, timeout=timeout, **params)

    def ask(self, action: str, timeout: float = SLOWDOWN, **params: Any) -> dict[str, Any] | None:
        """Like `call`, but return None on an error."""
        try:
            return self.call(action, timeout=timeout, **params)
        except NefiaError:
            return None

    def status(self) -> dict[str, Any]:
        return self.call("status")

    @property
    def log_text(self) -> str:
        return self.log.read_text(errors="replace")


class Cluster(Opened):
    """The daemons of one cluster. Closing it kills them all."""

    def __init__(self, daemons: list[Daemon]) -> None:
        self.daemons = daemons

    def open(self, stack: ExitStack) -> None:
        stack.push(self._end)

    def _end(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        for daemon in self.daemons:
            if daemon.process is not None and daemon.process.poll() is None:
                daemon.process.kill()
                daemon.process.wait()
            if error is not None and daemon.log.exists():
                print(f"=== {daemon.node_id}\n{daemon.log_text[-4000:]}")

    def form(self) -> Self:
        """Form the cluster as documented: init on the first, daemon on each, add-peer for the
        others."""
        first, *others = self.daemons
        initialized = first.cli("cluster", "init")
        assert initialized.returncode == 0, initialized.stderr
        for daemon in self.daemons:
            daemon.start()
        for daemon in self.daemons:
            daemon.wait_ready()
        until(self.leader, "a leader")
        for daemon in others:
            words = ("cluster", "add-peer", "--id", daemon.node_id, "--addr", daemon.address)
            added = first.cli(*words)
            # If its guard was slow to start, it has resigned.
            if "not_leader" in added.stderr or "no_leader" in added.stderr:
                added = self.wait_leader().cli(*words)
            assert added.returncode == 0, added.stderr
        self.wait_healthy()
        return self

    def leader(self) -> Daemon | None:
        """Return the leader of the newest term that any node knows, or None."""
        newest = max(
            ((status["term"], d) for d in self.running for status in [d.ask("status")] if status),
            key=lambda found: found[0],
            default=(0, None),
        )[0]
        for daemon in self.running:
            status = daemon.ask("status")
            if status and status["is_leader"] and status["term"] >= newest:
                return daemon
        return None

    @property
    def running(self) -> list[Daemon]:
        return [d for d in self.daemons if d.process is not None and d.process.poll() is None]

    def wait_leader(self) -> Daemon:
        found: Daemon = until(self.leader, "a leader")
        return found

    def lead_with(self, daemon: Daemon) -> None:
        """Transfer leadership until `daemon` leads, since a busy machine may have elected
        another.
        """

        def leads() -> bool:
            leader = self.leader()
            if leader is not None and leader is not daemon:
                leader.ask("transfer_leader", timeout=CALL_SECONDS, to=daemon.node_id)
            return leader is daemon

        until(leads, f"{daemon.node_id} leads")

    def wait_healthy(self) -> Daemon:
        """Wait until a leader sees every voter answer and has applied all entries of earlier
        terms.
        """

        def healthy() -> Daemon | None:
            # A node that was just restarted still counts as answering for a heartbeat timeout.
            if not all(daemon.ask("status") for daemon in self.running):
                return None
            leader = self.leader()
            # Heartbeats wait for no disk. A linearizable read waits for the term's first entry.
            status = leader.ask("status") if leader and leader.ask("queue_stats") else None
            return leader if status and status["healthy"] else None

        found: Daemon = until(healthy, "a leader with all voters answering")
        return found

    def wait_equal(self) -> str:
        """Wait until all running nodes have the same applied index and digest, and return the
        digest."""

        def equal() -> str | None:
            statuses = [daemon.ask("status") for daemon in self.running]
            found = {(s["applied_index"], s["digest"]) for s in statuses if s}
            complete = all(statuses) and len(found) == 1
            return next(iter(found))[1] if complete else None

        digest: str = until(equal, "equal digests on all nodes")
        return digest


def new_cluster(
    directory: Path,
    count: int = 3,
    *,
    raft: dict[str, Any] | None = None,
    tls: bool = False,
    of: type[Daemon] = Daemon,
) -> Cluster:
    """Return a configured cluster, not yet started. Every other node lists the first as a peer."""
    ports = free_ports(count)
    first = {"node-1": f"127.0.0.1:{ports[0]}"}
    return Cluster(
        [
            of(
                directory,
                f"node-{number}",
                f"127.0.0.1:{port}",
                raft=raft,
                peers=first if number > 1 else None,
                tls=certified(directory, f"node-{number}") if tls else None,
            )
            for number, port in enumerate(ports, 1)
        ]
    )


def certified(directory: Path, node_id: str, recipe: str | Recipe = "both") -> TlsFiles:
    """Write a node's TLS files, with a new certificate and key each time."""
    return write(directory / f"{node_id}-tls", bake(recipe, node_id))


@contextmanager
def paused(daemon: Daemon) -> Iterator[None]:
    daemon.pause()
    try:
        yield
    finally:
        daemon.resume()


def all_tasks(daemon: Daemon, **which: Any) -> list[dict[str, Any]]:
    """Return every task that this node has applied. `which` are filters of `queue_list`."""
    tasks: list[dict[str, Any]] = []
    position: dict[str, Any] = {}
    while True:
        page = daemon.call("queue_list", consistency="local", limit=1000, **which, **position)
        tasks += page["tasks"]
        if page["cursor"] is None:
            return tasks
        position = {"cursor": page["cursor"]}


def configure(daemon: Daemon, *services: dict[str, object]) -> None:
    config = json.loads(daemon.config.read_text()) | {"services": services}
    daemon.config.write_text(json.dumps(config))
