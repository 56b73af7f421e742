"""A reload meets a service that does not run just then, or that cannot read its files."""

from unittest.mock import AsyncMock

import pytest
import trio
from attrs import evolve
from structlog.testing import capture_logs

from nefia.base.errors import ServiceFailed
from nefia.services.reload import REFRESH_SECONDS
from tests.node.configurations import A, B
from tests.node.service_stubs import ServiceCluster, StubService

pytestmark = pytest.mark.slow


class Site:
    """The services a and b on a single node."""

    def __init__(self, nodes, services):
        self.services = services
        self.guard = services.guards["n1"]
        self.supervisor = nodes.up["n1"].node.services.supervisor
        self.a, self.b = self.guard.services

    async def reload(self):
        await self.services.reload("n1", A, B)

    def starts(self):
        return [life.service for life in self.services.lives.lives[2:]]


@pytest.fixture
async def site(nodes, nursery, monkeypatch):
    async def has_its_files(stub):
        await trio.sleep(2)
        return not stub.has_other_files

    monkeypatch.setattr(StubService, "has_its_files", has_its_files, raising=False)
    services = ServiceCluster(nodes, nursery)
    await nodes.form("n1")
    await nodes.until(lambda: len(services.lives.running()) == 2)
    return Site(nodes, services)


@pytest.mark.parametrize(("has_other_files", "order"), [(True, ["a", "b"]), (False, ["b", "a"])])
async def test_a_crashed_service_gets_new_files_only_after_the_migration(
    site, has_other_files, order
):
    site.b.fail()
    await trio.sleep(0.02)
    site.a.start_seconds = 10
    site.a.has_other_files = True
    site.b.has_other_files = has_other_files
    await site.reload()
    await trio.sleep(12)
    assert site.starts() == order


@pytest.mark.parametrize(("seconds", "said"), [(0, "its disk fails"), (REFRESH_SECONDS, "within")])
async def test_a_service_that_cannot_read_its_files_goes_on(site, seconds, said):
    async def refresh():
        await trio.sleep(2 * seconds)
        raise ServiceFailed("its disk fails")

    site.a.refresh = refresh
    with capture_logs() as logs:
        await site.reload()
    await trio.sleep(1)
    [error] = [each["error"] for each in logs if each["event"] == "service_not_reloaded"]
    assert said in error
    assert site.a.runs
    assert site.starts() == []


async def test_a_unit_that_has_restarted_during_its_reload_has_its_files(site):
    async def refresh():
        site.supervisor.restart("a", "an operator asks")
        await trio.sleep(2)
        return False

    site.a.would_reload = AsyncMock(return_value=True)
    site.a.refresh = refresh
    await site.reload()
    await trio.sleep(6)
    assert site.a.runs
    assert site.starts() == ["a"]


async def test_a_unit_that_is_stopped_before_its_turn_is_not_reloaded(site, nodes):
    async def refresh():
        raise AssertionError("it is reloaded")

    site.a.start_seconds = 3
    site.a.has_other_files = True
    site.b.would_reload = AsyncMock(return_value=True)
    site.b.refresh = refresh
    await site.reload()
    await nodes.ask("n1", "service_stop", name="b")
    await trio.sleep(5)
    assert site.starts() == ["a"]
    assert not site.b.runs


async def test_a_companion_follows_its_service_to_the_new_files(site):
    companion = StubService(evolve(B, name="a:dns"), site.guard)
    site.supervisor.add_companion(companion, of="a", stopped=())
    other = StubService(evolve(B, name="b:dns"), site.guard)
    site.supervisor.add_companion(other, of="b", stopped=())
    await trio.sleep(1)
    site.a.has_other_files = True
    await site.reload()
    await trio.sleep(3)
    assert site.supervisor.find("a:dns").companion_of is site.supervisor.find("a")
    assert site.supervisor.find("b:dns").companion_of is site.supervisor.find("b")
    assert companion.runs


async def test_a_service_that_ends_before_its_check_passes_fails_at_once(site, monkeypatch):
    monkeypatch.setattr(site.supervisor._health, "check", AsyncMock(return_value="no answer"))
    site.supervisor.restart("a")
    await trio.sleep(0.5)
    site.a.fail()
    await trio.sleep(0.005)
    assert site.supervisor.find("a").error == "a has ended by itself; its check says: no answer"
