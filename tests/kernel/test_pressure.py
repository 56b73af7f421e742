"""The shipped units in a slice that runs out of memory, as a container or a small machine does.

It takes the guest, which has the controllers of cgroup v2 and may lower an OOM score. The one node
runs under the guest's own systemd, so it has no site. Of the observer's checks, only that of the
log applies.
"""

import json
import shutil
import subprocess
from pathlib import Path

import pytest

from nefia.client.admin_client import AdminClient
from tests import ROOT
from tests.kernel.unit_machine import DAEMON, GUARD, needs_guest
from tests.lab.observer import TRACEBACK
from tests.processes import lives, memory_kib
from tests.waiting import at_leisure

pytestmark = [needs_guest, pytest.mark.realtime]

UNITS, SLICE = Path("/run/systemd/system"), Path("/sys/fs/cgroup/small.slice")
CONFIG, STATE, ORDERS = Path("/etc/nefia/nefia.yaml"), Path("/var/lib/nefia"), Path("/run/hogs")
HOG_MIB = 24
HOG = f"dd if=/dev/zero bs={HOG_MIB}M count=1 | sleep 15"
HOGS = f"for n in $(seq 14); do {HOG} & sleep 0.2; done; wait"
"""Each is smaller than the daemon, which the OOM killer would therefore choose by itself."""


def systemctl(*arguments):
    return subprocess.check_output(["systemctl", *arguments], text=True)


def main_pids():
    return [int(systemctl("show", "--value", "-pMainPID", unit)) for unit in (DAEMON, GUARD)]


def status():
    with AdminClient(STATE / "admin.sock") as client:
        return client.call("status", timeout=60)


def kills():
    return int(dict(map(str.split, (SLICE / "memory.events").read_text().splitlines()))["oom_kill"])


def when_ordered(who):
    return f"if [ -e {ORDERS}/{who} ]; then {HOGS}; rm {ORDERS}/{who}; fi"


def exhaust(who):
    before = kills()
    if who == "neighbour":
        unit = ("systemd-run", "--wait", "--collect", f"--slice={SLICE.name}")
        subprocess.run([*unit, "-pOOMPolicy=continue", "sh", "-c", HOGS], check=True)
    else:
        (ORDERS / who).touch()
        at_leisure(lambda: not (ORDERS / who).exists(), f"the {who} has ended its hogs")
    assert kills() > before, f"the {who} has not exhausted the memory"


@pytest.fixture(scope="module", autouse=True)
def node():
    address = "127.0.0.1:9700"
    cluster = {"enabled": True, "node_id": "a", "bind_addr": address, "advertise_addr": address}
    service = {
        "name": "app",
        "kind": "command",
        "run": ["sh", "-c", f"while sleep 1; do {when_ordered('service')}; done"],
        "check": ["sh", "-c", when_ordered("check")],
        "check_timeout": "2m",
    }
    for directory in (ORDERS, CONFIG.parent):
        directory.mkdir(exist_ok=True)
    CONFIG.write_text(json.dumps({"cluster": cluster, "services": [service]}))
    (UNITS / SLICE.name).write_text("[Slice]\nMemoryMax=256M\n")
    for name in (DAEMON, GUARD):
        shipped = (ROOT / "packaging" / name).read_text()
        (UNITS / name).write_text(f"{shipped}[Service]\nSlice={SLICE.name}\n")
    subprocess.run(["nefia", "cluster", "init"], check=True)
    systemctl("daemon-reload")
    systemctl("start", DAEMON)
    at_leisure(lambda: status()["services"][0]["state"] == "running", "the service runs")
    yield
    systemctl("stop", DAEMON, GUARD)
    for name in (DAEMON, GUARD, SLICE.name):
        (UNITS / name).unlink()
    for directory in (ORDERS, CONFIG.parent, STATE):
        shutil.rmtree(directory)
    log = subprocess.check_output(["journalctl", "-u", DAEMON, "-u", GUARD], text=True)
    assert not TRACEBACK.search(log), log


def test_the_kernel_has_the_units_settings():
    assert {(SLICE / unit / "cpu.weight").read_text() for unit in (DAEMON, GUARD)} == {"1000\n"}
    assert (SLICE / DAEMON / "memory.swap.max").read_text() == "0\n"


@pytest.mark.parametrize("who", ["neighbour", "service", "check"])
def test_whoever_exhausts_the_memory_is_killed_before_nefia(who):
    before = main_pids(), status()["term"]
    assert memory_kib(main_pids()[0]) > 2 * HOG_MIB * 1024
    exhaust(who)
    assert (main_pids(), status()["term"]) == before
    assert status()["services"][0]["state"] == "running"


def test_without_its_score_the_daemon_is_killed():
    daemon, _ = main_pids()
    Path(f"/proc/{daemon}/oom_score_adj").write_text("0")
    exhaust("neighbour")
    assert not lives(daemon)
