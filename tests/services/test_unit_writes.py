"""A unit that writes outside its declared directories has a fault for as long as it does."""

from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
import trio
from attrs import evolve

from nefia.base.errors import GuardLost
from nefia.config.schema.systemd import SystemdConfig
from nefia.guard.ipc import OpenFile
from nefia.services.guarded.external_service import UnitService
from nefia.services.guarded.unit_writes import LONGEST_REST_SECONDS, LOOK_SECONDS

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
    return SimpleNamespace(units=units, open_files=looks, now=trio.current_time, sleep=trio.sleep)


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
