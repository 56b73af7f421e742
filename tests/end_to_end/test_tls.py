"""TLS on real daemons: admission, the replacement of certificates, and bad handshakes."""

import os
import signal
import ssl
import time
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from nefia.base.streams import MAX_PENDING_HANDSHAKES
from nefia.cli.dev import nodes
from nefia.config import load
from tests.end_to_end import tls_matrix
from tests.end_to_end.raw_connections import MAX_GROWTH_KIB, dial, read_to_the_end
from tests.lab.cluster import Cluster, new_cluster
from tests.lab.daemon import PATIENT, Daemon, certified
from tests.processes import free_ports, memory_kib, open_files
from tests.tls.certificates import RECIPES, bake, signer, write
from tests.tls.chains import Chain, Shape
from tests.waiting import until

pytestmark = pytest.mark.realtime

HALF_OPEN = 500


def test_the_certificates_that_are_admitted(workdir: Path) -> None:
    """The only member's certificate carries its id, so certificates without one are refused."""
    rows = tls_matrix.measure(workdir)
    outcome = {(row.stranger, row.side): row.accepted for row in rows}
    expected = {
        (stranger, side): stranger in RECIPES and RECIPES[stranger].good and stranger != "no-id"
        for stranger, side in outcome
    }
    assert outcome == expected
    assert all(row.log for row in rows if not row.accepted)
    # Regenerate it with `python -m tests.end_to_end.tls_matrix`.
    assert tls_matrix.rendered(rows) in tls_matrix.DOCUMENT.read_text()


@pytest.fixture
def secured(workdir: Path) -> Iterator[Cluster]:
    with new_cluster(workdir, tls=True, raft=PATIENT) as cluster:
        yield cluster.form()


def leaderships(cluster: Cluster) -> int:
    return sum(daemon.log_text.count("event=leadership_ends") for daemon in cluster.daemons)


def push(daemon: Daemon, what: str) -> None:
    assert daemon.call("queue_push", payload=what, key=what)["task"]["payload"] == what


def loaded(daemon: Daemon) -> int:
    return daemon.log_text.count("event=certificates_loaded")


def renew(daemon: Daemon, workdir: Path, *, ca: bytes, recipe: str, hup: bool) -> None:
    """Write new files, and wait until the daemon has reloaded them."""
    before = loaded(daemon)
    write(workdir / f"{daemon.node_id}-tls", bake(recipe, daemon.node_id), ca=ca)
    if hup:
        os.kill(daemon.pid, signal.SIGHUP)
    until(lambda: loaded(daemon) > before, f"{daemon.node_id} loads its certificates")


def test_a_cluster_fails_over_and_gets_another_ca(secured: Cluster, workdir: Path) -> None:
    """The cluster is formed with add-peer, fails over, and then replaces all its certificates."""
    leader = secured.wait_leader()
    push(leader, "one")
    leader.kill()
    leader.start()
    leader.wait_ready()
    leader = secured.wait_healthy()
    push(leader, "two")

    term, ended = leader.status()["term"], leaderships(secured)
    old, new = signer("authority").pem, signer("other").pem
    rounds = [(old + new, "both"), (old + new, "other-authority"), (new, "other-authority")]
    for number, (ca, recipe) in enumerate(rounds):
        for daemon in secured.daemons:
            renew(daemon, workdir, ca=ca, recipe=recipe, hup=number != 1)
            push(leader, f"{number}-{daemon.node_id}")
    secured.wait_healthy()
    secured.wait_equal()
    assert leader.status()["is_leader"]
    assert leader.status()["term"] == term, "no election"
    assert leaderships(secured) == ended, "no lease was lost"

    with shake_hands(leader, workdir / "stale", "both") as stale, pytest.raises(ssl.SSLError):
        stale.recv(1)  # The old CA is no longer trusted.
    for daemon in secured.daemons:
        assert "not_renewed" not in daemon.log_text


def shake_hands(daemon: Daemon, directory: Path, recipe: str) -> ssl.SSLSocket:
    files = write(directory, bake(recipe, "node-9"))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.load_cert_chain(files.cert, files.key)
    raw = dial(daemon)
    try:
        return context.wrap_socket(raw)
    except OSError:
        raw.close()
        raise


