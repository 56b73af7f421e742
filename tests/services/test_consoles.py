"""When a command of `nefia service exec` may run, and what ends it. Its guard is a stub."""

from contextlib import asynccontextmanager

import pytest
import trio

from nefia.base.clock import TrioNodeClock
from nefia.base.errors import Conflict, Overloaded, ServiceFailed
from nefia.guard.console import MAX_CONSOLES
from nefia.services.consoles import Consoles
from nefia.services.interface import DataSource, Tenure

pytestmark = pytest.mark.simulated


class Command:
    """It runs until it is stopped, which takes a second."""

    runs = False
    has_its_files = True

    def __init__(self, number):
        self.number = number
        self.error = None

    async def start(self, tenure):
        await trio.sleep(1)
        self.runs = True

    async def exit_code(self):
        await trio.sleep_forever()

    async def refresh(self):
        return self.has_its_files

    async def stop(self, reason):
        await trio.sleep(1)
        self.runs = False

    def fence(self):
        pass


class Data(DataSource):
    missing = ""

    def has_data(self, name):
        return True

    async def examine(self, name):
        return self.missing

    async def until_lost(self, name):
        while not self.missing:  # noqa: ASYNC110 - as the real watch does
            await trio.sleep(1)
        return self.missing


class Leader:
    def __init__(self, nursery):
        self.hold = ""
        self.data = Data()
        self.consoles = Consoles(TrioNodeClock(), self.data, lambda name: self.hold)
        self.consoles.tenure_begins(Tenure("node-1", "cluster", 1, "it was elected"))
        self._nursery = nursery

    async def run(self, service="web"):
        return await self.consoles.run(service, Command, trio.Event())

    async def begin(self, service="web", seconds=2):
        made = []

        def make(number):
            made.append(Command(number))
            return made[0]

        async def run():
            with pytest.raises(ServiceFailed) as ended:
                await self.consoles.run(service, make, trio.Event())
            made[0].error = ended.value.message

        self._nursery.start_soon(run)
        await trio.sleep(seconds)
        return made[0]


@asynccontextmanager
async def leading():
    async with trio.open_nursery() as nursery:
        yield Leader(nursery)
        nursery.cancel_scope.cancel()


async def test_a_planned_stop_waits_for_all_and_lets_none_begin():
    async with leading() as leader:
        command = await leader.begin()
        await leader.consoles.end_all("a switchover")
        assert not command.runs
        assert "a switchover" in command.error
        with pytest.raises(Conflict):
            await leader.run()


async def test_one_that_is_starting_does_not_outlast_its_tenure():
    async with leading() as leader:
        command = await leader.begin(seconds=0.5)
        leader.consoles.tenure_ends()
        leader.consoles.tenure_begins(Tenure("node-1", "cluster", 2, "it was elected"))
        await trio.sleep(10)
        assert not command.runs
        assert command.error


async def test_a_change_ends_only_those_of_its_services():
    async with leading() as leader:
        web, stopped, other = [await leader.begin(name) for name in ("web", "stopped", "other")]
        leader.consoles.end_those_of({"web"})
        stopped.has_its_files = False
        await leader.consoles.compare_files()
        await leader.consoles.until_ended()
        assert [web.runs, stopped.runs, other.runs] == [False, False, True]
        assert "changes web" in web.error


async def test_it_needs_the_data_and_the_version_that_the_service_needs():
    async with leading() as leader:
        command = await leader.begin()
        leader.data.missing = "/var/lib/shop is gone"
        with pytest.raises(ServiceFailed, match="/var/lib/shop is gone"):
            await leader.run()
        await trio.sleep(5)
        assert not command.runs
        assert "/var/lib/shop is gone" in command.error

        leader.data.missing = ""
        leader.hold = "version 7 is not installed"
        with pytest.raises(Conflict, match="version 7"):
            await leader.run()


async def test_their_number_is_bounded_and_numbers_are_used_again():
    async with leading() as leader:
        commands = [await leader.begin(f"web{number}") for number in range(MAX_CONSOLES)]
        with pytest.raises(Overloaded):
            await leader.run()
        leader.consoles.end_those_of({"web3"})
        await leader.consoles.until_ended()
        assert (await leader.begin()).number == commands[3].number
