"""`nefia cluster join` on a machine with existing or planted files, and through relays."""

import json
import os
import shlex
import socket
import subprocess
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from nefia.cli.cluster.join import PENDING_KEY
from nefia.tls.keystore import CA, CERT, KEY
from tests.end_to_end.joining import BareDaemon, votes
from tests.lab.cluster import Cluster
from tests.processes import free_ports
from tests.tls.certificates import bake
from tests.waiting import until

pytestmark = pytest.mark.realtime

NOBODY = 65534
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="gives files to another user")


@pytest.fixture
def machines(workdir: Path) -> Iterator[tuple[BareDaemon, BareDaemon]]:
    """A serving machine with TLS, whose service has a file and a script, and an empty machine."""
    *ports, listen = free_ports(3)
    first, second = (
        BareDaemon(workdir, f"node-{n}", f"127.0.0.1:{p}") for n, p in enumerate(ports, 1)
    )
    (workdir / "shared").mkdir(mode=0o755)
    token = workdir / "shared" / "token"
    token.write_text("t" * 40)
    token.chmod(0o600)
    address = {"bind_addr": first.address, "advertise_addr": first.address}
    reactor = {"name": "r", "kind": "reactor", "token_file": str(token)}
    reactor["listen"] = f"127.0.0.1:{listen}"
    hook = {
        "name": "h",
        "kind": "hook",
        "on_promote": ["sh", "-c", f"true || {workdir}/missing.sh"],
    }
    cluster = {"enabled": True, "node_id": "node-1", **address}
    first.config.write_text(json.dumps({"cluster": cluster, "services": [reactor, hook]}))
    with Cluster([first, second]):
        assert first.cli("cluster", "init", "--tls").returncode == 0
        first.start()
        until(lambda: votes(first), "the first leads")
        yield first, second


def invited(member: BareDaemon, new: BareDaemon) -> list[str]:
    """Return the arguments of the printed join command."""
    answer = member.cli("cluster", "invite", new.node_id)
    assert answer.returncode == 0, answer.stderr
    return [*shlex.split(answer.stdout)[1:], "--addr", new.address]


def test_all_conflicting_files_are_named_at_once(
    machines: tuple[BareDaemon, BareDaemon], workdir: Path
) -> None:
    first, second = machines
    line = invited(first, second)
    own = [second.config, *(second.config.with_name(name) for name in (CERT, KEY, CA))]
    for path in own:
        path.symlink_to(workdir / "nowhere")
    refused = second.cli(*line)
    assert refused.returncode == 1
    assert [path for path in own if str(path) not in refused.stderr] == []
    for path in own:
        path.unlink()
    assert not (workdir / "nowhere").exists(), "nothing is written through a link"

    other = BareDaemon(workdir, "other", "127.0.0.1:1")
    other.config.write_text(json.dumps({"cluster": {"enabled": True, "node_id": "other"}}))
    lone = {"enabled": True, "node_id": "node-2", "bind_addr": "127.0.0.1:1"}
    other.config.write_text(json.dumps({"cluster": lone | {"advertise_addr": "127.0.0.1:1"}}))
    assert other.cli("cluster", "init").returncode == 0
    (other.state_dir / "cluster").rename(second.state_dir / "cluster")
    # The machine has a different file at the cluster's path, in a mount that only it sees.
    shared = workdir / "shared"
    mount = f"mount -t tmpfs none {shared} && echo other >{shared}/token && exec {{}}"
    command = mount.format(shlex.join(second.argv(*line)))
    refused = second.execute(["unshare", "-m", "sh", "-c", command])
    if "unshare" in refused.stderr or "mount" in refused.stderr:
        pytest.skip("this machine has no mounts to give")
    assert refused.returncode == 1
    for each in (f"{shared}/token", f"{second.state_dir}/cluster (it belongs to another cluster)"):
        assert each in refused.stderr
    assert not second.config.exists()


def test_missing_requirements_of_the_services_are_reported_at_the_end(
    machines: tuple[BareDaemon, BareDaemon], workdir: Path
) -> None:
    first, second = machines
    says = f"programs that this machine does not have: {workdir}/missing.sh"
    joined = second.cli(*invited(first, second))
    assert joined.returncode == 0
    assert says in joined.stderr
    checked = second.cli("config", "check")
    assert checked.returncode == 0
    assert says in checked.stderr


