"""`nefia dev`: a cluster of real daemons on loopback, for trying out nefia and its failover.

`nodes` writes the configurations, `process` runs one daemon, and `supervisor` watches them all.
The leader runs `web_service`, and `web_client` measures its downtime. `portal` adds the portal.
If the user gives a `program`, the leader runs that instead, through `launcher`.

Nothing is left behind. Each daemon has its own process group, so Ctrl-C reaches only this process,
which then stops them. If this process is killed, the kernel kills the daemons through
PR_SET_PDEATHSIG, which works even on a frozen one.
"""

import shlex
import shutil
import signal
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from nefia.base.errors import InvalidArgument
from nefia.cli.dev.nodes import cluster_directory, lay_out
from nefia.cli.dev.portal import TUNNEL, DemoPortal, provide_programs, start_portal
from nefia.cli.dev.program import Program
from nefia.cli.dev.supervisor import Supervisor, has_keyboard
from nefia.cli.dev.web_client import WebClient
from nefia.cli.output import show_event

MAX_NODES = 9
STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


def main(
    nodes: int,
    directory: str | None,
    *,
    tls: bool = False,
    portal: bool = False,
    command: Sequence[str] = (),
) -> int:
    """Run a cluster of at least `nodes` nodes until SIGINT, SIGTERM or SIGHUP, then return 0.

    The cluster is kept in `directory`, and one that is already there is restarted. Without a
    directory it is temporary. `tls` applies to a new cluster only. The leader runs `command`, or
    else the web service. Raises NefiaError if the cluster cannot start.
    """
    if not 1 <= nodes <= MAX_NODES:
        raise InvalidArgument(f"--nodes must be 1 to {MAX_NODES}, not {nodes}")
    program = Program(command) if command else None
    with _stop_signals() as is_stopping, cluster_directory(directory) as root:
        provide_programs(root)  # A kept cluster may have the portal's tunnel.
        members = lay_out(root, nodes, tls=tls, has_program=bool(program))
        if program:
            program.prepare(root, members)
        port = members[0].web_port
        cluster = Supervisor(members, WebClient(port) if port else None, is_stopping, program)
        with suppress(KeyboardInterrupt):
            try:
                cluster.start()
                shown = start_portal(cluster, root) if portal else None
                screen = "\n".join(_introduction(cluster, shown, root, directory is not None))
                links = {"portal_url": shown.url, "sign_in_url": shown.sign_in_url} if shown else {}
                show_event(_started(cluster) | links, screen)
                if program:
                    program.release(root)
                cluster.run()
            finally:
                cluster.stop()
    return 0


@contextmanager
def _stop_signals() -> Iterator[Callable[[], bool]]:
    """Yield a function that returns whether a stop signal has arrived."""
    received: set[int] = set()

    def receive(number: int, frame: object) -> None:
        received.add(number)

    before = {number: signal.signal(number, receive) for number in STOP_SIGNALS}
    try:
        yield lambda: bool(received)
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


def _started(cluster: Supervisor) -> dict[str, object]:
    """Return the first screen's facts, for `-o json`."""
    nodes = [
        {
            "id": node.id,
            "address": node.address,
            "pid": node.pid,
            "is_leader": node is cluster.leader,
            "state_dir": str(node.directory),
            "page_url": node.page_address and f"http://{node.page_address}/",
        }
        for node in cluster.nodes
    ]
    return {"event": "started", "nodes": nodes, "web_url": cluster.web and cluster.web.url}


def _introduction(
    cluster: Supervisor, portal: DemoPortal | None, root: Path, is_kept: bool
) -> Iterator[str]:
    """Yield the lines of the first screen. Its commands can be pasted into a shell, in order."""
    leader = cluster.leader
    count = len(cluster.nodes)
    assert leader is not None, "the cluster has started"
    # A follower's page and socket keep answering when the leader is killed.
    follower = next((node for node in cluster.nodes if node is not leader), leader)
    noun = "nodes" if count > 1 else "node"
    yield f"A cluster of {count} {noun} is running on this machine:\n"
    for node in cluster.nodes:
        role = "  leader" if node is leader else ""
        yield f"  {node.id}  {node.address}  pid {node.pid}{role}"
    yield ""
    if cluster.web:
        yield f"Web service:  {cluster.web.url}  (only the leader runs it)"
    if cluster.program:
        yield f"Program:      {shlex.join(cluster.program.command)}  (only the leader runs it)"
    if follower.page_address:
        yield f"Status page:  http://{follower.page_address}/  (served by {follower.id})"
    if portal:
        yield f"VPN portal:   {portal.sign_in_url}  (signs you in once)"
        yield "              The portal is real, but no tunnel runs, so no device can connect."
        yield f"              That is why commands show the tunnel, {TUNNEL}, as stopped."
    yield f"Files, logs:  {root}  ({'kept' if is_kept else 'removed'} on exit)\n"
    effect = "a failover" if count >= 3 else "a restart (a failover needs 3 nodes)"
    how = "press Enter here, or run" if has_keyboard() else "run"
    yield f"Kill the leader to see {effect}: {how} this in another terminal.\n"
    yield f"  kill -9 {leader.pid}\n"
    yield "More to try:\n"
    nefia = f"{_nefia()} --state-dir {shlex.quote(str(follower.directory))}"
    if cluster.program:
        yield f"  {nefia} kv list  # what your program has stored"
    yield f"  {nefia} cluster members"
    if not cluster.program:
        yield f"  {nefia} why"
        yield f'  {nefia} queue push \'{{"say": "hello"}}\''
        yield f"  {nefia} queue list"
    if count > 1:
        yield f"  {nefia} cluster transfer-leader  # a planned switchover"
    yield "\nCtrl-C stops the cluster. Events appear below."


def _nefia() -> str:
    """Return the command that runs this installation of nefia from any directory."""
    beside = Path(sys.executable).parent / "nefia"
    if not beside.exists():
        return f"{shlex.quote(sys.executable)} -m nefia"
    found = shutil.which("nefia")  # A package, pipx and uv install a link.
    return "nefia" if found and beside.samefile(found) else shlex.quote(str(beside))
