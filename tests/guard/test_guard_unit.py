"""The guard as a systemd unit: `nefia guard`, and the two unit files."""

import json
import os
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from nefia.base.errors import EXIT_USAGE
from nefia.base.text import parse_duration
from nefia.config.schema.services import AddressConfig
from nefia.guard.ipc import (
    MAX_LEASE_SECONDS,
    MAX_MESSAGE_BYTES,
    PREDECESSOR_TIMEOUT_SECONDS,
    SOCKET_NAME,
    Begin,
    Configure,
    Over,
    Start,
    decode_from_guard,
    encode,
)
from nefia.guard.kinds.factory import to_section
from nefia.linux.syscalls import boottime
from nefia.services.guard_client.client import UNIT_ONLY
from tests import ROOT
from tests.lab.hosts import Host, needs_hosts
from tests.waiting import LIMIT_SECONDS, until

pytestmark = pytest.mark.realtime

PACKAGING = ROOT / "packaging"


def unit(name: str) -> dict[str, str]:
    lines = (PACKAGING / name).read_text().splitlines()
    settings = [line for line in lines if "=" in line and not line.startswith("#")]
    return dict(line.split("=", 1) for line in settings)


def command(tmp_path: Path, services: list[dict[str, object]]) -> list[str]:
    config = tmp_path / "nefia.yaml"
    config.write_text(json.dumps({"services": services}))
    options = ["--config", str(config), "--state-dir", str(tmp_path / "state")]
    return [sys.executable, "-m", "nefia", *options, "guard"]


def test_it_is_ready_once_it_listens(tmp_path: Path) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(str(tmp_path / "notify"))
        manager.settimeout(LIMIT_SECONDS)
        services: list[dict[str, object]] = [{"name": "app", "kind": "command", "run": ["true"]}]
        guard = subprocess.Popen(
            command(tmp_path, services),
            env={**os.environ, "NOTIFY_SOCKET": str(tmp_path / "notify")},
            stderr=subprocess.PIPE,
        )
        with guard:
            assert manager.recv(100) == b"READY=1"
            assert (tmp_path / "state" / SOCKET_NAME).is_socket()
            guard.send_signal(signal.SIGTERM)
            assert guard.wait(LIMIT_SECONDS) == 0


def test_a_wrong_configuration_ends_with_the_status_that_is_not_restarted(tmp_path: Path) -> None:
    wrong: list[dict[str, object]] = [{"name": "app", "kind": "command"}]
    done = subprocess.run(command(tmp_path, wrong), capture_output=True, text=True)
    assert (
        done.returncode
        == EXIT_USAGE
        == int(unit("nefia-guard.service")["RestartPreventExitStatus"])
    )
    assert "Traceback" not in done.stderr


@needs_hosts
def test_a_restart_cleans_up_even_if_the_file_has_become_invalid(tmp_path: Path) -> None:
    """Otherwise a killed guard's address would stay, beside the next leader's."""
    left = "10.99.0.10/24"
    argv = command(tmp_path, [{"name": "a", "kind": "address", "address": left, "interface": "lo"}])

    start = Start(2, to_section(AddressConfig(name="a", address=left, interface="lo")), {})

    @contextmanager
    def killed_afterwards(host: Host) -> Iterator[subprocess.Popen[str]]:
        with host.start("env", f"RUNTIME_DIRECTORY={tmp_path}", *argv) as guard:
            try:
                yield guard
            finally:
                guard.kill()

    with Host() as host, socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as daemon:
        with killed_afterwards(host):
            path = str(tmp_path / "state" / SOCKET_NAME)
            until(lambda: daemon.connect_ex(path) == 0, "it listens")
            daemon.send(encode(Configure(0, [])))
            while not isinstance(decode_from_guard(daemon.recv(MAX_MESSAGE_BYTES)), Over):
                pass
            # The lease is long, so that the address does not expire while the test waits.
            daemon.send(encode(Begin(1, 1, boottime() + MAX_LEASE_SECONDS - 1, 0.5)))
            daemon.send(encode(start))
            until(lambda: left in host.run("ip", "address"), "it is there")
        (tmp_path / "nefia.yaml").write_text("half: [")
        assert left in host.run("ip", "address")
        with killed_afterwards(host) as guard:
            until(lambda: guard.poll() or left not in host.run("ip", "address"), "it is gone")
            assert guard.poll() is None
    assert unit("nefia-guard.service")["RuntimeDirectoryPreserve"] == "restart"


def test_the_units_fit_together() -> None:
    daemon, guard = unit("nefia.service"), unit("nefia-guard.service")
    for order in ("Wants", "After"):
        assert "nefia-guard.service" in daemon[order].split()
    assert "Requires" not in daemon
    assert daemon["Environment"] == f"{UNIT_ONLY}=unit"
    assert guard["Type"] == "notify"
    assert guard["KillMode"] == "mixed"
    assert guard["LimitMEMLOCK"] == "infinity"
    assert (
        parse_duration(guard["TimeoutStartSec"].replace("min", "m")) > PREDECESSOR_TIMEOUT_SECONDS
    )
    assert "CAP_IPC_LOCK" in guard["CapabilityBoundingSet"].split()


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="needs systemd-analyze")
def test_systemd_understands_them(tmp_path: Path) -> None:
    names = ("nefia.service", "nefia-guard.service", "nefia-stop-order.service")
    copies = [tmp_path / name for name in names]
    for copy in copies:
        text = (PACKAGING / copy.name).read_text()
        copy.write_text(text.replace("/usr/local/bin/nefia", "/bin/true"))
    done = subprocess.run(["systemd-analyze", "verify", *copies], capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, "")
