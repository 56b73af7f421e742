"""What a reload does when a service's `files` change, or when a unit leaves the services."""

from pathlib import Path
from types import SimpleNamespace

import pytest
import trio
from attrs import evolve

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


async def started(kind: type[ExternalService], config, *others) -> ExternalService:
    async def nothing(*arguments: object) -> tuple[()]:
        return ()

    async def prepare(unit):
        return systemd_units.Prepared(triggers=(), is_oneshot=False)

    units = SimpleNamespace(prepare=prepare)
    guard = SimpleNamespace(started={}, services={}, ask=nothing, send=id, units=units)
    guard.shares = SimpleNamespace(claim=nothing)
    guard.now = trio.current_time
    guard.applied_files = dict
    guard.configured = [config, *others]
    service = kind(config, guard)
    await service.start(Tenure("node-1", "cluster", 1, "a test"))
    return service


async def unit_with(*files: Path, **keys) -> ExternalService:
    config = SystemdConfig(name="a", unit="a.service", files=tuple(map(str, files)), **keys)
    return await started(UnitService, config)


async def test_changed_files_restart_a_unit_that_could_reload(systemd: Systemd, file: Path):
    unit = await unit_with(file)
    assert await unit.refresh()
    await trio.Path(file).write_text("two")
    assert not await unit.would_reload()
    assert not await unit.refresh()
    assert systemd.reloads == 0


@pytest.mark.parametrize("reload", [False, True])
async def test_a_reload_by_hand_spares_the_restart_only_with_the_key(systemd, file, reload):
    unit = await unit_with(file, reload=reload)
    await trio.Path(file).write_text("two")
    assert await unit.reload() is None
    assert await unit.refresh() == reload
    assert systemd.reloads == 1


async def test_the_push_that_adds_the_key_reloads_already(systemd: Systemd, file: Path) -> None:
    unit = await unit_with(file)
    await trio.Path(file).write_text("two")
    assert unit.adopt(evolve(unit.config, reload=True))
    assert await unit.refresh()
    assert systemd.reloads == 1


async def test_a_unit_is_reloaded_once_for_each_change(systemd: Systemd, file: Path) -> None:
    unit = await unit_with(file, reload=True)
    for reloads, change in enumerate(
        (str, lambda: file.write_text("2"), lambda: file.chmod(0o400))
    ):
        change()
        assert await unit.would_reload() == bool(reloads)
        assert await unit.refresh()
        assert await unit.refresh()
        assert systemd.reloads == reloads


async def test_what_cannot_reload_is_restarted(systemd: Systemd, file: Path) -> None:
    systemd.shown["CanReload"] = "no"
    command = CommandConfig(name="a", run=("true",), files=(str(file),))
    services = await unit_with(file, reload=True), await started(ProgramService, command)
    assert [await each.refresh() for each in services] == [True, True]
    await trio.Path(file).write_text("two")
    assert not await services[0].would_reload()
    assert [await each.refresh() for each in services] == [False, False]


async def test_a_worker_restarts_with_the_files_of_another_service(file: Path) -> None:
    web = CommandConfig(name="web", run=("true",), files=(str(file.parent),))
    config = CommandConfig(name="worker", run=("true",), directory=str(file.parent))
    worker = await started(ProgramService, config, web)
    assert await worker.refresh()
    await trio.Path(file).write_text("two")
    assert not await worker.refresh()


async def test_a_failed_reload_is_a_warning_until_one_succeeds(systemd: Systemd, file: Path):
    unit = await unit_with(file, reload=True)
    await trio.Path(file).write_text("two")
    systemd.error = "it failed"
    with pytest.raises(ServiceFailed):
        await unit.refresh()
    assert "may still use its old files" in unit.status().warning
    systemd.error = ""
    assert await unit.refresh()
    assert not unit.status().warning


async def test_another_list_of_files_needs_no_restart(systemd: Systemd, file: Path) -> None:
    unit = await unit_with(reload=True)
    for files in ((str(file),), ()):
        assert unit.adopt(evolve(unit.config, files=files, validate=("true",)))
        assert await unit.refresh()
        assert systemd.reloads == 1
    assert not unit.adopt(evolve(unit.config, unit="b.service"))


