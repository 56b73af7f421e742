"""The daemon's notifications to a service manager, and that the unit file matches them."""

import os
import shlex
import shutil
import socket
import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import pytest
import trio
import trio.testing

from nefia.base.errors import EXIT_USAGE, AddressUnavailable
from nefia.base.text import parse_duration
from nefia.daemon.daemon import STOP_SECONDS
from nefia.daemon.runtime import ServiceManager
from tests import ROOT
from tests.lab.cluster import Cluster
from tests.lab.daemon import Daemon
from tests.processes import free_ports
from tests.waiting import until

pytestmark = pytest.mark.realtime

UNIT = ROOT / "packaging/nefia.service"
WATCHDOG_SECONDS = 0.6
LIMIT_SECONDS = 20.0


class Manager:
    """A service manager's socket, for $NOTIFY_SOCKET."""

    def __init__(self, address: str) -> None:
        self.address = address
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.bind(address.replace("@", "\0", 1))
        self._socket.settimeout(LIMIT_SECONDS)
        self.received: list[str] = []

    def next(self) -> str:
        return self._socket.recv(4096).decode()

    def settle(self) -> None:
        """Read all pending messages."""
        self._socket.setblocking(False)
        with suppress(BlockingIOError):
            while True:
                self.received.append(self.next())
        self._socket.settimeout(LIMIT_SECONDS)

    def is_silent(self, seconds: float) -> bool:
        self._socket.settimeout(seconds)
        try:
            self.next()
        except TimeoutError:
            return True
        finally:
            self._socket.settimeout(LIMIT_SECONDS)
        return False

    def close(self) -> None:
        self._socket.close()


@contextmanager
def managed(
    workdir: Path,
    monkeypatch: pytest.MonkeyPatch,
    notify: str,
    watchdog: float = 0,
    address: str | None = None,
) -> Iterator[tuple[Daemon, Manager]]:
    manager = Manager(notify)
    monkeypatch.setenv("NOTIFY_SOCKET", notify)
    if watchdog:
        monkeypatch.setenv("WATCHDOG_USEC", str(round(watchdog * 1e6)))
    daemon = Daemon(workdir, "node-1", address or f"127.0.0.1:{free_ports(1)[0]}")
    with closing(manager), Cluster([daemon]):
        daemon.start()
        yield daemon, manager


@pytest.mark.parametrize("abstract", [False, True])
def test_ready_and_stopping(workdir: Path, monkeypatch: pytest.MonkeyPatch, abstract: bool) -> None:
    """The daemon is ready once it answers and listens, even before it is added to a cluster."""
    address = f"@nefia-{os.getpid()}" if abstract else str(workdir / "notify")
    with managed(workdir, monkeypatch, address) as (daemon, manager):
        assert manager.next() == "READY=1"
        assert daemon.status()["state"] == "Uninitialized"
        host, port = daemon.address.rsplit(":", 1)
        socket.create_connection((host, int(port)), 5.0).close()
        assert daemon.stop() == 0
        assert [manager.next(), manager.next()] == ["STOPPING=1", "EXTEND_TIMEOUT_USEC=20000000"]