def planted(path: Path, key: bytes) -> None:
    path.write_bytes(key)
    path.chmod(0o644)


def given(path: Path, key: bytes) -> None:
    path.write_bytes(key)
    path.chmod(0o600)
    os.chown(path, NOBODY, NOBODY)


@needs_root
def test_a_key_that_others_may_know_is_not_taken_for_the_machines_own(
    machines: tuple[BareDaemon, BareDaemon],
) -> None:
    first, second = machines
    known = bake("both", "x").key
    plants: tuple[Callable[[Path, bytes], None], ...] = (planted, given)
    for plant in plants:
        plant(second.config.with_name(PENDING_KEY), known)
        joined = second.cli(*invited(first, second))
        assert joined.returncode == 0, joined.stderr
        own = second.config.with_name(KEY)
        assert own.read_bytes() != known
        assert (own.stat().st_uid, own.stat().st_mode & 0o777) == (0, 0o600)
        for path in (second.config, own, own.with_name(CERT), own.with_name(CA)):
            path.unlink()


@needs_root
def test_nothing_is_written_where_others_could_change_it(
    machines: tuple[BareDaemon, BareDaemon], workdir: Path
) -> None:
    first, second = machines
    line = invited(first, second)
    second.state_dir.chmod(0o777)
    refused = second.cli(*line)
    assert refused.returncode == 6
    assert f"chmod go-w {second.state_dir}" in refused.stderr
    second.state_dir.chmod(0o700)
    (workdir / "shared").chmod(0o777)
    refused = second.cli(*line)
    assert refused.returncode == 6
    assert f"chmod go-w {workdir}/shared" in refused.stderr
    assert not second.config.exists()
    (workdir / "shared").chmod(0o755)
    assert second.cli(*line).returncode == 0


def relay(target: str, passes: int) -> tuple[str, threading.Thread]:
    """Relay this many chunks of one connection, counting both directions, and then close it."""
    listener = socket.create_server(("127.0.0.1", 0))
    host, port = target.rsplit(":", 1)

    def run() -> None:
        left = passes
        with (
            listener,
            listener.accept()[0] as one,
            socket.create_connection((host, int(port))) as b,
        ):
            sides = {one: b, b: one}
            for side in sides:
                side.settimeout(0.05)
            while left:
                for side, other in sides.items():
                    try:
                        data = side.recv(1 << 20)
                    except TimeoutError:
                        continue
                    if not data:
                        return
                    other.sendall(data)
                    left -= 1
                    if not left:
                        return

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    return f"127.0.0.1:{listener.getsockname()[1]}", thread


def test_a_relay_that_passes_on_only_some_messages_costs_no_invitation(
    machines: tuple[BareDaemon, BareDaemon],
) -> None:
    """Wherever the relay stops, the machine keeps its key, and the invitation stays valid until it
    has joined."""
    first, second = machines
    line = invited(first, second)
    cluster, join, address, *rest = line
    for passes in range(1, 8):
        through, thread = relay(address, passes)
        tried: subprocess.CompletedProcess[str] = second.cli(cluster, join, through, *rest)
        thread.join()
        if tried.returncode == 0:
            break
        assert tried.returncode in (1, 6), tried.stderr
        assert "Traceback" not in tried.stderr
        assert not second.config.exists()
    else:
        assert second.cli(*line).returncode == 0
    second.start()
    until(lambda: votes(second), "it is added")


@needs_root
def test_others_neither_read_a_secret_configuration_nor_add_a_ca(
    machines: tuple[BareDaemon, BareDaemon],
) -> None:
    first, second = machines
    first.config.chmod(0o644)
    assert second.cli(*invited(first, second)).returncode == 0
    assert second.config.stat().st_mode & 0o777 == 0o600
    cluster_ca = second.config.with_name(CA)
    os.chown(cluster_ca, NOBODY, -1)
    refused = second.cli("config", "check")
    assert refused.returncode == 2
    assert f"chown root {cluster_ca}" in refused.stderr