@pytest.mark.parametrize(("kind", "is_needed"), [("oneshot", True), ("notify", False), ("", False)])
async def test_a_unit_counts_as_a_oneshot_until_systemd_has_shown_its_type(
    systemd, tmp_path, kind, is_needed
):
    units = systemd_units.Units(tmp_path, lambda: {"a.service"}, lambda: {"a.service"})
    assert units.may_be_oneshot("a.service")
    systemd.shown["Type"] = kind
    await units.update()
    assert units.may_be_oneshot("a.service") == is_needed


async def test_a_changed_unit_file_is_named_until_systemd_has_read_it(systemd, tmp_path):
    units = systemd_units.Units(tmp_path, lambda: {"a.service"}, lambda: {"a.service"})
    systemd.shown["NeedDaemonReload"] = "yes"
    await units.update()
    assert [each.code() for each in units.remarks()] == ["unit_file_changed"]
    systemd.shown["NeedDaemonReload"] = "no"
    await units.update()
    assert not units.remarks()


@pytest.mark.parametrize(
    ("own", "starter", "enabled"),
    [
        ("UnitFileState=enabled", "", ("a.service",)),
        ("UnitFileState=generated\nWantedBy=multi-user.target", "", ("a.service",)),
        ("UnitFileState=enabled-runtime\nWantedBy=b.service", "enabled", ("b.service",)),
        ("UnitFileState=static\nTriggeredBy=a.socket", "enabled", ("a.socket",)),
        ("UnitFileState=enabled-runtime\nWantedBy=b.service", "disabled", None),
        ("UnitFileState=static\nTriggeredBy=a.timer", "enabled", None),
        ("UnitFileState=disabled\nRequiredBy=listed.service", "enabled", None),
        ("UnitFileState=disabled", "", None),
    ],
)
async def test_a_unit_that_would_start_at_a_boot_keeps_its_gate(
    drop_ins, tmp_path, monkeypatch, own, starter, enabled
):
    async def systemctl(verb, *arguments):
        shown = {"a.service": own}
        return "\n\n".join(shown.get(it, f"UnitFileState={starter}") for it in arguments[1:])

    monkeypatch.setattr(systemd_units, "systemctl", systemctl)
    systemd_units.write_gates(tmp_path, ["a.service"])
    units = systemd_units.Units(tmp_path, lambda: {"listed.service"}, set)
    await units.update()
    assert ("a.service" in systemd_units.gated_units(tmp_path)) == bool(enabled)
    assert [each.enabled for each in units.remarks()] == ([enabled] if enabled else [])

    own = "UnitFileState=disabled"
    await units.update()
    assert "a.service" not in systemd_units.gated_units(tmp_path)
    assert not units.remarks()


async def test_a_gate_stays_while_systemd_does_not_answer(drop_ins, tmp_path, monkeypatch):
    async def systemctl(*arguments):
        raise ServiceFailed("systemd does not answer")

    monkeypatch.setattr(systemd_units, "systemctl", systemctl)
    systemd_units.write_gates(tmp_path, ["a.service"])
    await systemd_units.Units(tmp_path, set, set).update()
    assert "a.service" in systemd_units.gated_units(tmp_path)


async def test_a_former_unit_is_forgotten_once_systemd_has_dropped_its_gate(
    drop_ins, tmp_path, monkeypatch
):
    asked = []

    async def systemctl(verb, *arguments):
        asked.extend(arguments[1:])
        return "\n\n".join("UnitFileState=disabled" for _ in arguments[1:])

    monkeypatch.setattr(systemd_units, "systemctl", systemctl)
    systemd_units.write_gates(tmp_path, ["a.service"])
    units = systemd_units.Units(tmp_path, set, set)
    await units.update()
    assert "a.service" in asked
    asked.clear()
    await units.update()
    assert asked == []
