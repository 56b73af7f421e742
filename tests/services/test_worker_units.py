"""Units with `finishes_jobs`. tests/trials/programs/ runs real ones."""

import signal
import subprocess
import sys

import pytest
import trio.testing

from nefia.api.remarks.workers import WorkerBehindShell
from nefia.config.schema.systemd import SystemdConfig
from nefia.guard.kinds.systemd import plan_of
from nefia.services import systemd_units, worker_units

UNIT = "jobs.service"
ENDED = 1 << 30
"""A PID that no process has."""


def worker(stop_timeout=600):
    return SystemdConfig(name="jobs", unit=UNIT, finishes_jobs=True, stop_timeout=stop_timeout)


class Systemd:
    """Has one unit, and reads its drop-in only at a `daemon-reload`."""

    def __init__(self):
        self.own_timeout = "1min 30s"
        self.drop_in = ""
        self.reloads = 0
        self.kills = 0
        self.state = {"ActiveState": "inactive"}

    @property
    def timeout(self):
        _, is_set, seconds = self.drop_in.partition("TimeoutStopSec=")
        return f"{seconds.strip()}s" if is_set else self.own_timeout

    async def __call__(self, verb, *arguments):
        if verb == "daemon-reload":
            self.reloads += 1
            self.drop_in = (systemd_units.DROP_INS / f"{UNIT}.d/zz-nefia.conf").read_text()
        if verb == "kill":
            self.kills += 1
        shown = {
            "Id": UNIT,
            "LoadState": "loaded",
            **self.state,
            "Type": "simple",
            "ExecCondition": systemd_units.GATES if self.drop_in else "",
            "TimeoutStopUSec": self.timeout,
        }
        return "\n".join(f"{name}={value}" for name, value in shown.items())


@pytest.fixture
def systemd(drop_ins, monkeypatch):
    monkeypatch.setattr(systemd_units, "systemctl", fake := Systemd())
    return fake


async def polled(state_dir, *services):
    """Return a daemon's units after a few polls."""
    units = systemd_units.Units(
        state_dir, lambda: {UNIT}, set, lambda: worker_units.stop_seconds(services)
    )
    for _ in range(4):
        await units.update()
    return units


@pytest.mark.parametrize(
    ("own", "in_force"),
    [("1min 30s", "601s"), ("500ms", "601s"), ("1h", "1h"), ("infinity", "infinity")],
)
async def test_the_drop_in_raises_the_timeout_and_never_lowers_it(systemd, tmp_path, own, in_force):
    systemd.own_timeout = own
    await polled(tmp_path, worker())
    assert systemd.timeout == in_force
    assert systemd.reloads == 1


async def test_the_timeout_follows_the_configuration(systemd, tmp_path):
    await polled(tmp_path, worker(300), worker(600))
    assert systemd.timeout == "601s", "a replaced worker's job has the old stop_timeout"
    await polled(tmp_path, worker(300))
    assert systemd.timeout == "301s"
    await polled(tmp_path, SystemdConfig(name="jobs", unit=UNIT, stop_timeout=300))
    assert systemd.timeout == systemd.own_timeout


async def test_a_timeout_that_systemd_has_not_read_is_put_in_force(systemd, tmp_path):
    await polled(tmp_path)
    systemd_units.write_gates(tmp_path, [UNIT], stop_seconds={UNIT: 601})
    await polled(tmp_path, worker())
    assert systemd.timeout == "601s"


def test_the_timeout_stays_while_systemd_does_not_answer(drop_ins, tmp_path):
    systemd_units.write_gates(tmp_path, [UNIT], stop_seconds={UNIT: 601})
    assert not systemd_units.write_gates(tmp_path, [UNIT])


@pytest.mark.parametrize(
    ("exit_kind", "result", "sub_state", "is_killed"),
    [
        (2, "signal", "stop-sigterm", True),
        (2, "signal", "final-sigterm", True),
        (2, "signal", "stop-post", False),
        (0, "exit-code", "stop-sigterm", False),
        (0, "success", "stop-sigterm", False),
    ],
    ids=["crash", "after ExecStopPost", "ExecStopPost", "failed ExecStop", "systemctl restart"],
)
async def test_what_a_crash_has_left_does_not_get_the_raised_timeout(
    systemd, tmp_path, nursery, exit_kind, result, sub_state, is_killed
):
    units = await polled(tmp_path, worker())
    systemd.state = {"ExecMainCode": exit_kind, "Result": result, "SubState": sub_state}
    systemd.state["ActiveState"] = "deactivating"
    await units.update()
    assert not systemd.kills, "nothing watches a unit during its planned stop"

    nursery.start_soon(units.end_of, UNIT)
    await trio.testing.wait_all_tasks_blocked()
    await units.update()

    assert systemd.kills == is_killed


@pytest.mark.parametrize(
    ("first_line", "state", "is_named"),
    [
        ("#!/bin/sh", "active", True),
        ("#!/bin/sh", "activating", False),
        (f"#!{sys.executable}", "active", False),
    ],
)
async def test_a_shell_as_the_main_process_is_named(systemd, tmp_path, first_line, state, is_named):
    script = tmp_path / "start"
    script.write_text(f"{first_line}\n{'echo; read line' if '/sh' in first_line else 'input(0)'}\n")
    script.chmod(0o755)
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.DEVNULL}
    with subprocess.Popen([script], **pipes) as main:  # noqa: ASYNC220
        main.stdout.read(1)
        systemd.state = {"ActiveState": state, "MainPID": main.pid}
        expected = [WorkerBehindShell(UNIT)] if is_named else []
        assert (await polled(tmp_path, worker())).remarks() == expected
        assert (await polled(tmp_path)).remarks() == [], "any other unit is stopped by systemd"


@pytest.mark.parametrize(
    ("main_pid", "kill_signal", "exec_stop", "sent"),
    [
        (ENDED, signal.SIGINT, "", "2"),
        (ENDED, signal.SIGINT, "/bin/kill", "2"),
        (ENDED, signal.SIGQUIT, "", "3"),
        (ENDED, signal.SIGQUIT, "/bin/kill", "SIGTERM"),
        (ENDED, signal.SIGKILL, "", "SIGTERM"),
        (ENDED, signal.SIGCONT, "", "SIGTERM"),
        (0, signal.SIGTERM, "", ""),
    ],
)
def test_the_main_process_gets_the_units_signal(tmp_path, main_pid, kill_signal, exec_stop, sent):
    systemctl = tmp_path / "systemctl"
    systemctl.write_text(f"""#!/bin/sh
        case $2 in
            *MainPID*) echo MainPID={main_pid}; echo KillSignal={kill_signal:d} ;;
            *ExecStop) echo {exec_stop} ;;
            *) echo "$@" ;;
        esac
    """)
    systemctl.chmod(0o755)
    _, finish, *_ = plan_of(worker(), {}, ()).stop

    asked = subprocess.check_output(finish.argv, env={"PATH": f"{tmp_path}:/bin"}, text=True)

    kill = f"--no-ask-password kill --kill-who=main --signal={sent} {UNIT}\n"
    assert asked == (kill if sent else "")
