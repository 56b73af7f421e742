"""A node outside any cluster, and the detection of clock skew and configuration drift."""

from contextlib import nullcontext
from pathlib import Path

import pytest
import trio
from attrs import evolve
from structlog.testing import capture_logs

from nefia.base.errors import PeerUnreachable
from nefia.config import PeerConfig, load
from nefia.config.schema.services import HookConfig, WireguardConfig
from nefia.daemon.reload import FILES_SECONDS
from nefia.net.dialer import PeerRefused
from nefia.net.handshake import LocalIdentity, Welcome
from nefia.net.link import REFRESH_SECONDS
from nefia.node.cluster.discovery import PeerProber
from nefia.node.monitors import config_drift
from nefia.node.monitors.clock_skew import ClockSkewMonitor
from nefia.node.settings import file_digests
from nefia.raft.entries import SnapshotMeta
from nefia.raft.messages import InstallSnapshot
from tests.config.pushed_files import code_in_tmp  # noqa: F401
from tests.node.cluster import Cluster

pytestmark = pytest.mark.release

MAX_SECONDS_UNTIL_TOLD = REFRESH_SECONDS + config_drift.CHECK_SECONDS + 1


async def test_a_waiting_node_says_how_to_be_added(nodes: Cluster) -> None:
    waiting = await nodes.start("n1")
    shown = waiting.node.status()
    assert shown.state == "Uninitialized"
    assert "nefia cluster add-peer --id n1 --addr n1:9700" in shown.hint
    assert "if you ran nefia cluster join, this node is added automatically" in shown.hint
    assert "nefia cluster init" in shown.hint


async def test_a_waiting_node_finds_the_cluster_of_its_peers(cluster: Cluster) -> None:
    waiting = await cluster.start("n4", peers=("gone", "n2"))
    await trio.sleep(6)
    status = waiting.node.status()
    cluster_id = cluster.up["n1"].node.status().cluster_id
    for word in (cluster_id, "automatically", "n1 at n1:9700", "add-peer --id n4 --addr n4:9700"):
        assert word in status.hint
    assert status.state == "Uninitialized"
    assert cluster.members() == {"n1": True, "n2": True, "n3": True}, "nothing else comes of it"
    await cluster.ask("n1", "transfer_leader", to="n3")
    await trio.sleep(6)
    assert "n3 at n3:9700" in waiting.node.status().hint
    await cluster.ask("n3", "add_peer", id="n4", addr="n4:9700")
    await cluster.until(cluster.is_calm)
    assert not waiting.node.status().hint


async def test_a_node_among_its_own_peers_says_nothing_of_it(nodes: Cluster) -> None:
    with capture_logs() as logged:
        waiting = await nodes.start("n1", peers=("n1",))
        await trio.sleep(6)
    assert [each for each in logged if each["log_level"] == "warning"] == []
    assert waiting.node.status().hint.endswith("run nefia cluster init here")


async def test_a_node_that_appears_during_a_probe_round_is_probed_in_the_next() -> None:
    async def look(_address: str, peer: str, _seconds: float) -> Welcome:
        around.meet("n3", "n3:9700")
        raise PeerUnreachable(peer)

    me = LocalIdentity("n1", "data-of-n1", "", "run")
    around = PeerProber((PeerConfig(id="n2", address="n2:9700"),), lambda: me, look)
    assert [answer.peer.id for answer in await around.ask()] == ["n2"]
    assert {answer.peer.id for answer in await around.ask()} == {"n2", "n3"}


@pytest.mark.parametrize(
    ("former", "error", "is_refused"),
    [({"n2"}, PeerUnreachable, True), ({"n2"}, PeerRefused, False), ((), PeerUnreachable, False)],
)
async def test_init_is_refused_beside_a_silent_former_member(former, error, is_refused) -> None:
    async def look(address: str, _peer: str, _seconds: float) -> Welcome:
        raise error(address)

    me = LocalIdentity("n1", "data-of-n1", "", "run")
    peers = (PeerConfig(id="n2", address="n2:9700"),)
    prober = PeerProber(peers, lambda: me, look, frozenset(former))
    with pytest.raises(PeerUnreachable, match="may still run") if is_refused else nullcontext():
        await prober.require_no_cluster()