def test_a_port_that_is_taken_is_waited_for(workdir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The same holds for an address that comes up late. The manager, the log and clients are
    told.
    """
    taken = socket.create_server(("127.0.0.1", 0))
    address = f"127.0.0.1:{taken.getsockname()[1]}"
    with managed(workdir, monkeypatch, str(workdir / "notify"), address=address) as (
        daemon,
        manager,
    ):
        why = f"cluster.bind_addr: cannot listen on {address}: Address already in use"
        assert manager.next() == f"STATUS=Waiting: {why}"
        with pytest.raises(AddressUnavailable, match=why):
            daemon.call("status")
        until(lambda: "address_awaited" in daemon.log_text, "the log has it")
        taken.close()
        assert [manager.next(), manager.next()] == ["STATUS=", "READY=1"]
        assert daemon.status()["state"] == "Uninitialized"


def test_the_watchdog_is_fed_while_the_node_makes_progress(
    workdir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with managed(workdir, monkeypatch, str(workdir / "notify"), WATCHDOG_SECONDS) as (
        daemon,
        manager,
    ):
        assert manager.next() == "READY=1"
        for _ in range(5):
            assert manager.next() == "WATCHDOG=1"
        daemon.pause()
        manager.settle()
        assert manager.is_silent(3 * WATCHDOG_SECONDS)
        daemon.resume()
        assert manager.next() == "WATCHDOG=1"


async def test_without_a_pulse_nothing_is_fed(
    workdir: Path, monkeypatch: pytest.MonkeyPatch, autojump_clock: trio.testing.MockClock
) -> None:
    """An independent timer would keep feeding the watchdog while the node is stuck."""
    manager = Manager(str(workdir / "notify"))
    beats, stuck = [], trio.Event()
    told = ServiceManager({"NOTIFY_SOCKET": manager.address, "WATCHDOG_USEC": "3000000"})

    async def pulse() -> None:
        if trio.current_time() > 10:
            await stuck.wait()
        beats.append(trio.current_time())

    with trio.move_on_after(100):
        await told.feed_watchdog(pulse)
    manager.settle()
    assert manager.received == ["WATCHDOG=1"] * len(beats)
    assert len(beats) == 11, "once a second for ten seconds, then never again"
    manager.close()


@pytest.mark.parametrize(
    "environ",
    [
        {},
        {"NOTIFY_SOCKET": "/x"},
        {"WATCHDOG_USEC": "1000"},
        {"NOTIFY_SOCKET": "/x", "WATCHDOG_USEC": "0"},
        {"NOTIFY_SOCKET": "/x", "WATCHDOG_USEC": "1000", "WATCHDOG_PID": "1"},
    ],
)
async def test_no_watchdog_is_fed_unless_one_is_configured(environ: dict[str, str]) -> None:
    async def pulse() -> None:
        raise AssertionError

    await ServiceManager(environ).feed_watchdog(pulse)


def test_a_missing_manager_does_not_stop_the_daemon(
    workdir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("NOTIFY_SOCKET", str(workdir / "nobody"))
    daemon = Daemon(workdir, "node-1", f"127.0.0.1:{free_ports(1)[0]}")
    with Cluster([daemon]):
        daemon.start()
        daemon.wait_ready()
        assert daemon.stop() == 0


def settings(unit: Path = UNIT) -> dict[str, str]:
    lines = [line for line in unit.read_text().splitlines() if "=" in line and line[0] != "#"]
    return dict(line.split("=", 1) for line in lines)


def test_the_unit_fits_the_daemon(workdir: Path) -> None:
    unit = settings()
    assert unit["Type"] == "notify"
    assert unit["NotifyAccess"] == "main"
    assert parse_duration(unit["TimeoutStopSec"].replace("min", "m")) > STOP_SECONDS
    assert int(unit["RestartPreventExitStatus"]) == EXIT_USAGE
    assert 'kill -HUP "$$MAINPID"' in unit["ExecReload"]
    assert "AF_NETLINK" in unit["RestrictAddressFamilies"]
    assert unit["DeviceAllow"] == "/dev/net/tun rw"
    assert unit["ProtectKernelTunables"] == "no"


def test_the_daemon_sees_the_homes_and_a_service_can_write_there() -> None:
    assert settings(UNIT)["ProtectHome"] == "read-only"
    assert "ProtectHome" not in settings(UNIT.with_name("nefia-guard.service"))


@pytest.mark.parametrize("name", ["nefia.service", "nefia-guard.service"])
@pytest.mark.parametrize(("before", "after"), [(None, 0o700), (0o755, 0o710), (0o710, 0o710)])
def test_a_unit_closes_the_state_directory_but_not_to_admin_group(
    name: str, before: int | None, after: int, tmp_path: Path
) -> None:
    """`tests/trials/test_shipped.py` tries this with systemd."""
    unit, directory = settings(UNIT.with_name(name)), tmp_path / "state"
    assert "StateDirectory" not in unit
    if before is not None:
        directory.mkdir()
        directory.chmod(before)
    command = unit["ExecStartPre"].removeprefix("+").replace("/var/lib/nefia", str(directory))
    subprocess.run(shlex.split(command), umask=int(unit["UMask"], 8), check=True)
    assert directory.stat().st_mode & 0o777 == after


def test_the_guard_may_raise_its_priority() -> None:
    """`tests/trials/test_shipped.py` checks that it does."""
    unit = settings(UNIT.with_name("nefia-guard.service"))
    assert unit["RestrictRealtime"] == "no"
    assert "CAP_SYS_NICE" in unit["CapabilityBoundingSet"]


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="needs systemd-analyze")
def test_systemd_understands_the_unit(tmp_path: Path) -> None:
    copy = tmp_path / UNIT.name
    copy.write_text(UNIT.read_text().replace("/usr/local/bin/nefia", "/bin/true"))
    done = subprocess.run(["systemd-analyze", "verify", copy], capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, "")


def test_a_wrong_configuration_ends_with_the_status_that_is_not_restarted(workdir: Path) -> None:
    daemon = Daemon(workdir, "node-1", "127.0.0.1:1")
    daemon.config.write_text("cluster: {enabled: true, node-id: x}")
    assert daemon.cli("daemon").returncode == EXIT_USAGE
    until(lambda: not daemon.socket.exists(), "nothing was started")
