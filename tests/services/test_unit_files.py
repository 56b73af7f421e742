"""What a reload does when a service's `files` change, or when a unit leaves the services."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import pytest
import trio
from attrs import evolve
from structlog.testing import capture_logs

from nefia.base.clock import TrioNodeClock
from nefia.base.errors import ServiceFailed
from nefia.config.schema.services import CommandConfig
from nefia.config.schema.systemd import SystemdConfig
from nefia.services import systemd_units
from nefia.services.guarded.external_service import (
    ExternalService,
    ProgramService,
    UnitService,
)
from nefia.services.interface import Tenure
from tests.waiting import eventually


class Systemd:
    def __init__(self) -> None:
        self.shown = {"Id": "a.service", "ActiveState": "active", "CanReload": "yes"}
        self.reloads = 0
        self.error = ""

    async def __call__(self, verb: str, *arguments: str) -> str:
        self.reloads += verb == "reload"
        if verb == "reload" and self.error:
            raise ServiceFailed(self.error)
        return "\n".join(f"{name}={value}" for name, value in self.shown.items())


@pytest.fixture
def systemd(drop_ins: None, monkeypatch: pytest.MonkeyPatch) -> Systemd:
    monkeypatch.setattr(systemd_units, "systemctl", fake := Systemd())
    return fake


@pytest.fixture
def file(tmp_path: Path) -> Path:
    (tmp_path / "a.cfg").write_text("one")
    return tmp_path / "a.cfg"


async def started(kind: type[ExternalService], config) -> ExternalService:
    async def nothing(*arguments: object) -> tuple[()]:
        return ()

    units = SimpleNamespace(prepare=nothing)
    guard = SimpleNamespace(started={}, services={}, ask=nothing, send=id, units=units)
    service = kind(config, guard)
    await service.start(Tenure("node-1", "cluster", 1, "a test"))
    return service


async def unit_with(*files: Path) -> ExternalService:
    config = SystemdConfig(name="a", unit="a.service", files=tuple(map(str, files)))
    return await started(UnitService, config)


async def test_a_unit_is_reloaded_once_for_each_change(systemd: Systemd, file: Path) -> None:
    unit = await unit_with(file)
    for reloads, change in enumerate(
        (str, lambda: file.write_text("2"), lambda: file.chmod(0o400))
    ):
        change()
        assert await unit.refresh()
        assert await unit.refresh()
        assert systemd.reloads == reloads


async def test_what_cannot_reload_is_restarted(systemd: Systemd, file: Path) -> None:
    systemd.shown["CanReload"] = "no"
    command = CommandConfig(name="a", run=("true",), files=(str(file),))
    services = await unit_with(file), await started(ProgramService, command)
    assert [await each.refresh() for each in services] == [True, True]
    await trio.Path(file).write_text("two")
    assert [await each.refresh() for each in services] == [False, False]


async def test_a_failed_reload_is_a_warning_until_one_succeeds(systemd: Systemd, file: Path):
    unit = await unit_with(file)
    await trio.Path(file).write_text("two")
    systemd.error = "it failed"
    with pytest.raises(ServiceFailed):
        await unit.refresh()
    assert "may still use its old files" in unit.status().warning
    systemd.error = ""
    assert await unit.refresh()
    assert not unit.status().warning


async def test_another_list_of_files_needs_no_restart(systemd: Systemd, file: Path) -> None:
    unit = await unit_with()
    for files in ((str(file),), ()):
        assert unit.adopt(evolve(unit.config, files=files, validate=("true",)))
        assert await unit.refresh()
        assert systemd.reloads == 1
    assert not unit.adopt(evolve(unit.config, unit="b.service"))


async def test_a_changed_unit_file_is_named_until_systemd_has_read_it(systemd, tmp_path):
    units = systemd_units.Units(tmp_path, lambda: {"a.service"}, lambda: {"a.service"})
    systemd.shown["NeedDaemonReload"] = "yes"
    await units.update()
    assert [each.code() for each in units.remarks()] == ["unit_file_changed"]
    systemd.shown["NeedDaemonReload"] = "no"
    await units.update()
    assert not units.remarks()


async def test_a_unit_that_loses_its_gate_is_named_while_it_is_enabled(systemd, tmp_path, nursery):
    systemd.shown["UnitFileState"] = "enabled"
    systemd_units.write_gates(tmp_path, ["a.service"])
    assert systemd_units.leaving(tmp_path, [SystemdConfig(name="a", unit="a.service")]) == []
    [warning] = systemd_units.leaving(tmp_path, [])
    assert "systemctl disable a.service" in warning
    units = systemd_units.Units(tmp_path, set, set)
    with capture_logs() as logs:
        await units.update()
    assert [each["meaning"] for each in logs] == [warning]
    await units._forget_disabled()
    assert "starts on this node at the next boot" in str(*units.remarks())
    systemd.shown["UnitFileState"] = "disabled"
    nursery.start_soon(units.run, TrioNodeClock())
    await eventually(lambda: not units.remarks())


@pytest.mark.parametrize(
    ("run", "keys", "gets_state_dir"),
    [
        ("nefia queue work -- job", {}, True),
        ("nefia queue work -- job --config job.yaml", {}, True),
        ("nefia --config other.yaml queue work -- job", {}, False),
        ("nefia queue work --config=other.yaml -- job", {}, False),
        ("nefia queue work -- job", {"env": (("NEFIA_CONFIG", "other.yaml"),)}, False),
        ("python3 worker.py", {}, False),
        ("python3 worker.py --config its-own.yaml", {"finishes_jobs": True}, True),
        ("python3 worker.py", {"finishes_jobs": True, "env": (("NEFIA_CONFIG", "a"),)}, False),
    ],
)
async def test_a_worker_gets_the_state_directory_unless_it_names_a_file(run, keys, gets_state_dir):
    starts = []

    async def ask(make) -> str:
        starts.append(make(1))
        return ""

    guard = SimpleNamespace(started={}, services={}, remains={}, ask=ask, send=id, state_dir=Path())
    config = CommandConfig(name="a", run=tuple(run.split()), **keys)
    await ExternalService(config, guard).start(Tenure("node-1", "cluster", 1, "a test"))
    assert ("NEFIA_STATE_DIR" in starts[0].environment) == gets_state_dir
