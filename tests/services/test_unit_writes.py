"""A unit that writes outside its declared directories has a fault for as long as it does."""

import os
import shutil
import time
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
import trio
from attrs import evolve

from nefia.base.errors import GuardLost
from nefia.config import units
from nefia.config.packages import Package
from nefia.config.schema.systemd import DROP_IN_NAME, SystemdConfig
from nefia.config.validation import unit_data
from nefia.guard.ipc import OpenFile
from nefia.services.guarded import saved_files
from nefia.services.guarded.external_service import UnitService
from nefia.services.guarded.unit_writes import LONGEST_REST_SECONDS, LOOK_SECONDS, UnitWrites
from tests.node.simulated import at_once

pytestmark = pytest.mark.simulated

INFLUX = SystemdConfig(
    name="influx", unit="influxdb.service", shared_data=("/var/nas/influxdb",), files=("/etc/db",)
)
WAL = OpenFile(b"/var/lib/influxdb/wal/\xff\n1", b"/var/lib/influxdb")


@pytest.fixture
def guard():
    async def end_of(_unit):
        await trio.sleep_forever()

    units = SimpleNamespace(end_of=end_of)
    looks = AsyncMock(return_value=(WAL,))
    return SimpleNamespace(
        units=units, open_files=looks, configured=[], now=trio.current_time, sleep=trio.sleep
    )


async def after_each_look(guard, looks, config=INFLUX):
    """Return the service's remarks after each of these answers."""
    guard.open_files.side_effect = looks
    service = UnitService(config, guard)
    seen = []
    async with trio.open_nursery() as nursery:
        nursery.start_soon(service.failed)
        await trio.sleep(0.1)
        for _ in looks:
            await trio.sleep(LOOK_SECONDS)
            seen.append(service.status().remarks)
            assert service.has_undeclared_data() == bool(seen[-1])
        nursery.cancel_scope.cancel()
    assert not service.status().remarks, "it has stopped"
    return seen


async def test_a_directory_counts_from_the_second_look_in_a_row(guard):
    looks = [(WAL,), (), (WAL,), (WAL,), GuardLost("it is ending"), ()]
    seen = await after_each_look(guard, looks)
    assert [len(each) for each in seen] == [0, 0, 0, 1, 1, 0]
    unit, allowed = guard.open_files.call_args.args
    assert unit == "influxdb.service"
    assert {"/var/nas/influxdb", "/etc/db", "/var/log", "/run"} <= {*allowed}


@pytest.mark.parametrize(
    ("config", "step"),
    [(INFLUX, "/var/nas/influxdb"), (evolve(INFLUX, shared_data=()), "nefia data accept")],
)
async def test_the_fault_names_the_directory_and_the_step(guard, config, step):
    _, [fault] = await after_each_look(guard, [(WAL,), (WAL,)], config)
    assert (fault.code, fault.level) == ("data_undeclared", "fault")
    assert [*fault.data["directories"]] == ["/var/lib/influxdb"]
    assert step in fault.message
    assert fault.message.isprintable()


async def test_slow_looks_are_rare_unless_one_has_found_something_new(guard):
    async def slow_look(*_):
        await trio.sleep(2)
        return (WAL,)

    guard.open_files.side_effect = slow_look
    with trio.move_on_after(LONGEST_REST_SECONDS):
        await UnitService(INFLUX, guard).failed()
    assert guard.open_files.call_count == 2


@pytest.mark.parametrize(
    ("looks", "is_found"), [([(WAL,), (WAL,)], True), ([(WAL,), ()], False), ([()], False)]
)
async def test_a_planned_move_does_not_wait_for_the_watch(guard, looks, is_found):
    """A switchover two seconds after the start would otherwise find no fault yet."""
    guard.open_files.side_effect = looks
    service = UnitService(INFLUX, guard)
    assert not service.status().remarks
    assert bool(await service.undeclared_data()) == is_found