def test_a_peer_that_is_no_longer_trusted_is_disconnected(secured: Cluster, workdir: Path) -> None:
    """Removing a CA closes its existing connections, besides refusing new ones."""
    leader = secured.wait_healthy()
    follower = next(daemon for daemon in secured.daemons if daemon is not leader)
    renew(follower, workdir, ca=signer("other").pem, recipe="other-authority", hup=True)
    assert "no_longer_trusted=0" not in follower.log_text
    until(
        lambda: "is not signed by a CA in tls_ca_file" in leader.log_text,
        "the leader refuses the follower",
    )
    until(lambda: leader.status()["failure_tolerance"] == 0, "the follower is alone")
    push(leader, "the others go on")


def test_a_reload_with_the_same_files_reconnects_nothing(secured: Cluster) -> None:
    leader = secured.wait_healthy()
    before, reloads = loaded(leader), leader.log_text.count("configuration_reloaded")
    broken = leader.log_text.count("certificates have changed")
    os.kill(leader.pid, signal.SIGHUP)
    until(lambda: leader.log_text.count("configuration_reloaded") > reloads, "it has reloaded")
    assert (loaded(leader), leader.log_text.count("certificates have changed")) == (before, broken)


def test_files_that_cannot_be_used_change_nothing(secured: Cluster, workdir: Path) -> None:
    leader = secured.wait_healthy()
    term = leader.status()["term"]
    keys = [(workdir / f"{d.node_id}-tls/key.pem").read_text() for d in secured.daemons]
    files = workdir / f"{leader.node_id}-tls"
    (files / "key.pem").write_text("half a fi")
    os.kill(leader.pid, signal.SIGHUP)
    until(lambda: "certificates_refused" in leader.log_text, "the refusal is logged")
    warning = leader.status()["warning"]
    assert str(files / "key.pem") in warning
    assert "the previous certificates are still in use" in warning
    certified(workdir, leader.node_id)
    until(lambda: "warning" not in leader.status() or loaded(leader), "the repaired ones are used")
    assert leader.status()["term"] == term
    secured.wait_healthy()
    check_secrets(secured, keys)


def test_a_renewal_that_cannot_connect_is_not_loaded(workdir: Path) -> None:
    """Its issuing CA is limited to serverAuth, which only new connections would show."""
    with new_cluster(workdir, 2, tls=True, raft=PATIENT) as cluster:
        for daemon in cluster.daemons:
            Chain().write(workdir / f"{daemon.node_id}-tls", daemon.node_id)
        first, second = cluster.form().daemons
        limited = Chain(intermediate=Shape(usages=("serverAuth",)))
        limited.write(workdir / f"{first.node_id}-tls", first.node_id)
        until(lambda: "CN=intermediate may not issue" in str(first.problems()), "status warns")
        assert first.cli("config", "check").returncode == 2
        second.kill()
        second.start()
        second.wait_ready()
        push(cluster.wait_healthy(), "they have connected again")
        first.kill()
        refused = first.cli("daemon")
        assert refused.returncode == 2
        assert "CN=intermediate may not issue" in refused.stderr


def test_status_warns_in_time(workdir: Path) -> None:
    with new_cluster(workdir, 1, tls=True) as cluster:
        [daemon] = cluster.form().daemons
        shown = daemon.status()
        assert "warning" not in shown
        assert shown["certificate_expires_at"].endswith("Z")
        renew(daemon, workdir, ca=signer("authority").pem, recipe="expired", hup=True)
        assert f"CN={daemon.node_id} has expired" in daemon.status()["warning"]
        assert "Certificate Expires At:" in daemon.cli("cluster", "status", "-o", "wide").stdout
        assert "has expired" in daemon.cli("cluster", "status").stderr
        until(lambda: "event=certificate_due" in daemon.log_text, "the log says so too")


