"""`kind: systemd` as far as it needs no systemd. tests/trials/units/ tries it with one."""

import json
import re
import shlex
import shutil
import subprocess
from pathlib import Path

import pytest

from nefia.base.clock import TrioNodeClock
from nefia.base.errors import InvalidConfiguration, ServiceFailed
from nefia.config import load
from nefia.config.schema.systemd import SystemdConfig
from nefia.guard.kinds import systemd
from nefia.guard.plan import Do
from nefia.services import systemd_units
from tests.waiting import eventually, until


@pytest.fixture(autouse=True)
def _places(tmp_path: Path, drop_ins: None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(systemd_units, "GATES", tmp_path / "gates")
    monkeypatch.setattr(systemd, "GATES", tmp_path / "gates")
    monkeypatch.setattr(systemd._Unit, "_find_cgroup", lambda self: None)


def loaded(tmp_path: Path, *services: dict) -> tuple:
    path = tmp_path / "nefia.yaml"
    named = [
        {"name": f"s{n}", "kind": "systemd", "accept_local_data": []} | each
        for n, each in enumerate(services)
    ]
    path.write_text(json.dumps({"services": named}))
    return load(path, state_dir=tmp_path, environ={}, is_root=False).services


@pytest.mark.parametrize(
    ("written", "unit"),
    [("nginx", "nginx.service"), ("php8.2-fpm", "php8.2-fpm.service"), (r"a@b\x2dc.service",) * 2],
)
def test_unit_names(tmp_path: Path, written: str, unit: str) -> None:
    assert loaded(tmp_path, {"unit": written})[0].unit == unit


@pytest.mark.parametrize(
    ("services", "said"),
    [
        ([{"unit": "../x"}], "is not a unit's name"),
        ([{"unit": "--all"}], "is not a unit's name"),
        ([{"unit": "ssh*"}], "is not a unit's name"),
        ([{"unit": "ssh.socket"}], "is not a service unit"),
        ([{"unit": "report.timer"}], "is a timer, .* follow docs/guides/scheduled-jobs.md"),
        ([{"unit": "getty@.service"}], "is a template"),
        ([{"unit": "nefia-guard"}], "nefia's own unit"),
        ([{"unit": "a"}, {"unit": "a.service"}], "is already used by services"),
        ([{"unit": "a", "env": {"A-B": "c"}}], "is not a variable's name"),
        ([{"unit": "a", "env": {"NEFIA_TERM": "1"}}], "is set by nefia"),
    ],
)
def test_mistakes(tmp_path: Path, services: list[dict], said: str) -> None:
    with pytest.raises(InvalidConfiguration, match=said):
        loaded(tmp_path, *services)


@pytest.mark.skipif(shutil.which("flock") is None, reason="needs flock")
def test_the_gate_is_open_only_while_the_guard_holds_it(tmp_path: Path) -> None:
    line = (
        systemd_units.drop_in(tmp_path, "a.service").partition("ExecCondition=+")[2].splitlines()[0]
    )
    condition = shlex.split(line.replace("$$", "$").replace("%n", "a.service"))

    def is_open() -> bool:
        return (
            subprocess.run(condition, capture_output=True, env={"PATH": "/venv/bin"}).returncode
            == 0
        )

    plan = systemd.plan_of(SystemdConfig(name="a", unit="a.service"), {}, ())
    assert not is_open()
    for end in (lambda: perform(plan.stop), plan.fence):
        perform(plan.start)
        assert is_open()
        end()
        assert not is_open()
        plan.fence()
        perform(plan.after)
        assert not list((tmp_path / "gates").iterdir())


def perform(steps) -> None:
    for step in steps:
        if isinstance(step, Do):
            step.action()


def test_a_guard_leaves_alone_the_unit_that_another_runs(tmp_path: Path) -> None:
    config = SystemdConfig(name="a", unit="a.service")
    plan = systemd.plan_of(config, {}, ())
    for steps in (plan.start, plan.stop):
        perform(steps)
        assert not list(systemd.removal_of(config.unit).leftovers)
    plan.fence()  # The lock is free, as after the guard's death.
    assert "stop" in next(iter(systemd.removal_of(config.unit).leftovers)).argv


@pytest.mark.skipif(shutil.which("flock") is None, reason="needs flock")
def test_the_fence_unit_kills_the_cgroup_once_the_lock_is_free(tmp_path: Path) -> None:
    name = r"a@b\x2dc.service"
    switch = tmp_path / "system.slice/system-a.slice" / name / "cgroup.kill"
    switch.parent.mkdir(parents=True)
    switch.touch()
    plan = systemd.plan_of(SystemdConfig(name="a", unit=name), {}, ())
    perform(plan.start)
    script = (tmp_path / "gates" / f"{name}.kill").read_text()
    argv = ["sh", "-c", script.replace("/sys/fs/cgroup", str(tmp_path)), "sh", "wait"]
    with subprocess.Popen(argv) as waiting:
        try:
            blocked = rf"-> FLOCK .*:{(tmp_path / 'gates' / name).stat().st_ino} "
            until(lambda: re.search(blocked, Path("/proc/locks").read_text()), "it waits")
            assert waiting.poll() is None
            assert switch.read_text() == ""
        finally:
            plan.fence()
    assert switch.read_text() == "1\n"


def test_the_operators_directory_keeps_its_mode(tmp_path: Path) -> None:
    directory = tmp_path / "etc/a.service.d"
    directory.mkdir(mode=0o700)
    systemd_units.write_gates(tmp_path, ["a.service"])
    assert directory.stat().st_mode & 0o777 == 0o700


async def test_a_unit_belongs_to_one_daemon(tmp_path: Path) -> None:
    first, second = tmp_path / "first", tmp_path / "second"
    for state_dir in (first, second):
        state_dir.mkdir()
    assert systemd_units.write_gates(first, ["a.service"])
    assert not systemd_units.write_gates(second, ["a.service"])
    with pytest.raises(ServiceFailed, match=f"belongs to the nefia of {first}"):
        await systemd_units.Units(second, set, set).prepare("a.service")
    first.rmdir()
    assert systemd_units.write_gates(second, ["a.service"])


def test_a_daemon_removes_only_its_own_drop_ins(tmp_path: Path) -> None:
    ours, theirs, etc = tmp_path / "ours", tmp_path / "theirs", tmp_path / "etc"
    assert systemd_units.write_gates(ours, ["a.service", "b.service"]) == {"a.service", "b.service"}
    assert systemd_units.write_gates(theirs, ["c.service"]) == {"c.service"}
    assert not systemd_units.write_gates(ours, ["a.service", "b.service"])
    (etc / "b.service.d/override.conf").touch()
    assert systemd_units.write_gates(ours, []) == {"a.service", "b.service"}
    assert sorted(str(path.relative_to(etc)) for path in etc.rglob("*")) == [
        "b.service.d",
        "b.service.d/override.conf",
        "c.service.d",
        "c.service.d/zz-nefia.conf",
    ]


@pytest.mark.parametrize(
    ("shown", "said"),
    [
        ("Id=a.service\nLoadState=not-found", "is not installed"),
        ("Id=b.service\nLoadState=loaded", "is an alias; write unit: b.service"),
        ("Id=a.service\nLoadState=loaded\nType=oneshot", "needs RemainAfterExit=yes"),
        ("Id=a.service\nLoadState=loaded\nType=oneshot\nTriggeredBy=a.timer", "job of a.timer"),
        ("Id=a.service\nLoadState=loaded", "a drop-in resets ExecCondition="),
    ],
)
async def test_a_unit_without_a_working_gate_is_not_started(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, shown: str, said: str
) -> None:
    async def systemctl(*arguments: str) -> str:
        return shown

    monkeypatch.setattr(systemd_units, "systemctl", systemctl)
    with pytest.raises(ServiceFailed, match=said):
        await systemd_units.Units(tmp_path, set, lambda: {"a.service"}).prepare("a.service")


@pytest.mark.parametrize(("paths", "is_named"), [("zz-nefia.conf zzz.conf", True), ("", False)])
async def test_a_standby_notices_a_gate_that_is_reset(monkeypatch, paths, is_named) -> None:
    """Before the daemon has written its drop-in, the missing gate is no fault."""

    async def systemctl(*arguments: str) -> str:
        return f"Id=a.service\nLoadState=loaded\nDropInPaths={paths}"

    monkeypatch.setattr(systemd_units, "systemctl", systemctl)
    assert (
        "must not start on this node" in await systemd_units.why_cannot_run(["a.service"])
    ) == is_named


@pytest.mark.parametrize("is_leader", [False, True])
async def test_a_unit_whose_gate_is_reset_is_stopped_and_refused(
    tmp_path, monkeypatch, nursery, is_leader
) -> None:
    """On the leader it goes on until the switchover, since its fence unit still ends it."""
    condition, stopped = "", []

    async def systemctl(verb: str, *arguments: str) -> str:
        if verb == "stop":
            stopped.append(arguments[-1])
        shown = "Id=a.service\nLoadState=loaded\nActiveState=active\nDropInPaths=zz-nefia.conf"
        return f"{shown}\nExecCondition={condition}"

    def is_refused() -> bool:
        text = systemd_units.gated_units(tmp_path).get("a.service", "")
        return f"\nRequires={systemd_units.MISSING_UNIT}\n[Service]" in text

    monkeypatch.setattr(systemd_units, "systemctl", systemctl)
    started = {"a.service"} if is_leader else set()
    units = systemd_units.Units(tmp_path, lambda: {"a.service"}, lambda: started)
    nursery.start_soon(units.run, TrioNodeClock())
    await eventually(is_refused)
    assert set(stopped) == {"a.service"} - started
    condition = str(systemd_units.GATES)
    units.reconfigured()
    await eventually(lambda: not is_refused())


@pytest.mark.parametrize(
    ("state", "mode"), [("running", "replace"), ("stopping", "ignore-dependencies")]
)
def test_only_nefia_ends_the_units_wait_at_a_shutdown(tmp_path: Path, state: str, mode: str):
    assert "\nBefore=nefia-stop-order.service\n" in systemd_units.drop_in(tmp_path, "a.service")
    systemctl = tmp_path / "systemctl"
    systemctl.write_text(f'#!/bin/sh\n[ $# = 1 ] && echo {state} || echo "$*"\n')
    systemctl.chmod(0o700)
    stop = systemd.plan_of(SystemdConfig(name="a", unit="a.service"), {}, ()).stop[1]
    asked = subprocess.check_output(stop.argv, env={"PATH": f"{tmp_path}:/bin"}, text=True)
    assert asked.endswith(f"stop --job-mode={mode} a.service\n")