async def test_a_snapshot_message_does_no_harm(cluster: Cluster) -> None:
    """The message arrives without the snapshot's data."""
    term, index = cluster.up["n1"].raft.term, cluster.up["n1"].raft.log.last_index + 100
    configuration = cluster.up["n1"].raft.log.configuration
    message = InstallSnapshot(
        sender="n1",
        recipient="n2",
        term=term,
        snapshot=SnapshotMeta(index, term, configuration, index),
        round=1,
    )
    await cluster.up["n2"].node.receive([message])
    await trio.sleep(1)
    await cluster.push("n1", 1)
    await cluster.until(cluster.is_calm)
    assert len(cluster.digests()) == 1


@pytest.mark.parametrize(("by_ms", "warnings"), [(-280, 0), (-450, 1), (150, 1)])
def test_a_slow_round_trip_is_not_taken_for_clock_skew(by_ms: int, warnings: int) -> None:
    welcome = Welcome(node_id="n2", instance_id="", cluster_id="", incarnation="", utc_ms=10_000)
    monitor = ClockSkewMonitor()
    with capture_logs() as logs:
        for _ in range(3):
            monitor.check(welcome, utc_ms=10_000 - by_ms, round_trip_seconds=0.3)
    assert len(logs) == warnings


async def test_clock_skew_is_reported(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """Skew matters because WireGuard peers refuse a handshake older than the last they have
    seen.
    """
    node = cluster.up["n1"].node
    welcome = node.membership.met("n2")
    assert welcome
    monkeypatch.setattr("nefia.node.node._utc_ms", lambda: welcome.utc_ms)
    with capture_logs() as logs:
        node.on_peer_connected("n2", evolve(welcome, utc_ms=welcome.utc_ms + 50), 0.0)
        node.on_peer_refreshed(evolve(welcome, utc_ms=welcome.utc_ms - 3_600_000), 0.0)
        assert not [each for each in logs if each["event"] == "clocks_differ"], "it may be late"
        for _ in range(2):
            node.on_peer_refreshed(evolve(welcome, utc_ms=welcome.utc_ms - 3_600_000), 0.0)
    (warning,) = [each for each in logs if each["event"] == "clocks_differ"]
    assert warning["peer"] == "n2"
    assert warning["by_ms"] == -3_600_000


async def test_settings_are_compared_by_key(cluster: Cluster) -> None:
    """That includes reloaded settings. Only a node that differs from the leader reports drift."""
    nodes = {name: process.node for name, process in cluster.up.items()}
    service = {"services[0].name": "hub", "services[0].run": "a"}
    with capture_logs() as logs:
        nodes["n1"].drift_monitor.update(service)
        nodes["n2"].drift_monitor.update(
            service | {"services[0].new": "what other versions do not know"}
        )
        nodes["n3"].drift_monitor.update(service | {"services[0].run": "b"})
        await trio.sleep(MAX_SECONDS_UNTIL_TOLD)
    assert (
        nodes["n1"]
        .status()
        .warning.startswith("configuration of n3 differs from leader n1: services[0].run;")
    )
    assert not nodes["n2"].status().warning
    assert (
        nodes["n3"]
        .status()
        .warning.startswith("configuration differs from leader n1: services[0].run;")
    )
    told = [each["keys"] for each in logs if each["event"] == "settings_differ"]
    assert told == [["services[0].run"]]
    nodes["n3"].drift_monitor.update(service)
    assert not nodes["n3"].status().warning


@pytest.mark.parametrize("name", ["wg0.conf", "up.sh", "promoted.sh"])
@pytest.mark.usefixtures("code_in_tmp")
async def test_a_file_that_differs_is_named(cluster: Cluster, tmp_path: Path, name: str) -> None:
    """The drift is reported within 30 s, even if the leader has reloaded the edited file."""
    tunnel, empty = tmp_path / "wg0.conf", tmp_path / "nefia.yaml"
    tunnel.write_text(f"[Interface]\nPostUp = {tmp_path}/up.sh %i\n")
    empty.touch()
    hook = HookConfig(name="hook", on_promote=("/bin/sh", f"{tmp_path}/promoted.sh"))
    config = load(empty, state_dir=str(tmp_path), environ={}, is_root=False)
    config = evolve(config, services=(WireguardConfig(name="hub", config=tunnel), hook))
    assert len(file_digests(config)) == 3
    cluster.up["n2"].node.drift_monitor.update_files(file_digests(config))
    with (tmp_path / name).open("a") as file:
        file.write("# edited")
    cluster.up["n1"].node.drift_monitor.update(file_digests(config))
    await trio.sleep(30 - FILES_SECONDS)
    assert (
        cluster.up["n2"]
        .node.status()
        .warning.startswith(f"configuration differs from leader n1: {tmp_path / name};")
    )
