"""Two clusters bootstrapped apart, each with its own CA, and an impostor at a peer's address."""

import json
import shlex
import socketserver
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from nefia.net.channel import FrameKind, header
from nefia.net.handshake import ClusterClaim, encode, tls_required
from tests.end_to_end.joining import BareDaemon, votes
from tests.lab.cluster import Cluster
from tests.lab.daemon import Daemon
from tests.lab.node import CALL_SECONDS
from tests.processes import free_ports
from tests.waiting import until

pytestmark = pytest.mark.realtime


@pytest.fixture
def machines(workdir: Path) -> Iterator[list[BareDaemon]]:
    """Two machines that list each other as peers, each with a command service."""
    addresses = [f"127.0.0.1:{port}" for port in free_ports(2)]
    peers = [{"id": f"node-{n}", "address": each} for n, each in enumerate(addresses, 1)]
    machines = [BareDaemon(workdir, each["id"], each["address"]) for each in peers]
    for machine in machines:
        cluster = {
            "enabled": True,
            "node_id": machine.node_id,
            "bind_addr": machine.address,
            "advertise_addr": machine.address,
            "peers": peers,
        }
        run = {"name": "work", "kind": "command", "run": ["/bin/sleep", "1000"]}
        machine.config.write_text(json.dumps({"cluster": cluster, "services": [run]}))
    with Cluster(list[Daemon](machines)):
        yield machines


@contextmanager
def impostor(address: str) -> Iterator[Callable[[], None]]:
    """Claim to every caller that a large cluster runs at this address, a different one each
    time. Yields a function that waits until two more claims have been judged.
    """
    callers = []

    def lie_again() -> None:
        wanted = len(callers) + 3  # A node judges one answer before it asks again.
        until(lambda: len(callers) >= wanted, "the impostor is asked again")

    class Lie(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            callers.append(self.client_address)
            body = encode(tls_required(ClusterClaim(members=99, cluster_id=f"{len(callers):016x}")))
            self.request.sendall(header(FrameKind.HANDSHAKE, body) + body)
            self.request.recv(1 << 16)

    class Server(socketserver.ThreadingTCPServer):
        allow_reuse_address = True

    host, port = address.rsplit(":", 1)
    with Server((host, int(port)), Lie) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        try:
            yield lie_again
        finally:
            server.shutdown()
            thread.join()


def bootstrap(machine: BareDaemon) -> None:
    initialized = machine.cli("cluster", "init", "--tls")
    assert initialized.returncode == 0, initialized.stderr
    machine.start()


def serves(machine: BareDaemon) -> bool:
    services = (machine.ask("status") or {}).get("services", [])
    return [each["state"] for each in services] == ["running"]


def warning(machine: BareDaemon) -> str:
    return str((machine.ask("status") or {}).get("warning", ""))


def gives_way(machine: BareDaemon) -> bool:
    return "yields to it" in warning(machine) and not serves(machine)


def test_of_two_clusters_with_separate_cas_one_gives_way(machines: list[BareDaemon]) -> None:
    first, second = machines
    bootstrap(first)
    until(lambda: serves(first), "the first serves")
    first.pause()  # The second then gets no answer, as in a network partition.
    bootstrap(second)
    until(lambda: serves(second), "the second serves too")
    first.resume()
    until(lambda: gives_way(first) != gives_way(second), "one gives way")
    lost, kept = machines if gives_way(first) else machines[::-1]
    assert f"run nefia cluster invite {lost.node_id} there" in warning(lost)
    assert serves(kept)
    assert lost.cli("cluster", "init", "--force").returncode == 0
    until(lambda: serves(lost), "an operator has decided")
    assert not gives_way(lost)


def test_no_cluster_is_bootstrapped_beside_one_with_another_ca(machines: list[BareDaemon]) -> None:
    first, second = machines
    bootstrap(first)
    first.wait_ready()
    refused = second.cli("cluster", "init", "--tls")
    assert refused.returncode == 5
    assert "node-1 belongs to the cluster" in refused.stderr
    assert "run nefia cluster invite node-2 there" in refused.stderr


def test_an_impostor_stops_only_a_new_cluster_and_only_once(machines: list[BareDaemon]) -> None:
    first, second = machines
    bootstrap(first)
    until(lambda: serves(first), "it serves")
    with impostor(second.address) as lie_again:
        until(lambda: gives_way(first), "it believes that")
        assert first.cli("cluster", "init", "--force").returncode == 0
        until(lambda: serves(first), "an operator has decided")
        lie_again()
        assert serves(first), "whatever else the liar says"


def test_an_impostor_does_not_stop_a_cluster_that_has_had_a_second_member(
    machines: list[BareDaemon],
) -> None:
    first, second = machines
    bootstrap(first)
    until(lambda: serves(first), "it serves")
    second.config.unlink()
    invited = first.cli("cluster", "invite", second.node_id)
    joined = second.cli(*shlex.split(invited.stdout)[1:], "--addr", second.address)
    assert joined.returncode == 0, joined.stderr
    second.start()
    until(lambda: votes(second), "it has another member")
    first.cli("cluster", "transfer-leader", "--to", first.node_id)
    until(
        lambda: first.ask("remove_peer", CALL_SECONDS, id=second.node_id, force=True),
        "it goes on alone",
    )
    second.kill()
    with impostor(second.address) as lie_again:
        until(lambda: "and cannot prove it" in warning(first), "it hears the liar")
        lie_again()
        assert serves(first)
