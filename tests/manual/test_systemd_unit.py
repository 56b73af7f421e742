"""The example of docs/guides/systemd-units.md, on a real daemon and a real systemd."""

import json
import os
import signal
import subprocess
from pathlib import Path

import pytest
from ruamel.yaml import YAML

from nefia.services.systemd_units import DROP_INS
from tests.lab.cluster import Cluster
from tests.lab.daemon import PATIENT, Daemon
from tests.lab.hosts import TOOLS, needs
from tests.lab.systemd import Systemd, only_child
from tests.manual.pages import blocks
from tests.services.real_guard import guard_of
from tests.waiting import until

pytestmark = [pytest.mark.end_to_end, pytest.mark.netns]


@needs(*TOOLS, "systemctl", "systemd-run", "dbus-daemon", "flock")
def test_a_systemd_unit(tmp_path: Path) -> None:
    """The daemon is started by hand here. tests/trials/units.py uses the shipped units."""
    [example] = blocks("docs/guides/systemd-units.md")
    units = tmp_path / "units"
    units.mkdir()
    (units / "nginx.service").write_text("[Service]\nExecStart=/bin/sleep 1000\n")
    with Systemd(units) as machine:
        subprocess.run([*machine.prefix, "mount", "--bind", units, DROP_INS], check=True)
        daemon = Daemon(tmp_path, "node-1", "127.0.0.1:9700", prefix=machine.prefix, raft=PATIENT)
        values = json.loads(daemon.config.read_text())
        values |= YAML(typ="safe").load(example.text)
        daemon.config.write_text(json.dumps(values))

        def invocation() -> str:
            """Return the unit's invocation id, or "" if it is not active."""
            shown = machine.systemctl("show", "nginx", "-PActiveState", "-PInvocationID")
            state, _, number = shown.partition("\n")
            return number if state == "active" else ""

        with Cluster([daemon]) as cluster:
            cluster.form()
            first = until(invocation, "the unit runs")
            machine.systemctl("kill", "--signal=KILL", "nginx")
            second = until(
                lambda: invocation() not in ("", first) and invocation(), "it runs again"
            )
            assert daemon.cli("service", "restart", "web").returncode == 0
            until(lambda: invocation() not in {"", first, second}, "it was stopped and started")
            pid = only_child(daemon.pid)
            os.kill(pid, signal.SIGSTOP)
            os.kill(guard_of(daemon.state_dir), signal.SIGKILL)
            until(lambda: not invocation(), "it ends with the guard")
            os.kill(pid, signal.SIGKILL)
        machine.systemctl("start", "nginx")
        assert not invocation(), "it cannot be started by hand"