class TestAUnitThatOnlySaves:
    """mosquitto declares a share, and saves in /var/lib/mosquitto."""

    @pytest.fixture(autouse=True)
    def _scene(self, tmp_path, monkeypatch, guard):
        self.shown = dict.fromkeys(("StateDirectory", "ReadWritePaths", "WorkingDirectory"), "")
        self.shown |= {"Id": "mosquitto@other.service", "ActiveState": "active"}
        self.now = time.time() - 100
        monkeypatch.setattr("trio.to_thread.run_sync", at_once)
        monkeypatch.setattr(units, "show_recent", lambda *_: [self.shown])
        monkeypatch.setattr(saved_files, "package_of", lambda _: Package())
        monkeypatch.setattr(unit_data, "package_of", lambda _: Package())
        monkeypatch.setattr(unit_data, "STATE", tmp_path)
        monkeypatch.setattr(saved_files, "LASTING", (tmp_path,))
        clock = SimpleNamespace(time=self.tick)
        monkeypatch.setattr("nefia.services.guarded.unit_writes.time", clock)
        self.own = tmp_path / "mosquitto"
        self.own.mkdir()
        self.config = SystemdConfig(name="mq", unit="mosquitto.service", shared_data=("/nas/mq",))
        guard.open_files.return_value = ()
        self.writes = UnitWrites(guard, lambda: self.config)

    def tick(self):
        self.now += 1
        return self.now

    def save(self, name="mosquitto.db", text="17"):
        path = self.own / name
        path.parent.mkdir(exist_ok=True)
        path.write_text(text)
        os.utime(path, (self.tick(), self.now))

    async def found(self):
        fault = await self.writes.look_now()
        return [*fault.directories] if fault else []

    async def test_what_it_saves_at_its_stop_counts_until_it_starts_with_other_files(self):
        self.save()
        self.writes.starts({"unit": "first"})
        assert await self.found() == []
        assert await self.writes.needs_a_stop()

        self.save()
        self.writes.has_ended(is_clean=True)
        assert await self.found() == [str(self.own)]
        self.writes.starts({"unit": "first"})
        assert await self.found() == [str(self.own)]
        assert not await self.writes.needs_a_stop()

        self.save()
        self.writes.has_ended(is_clean=True)
        self.writes.starts({"unit": "corrected"})
        assert await self.found() == []

    async def test_a_disk_that_hangs_takes_only_one_thread(self, monkeypatch):
        threads = []

        async def hang(function, *_, limiter, **__):
            async with limiter or trio.to_thread.current_default_thread_limiter():
                threads.append(function)
                await trio.sleep_forever()

        monkeypatch.setattr("trio.to_thread.run_sync", hang)
        self.writes.starts({"unit": "first"})
        with trio.move_on_after(1):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self.writes.look_now)
                nursery.start_soon(self.writes.needs_a_stop)
        assert len(threads) == 1

    async def test_a_crash_shows_nothing(self):
        self.writes.starts({"unit": "first"})
        self.writes.has_ended(is_clean=False)
        self.writes.starts({"unit": "first"})
        assert await self.found() == []
        assert await self.writes.needs_a_stop()

    @pytest.mark.landing(first=2)
    @pytest.mark.parametrize(
        ("steps", "counts"),
        [
            ("configure save", True),
            ("configure save copy accept gate", True),
            ("configure save copy save", True),
            ("save copy configure", False),
            ("configure save work_on_share", False),
        ],
    )
    async def test_what_it_has_saved_before_this_daemon_started_it(self, tmp_path, steps, counts):
        """Radicale's data was copied to the share, but its configuration was never changed."""
        share, settings = tmp_path / "nas", tmp_path / "mq.service.d"
        share.mkdir()
        settings.mkdir()
        saved = self.own / "mosquitto.db"
        act = {
            "configure": lambda: (settings / "own.conf").write_text("1"),
            "gate": lambda: (settings / DROP_IN_NAME).write_text("1"),
            "save": lambda: saved.write_text("1"),
            "copy": lambda: shutil.copy2(saved, share),
            "accept": lambda: (share / f".nefia-{'0' * 32}").write_text("1"),
            "work_on_share": lambda: (share / "rows").write_text("1"),
        }
        for step in steps.split():
            act[step]()
            time.sleep(0.02)  # noqa: ASYNC251 - a file's times advance by the kernel's tick
        self.now = time.time()
        self.config = evolve(self.config, shared_data=(str(share),))
        self.writes.starts({str(settings): "digest"})
        assert bool(await self.found()) == counts

        self.config = evolve(self.config, shared_data=(), accept_local_data=())
        assert await self.found() == []

    async def test_a_directory_may_bear_the_name_of_the_packages_in_etc(self, monkeypatch):
        """named.service of the package bind9 has /etc/bind and /var/lib/bind."""
        self.config = evolve(self.config, unit="named.service", shared_data=())
        self.writes.starts({"unit": "first"})
        self.save()
        assert await self.found() == []
        package = Package(frozenset({"bind9"}), (f"/etc/{self.own.name}",))
        monkeypatch.setattr(unit_data, "package_of", lambda _: package)
        assert await self.found() == [str(self.own)]

    @pytest.mark.parametrize(("name", "text"), [("lock", ""), ("__pycache__/a.pyc", "17")])
    async def test_what_is_no_data_does_not_count(self, name, text):
        self.writes.starts({"unit": "first"})
        self.save(name, text)
        assert await self.found() == []

    @pytest.mark.parametrize("below", ["", "/inner"])
    async def test_nor_does_what_any_service_declares(self, guard, below):
        guard.configured = [evolve(INFLUX, accept_local_data=(f"{self.own}{below}",))]
        self.writes.starts({"unit": "first"})
        self.save("inner/rows")
        assert await self.found() == []
        assert await self.writes.needs_a_stop() == bool(below)

    async def test_nor_the_former_home_of_a_database_that_is_at_work_on_its_share(self, guard):
        on_share = OpenFile(b"/nas/mq/rows", b"/nas/mq")
        guard.open_files.side_effect = lambda _, but: () if "/nas/mq" in but else (on_share,)
        self.writes.starts({"unit": "first"})
        self.save(".psql_history")
        assert await self.found() == []
        assert not await self.writes.needs_a_stop()

        guard.open_files.side_effect = None
        self.writes.has_ended(is_clean=True)
        self.writes.starts({"unit": "first"})
        assert not await self.writes.needs_a_stop()
        self.writes.starts({"unit": "edited"})
        assert await self.writes.needs_a_stop()

    @pytest.mark.parametrize("sibling", ["active", "inactive"])
    async def test_nor_a_directory_that_another_instance_uses_too(self, sibling):
        self.config = evolve(self.config, unit="mosquitto@shop.service")
        self.shown["ActiveState"] = sibling
        self.writes.starts({"unit": "first"})
        self.save()
        assert bool(await self.found()) == (sibling == "inactive")

    @pytest.mark.parametrize("key", ["StateDirectory", "ReadWritePaths"])
    async def test_a_unit_may_name_its_directory(self, key):
        self.config = evolve(self.config, unit="broker.service")
        self.writes.starts({"unit": "first"})
        self.save()
        assert await self.found() == []
        self.shown[key] = self.own.name if key == "StateDirectory" else f"-{self.own} /srv"
        assert await self.found() == [str(self.own)]
