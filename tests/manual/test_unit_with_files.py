"""The example of docs/guides/files.md, on a real systemd. The trial of files has HAProxy."""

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
from tests.waiting import until

pytestmark = [pytest.mark.end_to_end, pytest.mark.netns]


@needs(*TOOLS, "systemctl", "systemd-run", "dbus-daemon", "flock")
def test_an_edited_file_reloads_its_unit(tmp_path: Path) -> None:
    [example] = blocks("docs/guides/files.md")
    units, etc, served = tmp_path / "units", tmp_path / "haproxy", tmp_path / "served"
    units.mkdir()
    (etc / "errors").mkdir(parents=True)
    (etc / "haproxy.cfg").write_text("old")
    (units / "haproxy.service").write_text(
        f"[Service]\nExecStart=/bin/sleep 1000\nExecReload=/bin/cp {etc}/haproxy.cfg {served}\n"
    )
    with Systemd(units) as machine:
        subprocess.run([*machine.prefix, "mount", "--bind", units, DROP_INS], check=True)
        daemon = Daemon(tmp_path, "node-1", "127.0.0.1:9700", prefix=machine.prefix, raft=PATIENT)
        values = YAML(typ="safe").load(example.text.replace("/etc/haproxy", str(etc)))
        daemon.config.write_text(json.dumps(json.loads(daemon.config.read_text()) | values))
        with Cluster([daemon]) as cluster:
            cluster.form()
            until(
                lambda: daemon.call("service_list")["services"][0]["state"] == "running",
                "the unit runs",
            )
            invocation = machine.systemctl("show", "haproxy", "-PInvocationID")
            (etc / "haproxy.cfg").write_text("new")
            os.kill(only_child(daemon.pid), signal.SIGHUP)
            until(lambda: served.exists() and served.read_text() == "new", "the unit has reloaded")
            assert machine.systemctl("show", "haproxy", "-PInvocationID") == invocation