@pytest.mark.parametrize(
    ("spoil", "why"),
    [
        (lambda files: files.key.chmod(0o644), "may be read by others (mode 0644)"),
        (lambda files: write(files.cert.parent, bake("server-only", "node-1")), "only the"),
        (lambda files: files.ca.write_bytes(signer("other").pem), "is not signed by a CA"),
    ],
)
def test_a_daemon_that_no_peer_would_accept_does_not_start(
    workdir: Path, spoil: object, why: str
) -> None:
    assert callable(spoil)
    files = certified(workdir, "node-1")
    spoil(files)
    daemon = Daemon(workdir, "node-1", "127.0.0.1:1", tls=files)
    done = daemon.cli("daemon")
    assert done.returncode == 2
    assert why in done.stderr
    assert "Traceback" not in done.stderr


def test_nefia_dev_with_tls(workdir: Path) -> None:
    """Its nodes accept each other, and a second start keeps their certificates."""
    one, two = nodes.lay_out(workdir, 2, tls=True)
    again = nodes.lay_out(workdir, 3, tls=False)
    for daemon in again:
        path = daemon.directory / "nefia.yaml"
        config = load(path, state_dir=str(daemon.directory), environ={}, is_root=True)
        assert config.cluster.tls_enabled
    certificates = {(daemon.directory / "cluster-ca.pem").read_bytes() for daemon in again}
    assert len(certificates) == 1
    assert [daemon.address for daemon in again[:2]] == [one.address, two.address]


def test_a_node_without_tls_says_so_when_it_hears_tls(workdir: Path) -> None:
    plain = Daemon(workdir, "node-1", f"127.0.0.1:{free_ports(1)[0]}")
    with Cluster([plain]):
        plain.start()
        plain.wait_ready()
        with pytest.raises(OSError, match=r"EOF|reset|closed"):
            shake_hands(plain, workdir / "stranger", "both")
        until(lambda: "this is TLS, which this node does not speak" in plain.log_text, "log")


def check_secrets(cluster: Cluster, keys: list[str]) -> None:
    """Check that no output contains any part of the keys."""
    shown = "".join(
        daemon.log_text
        + daemon.cli("cluster", "status", "-o", "json").stdout
        + daemon.cli("cluster", "members", "-o", "json").stdout
        for daemon in cluster.daemons
    )
    assert shown.count("node-1") > 1
    assert "PRIVATE KEY" not in shown
    for key in keys:
        assert not any(line in shown for line in key.splitlines()[1:-1])


@pytest.fixture
def impatient(workdir: Path) -> Iterator[Cluster]:
    with new_cluster(workdir, tls=True, raft=PATIENT | {"transport_timeout": "2s"}) as cluster:
        yield cluster.form()


@pytest.mark.executes
def test_half_open_slow_and_broken_handshakes_disturb_no_member(
    impatient: Cluster, workdir: Path
) -> None:
    """Open more half-open connections than are allowed, then send garbage in place of a hello."""
    leader = impatient.wait_healthy()
    term, ended = leader.status()["term"], leaderships(impatient)
    memory, files = memory_kib(leader.pid), open_files(leader.pid)
    with ExitStack() as stack:
        for number in range(HALF_OPEN):
            connection = stack.enter_context(dial(leader))
            if number % 3:
                with suppress(OSError):  # Send the start of a ClientHello, and nothing more.
                    connection.sendall(bytes.fromhex("16030100c8010000c40303")[: number % 11 + 1])
        until(
            lambda: open_files(leader.pid) <= files + MAX_PENDING_HANDSHAKES,
            "only so many are kept",
        )
        dripping = stack.enter_context(dial(leader))
        for byte in bytes.fromhex("16030100c801"):
            with suppress(OSError):
                dripping.sendall(bytes([byte]))
            time.sleep(0.05)
        read_to_the_end(dripping)  # The handshake times out although each byte is progress.
        with shake_hands(leader, workdir / "stranger", "no-id") as secure:
            secure.sendall(b"\xff" * 10_000)
            with suppress(OSError):
                assert secure.recv(1) == b""
        push(leader, "still here")
        follower = next(daemon for daemon in impatient.daemons if daemon is not leader)
        follower.kill()
        follower.start()  # Its handshakes must get through.
        impatient.wait_healthy()
        assert memory_kib(leader.pid) - memory < MAX_GROWTH_KIB
    assert leader.status()["term"] == term
    assert leaderships(impatient) == ended
    until(lambda: open_files(leader.pid) <= files + 4, "the connections are closed")
