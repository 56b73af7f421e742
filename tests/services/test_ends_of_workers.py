"""Whether a service has ended a batch or has failed, and what is said of a failure."""

from datetime import UTC, datetime, timedelta
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
import trio
from attrs import evolve

from nefia.base.clock import TrioNodeClock
from nefia.base.errors import ServiceFailed
from nefia.config.compose import engine
from nefia.config.compose.engine import DockerFailed
from nefia.config.compose.project import Part, Project, Volume
from nefia.config.schema.compose import ComposeConfig
from nefia.config.schema.services import CommandConfig
from nefia.config.schema.systemd import SystemdConfig
from nefia.guard.commands import IN_BACKGROUND
from nefia.guard.ipc import Fence
from nefia.services import kinds, systemd_units, worker_units
from nefia.services.compose import containers
from nefia.services.compose.containers import Container, Severity, Trouble
from nefia.services.guarded import compose_service
from nefia.services.guarded.compose_service import ComposeService
from nefia.services.guarded.external_service import UnitService
from nefia.services.guarded.worker_service import WorkerCommand, WorkerUnit
from nefia.services.interface import BatchEnded, Interruptible, Tenure
from tests.node.simulated import at_once

pytestmark = pytest.mark.simulated

TENURE = Tenure("node-1", "cluster", 1, "a test")
UNIT = SystemdConfig(name="mailer", unit="mailer.service", env=(("TOKEN", "Zq7Xw9Kp2Vb5"),))
SHOP = ComposeConfig(name="shop", file="/srv/shop/compose.yaml", finishes_jobs=True)


@pytest.fixture
def guard(tmp_path, monkeypatch):
    """Each of its starts takes 5 s."""

    async def ask(make):
        await trio.sleep(5)
        return guard.error

    monkeypatch.setattr(trio.to_thread, "run_sync", at_once)
    keeper = SimpleNamespace(
        clock=TrioNodeClock(), in_thread=at_once, require_gate=AsyncMock(), starts={}
    )
    guard = SimpleNamespace(started={}, services={}, remains={}, configured=(), sent=[], error="")
    guard.state_dir = tmp_path
    guard.ask = ask
    guard.shares = SimpleNamespace(claim=AsyncMock(return_value=()))
    guard.send = guard.sent.append
    guard.now = trio.current_time
    guard.sleep = trio.sleep
    guard.projects = lambda: keeper
    prepared = systemd_units.Prepared(triggers=(), is_oneshot=False)
    guard.units = SimpleNamespace(prepare=AsyncMock(return_value=prepared), end_of=AsyncMock())
    return guard


@pytest.mark.parametrize(
    ("before_start", "seconds", "detail", "is_batch"),
    [
        ((), 0, "exit code 0", True),
        ((), 0, "exit code 1", False),
        ((), 0, f"exit code 0{IN_BACKGROUND}", False),
        (("migrate",), 0.9, "exit code 0", False),
        (("migrate",), 1, "exit code 0", True),
    ],
)
async def test_a_command(guard, before_start, seconds, detail, is_batch):
    config = CommandConfig(name="job", run=("work",), before_start=before_start)
    service = WorkerCommand(config, guard)
    await service.start(TENURE)
    await trio.sleep(seconds)
    service.has_failed(detail)
    await trio.sleep(10)  # The time until the daemon looks does not count.
    error = await service.failed()
    assert isinstance(error, BatchEnded) == is_batch
    assert ("make it a scheduled job" in error.message) == ("code 0" in detail)


@pytest.mark.parametrize(
    ("status", "is_batch"), [("0", True), ("1", False), (ServiceFailed("no answer"), False)]
)
async def test_a_unit(guard, monkeypatch, status, is_batch):
    shown = dict(zip(worker_units.LAST_RUN, ("success", "1", status, "0", "2000000"), strict=True))
    error = status if isinstance(status, Exception) else None
    monkeypatch.setattr(systemd_units, "show", AsyncMock(return_value=[shown], side_effect=error))
    assert isinstance(await WorkerUnit(UNIT, guard).failed(), BatchEnded) == is_batch


@pytest.mark.landing(first=2)
@pytest.mark.parametrize(
    ("journal", "said"),
    [
        ("Error: Zq7Xw9Kp2Vb5 is no valid token", "mailer.service says: Error: "),
        (f"Error: an earlier one\n{systemd_units._SKIPPED}\n", "see journalctl"),
        (OSError(), "see journalctl"),
    ],
)
async def test_a_unit_that_does_not_start_is_quoted_without_secrets(
    guard, monkeypatch, journal, said
):
    guard.error = "see journalctl"
    monkeypatch.setattr(systemd_units, "execute", AsyncMock(side_effect=[journal]))
    with pytest.raises(ServiceFailed, match=f"did not start: {said}") as failure:
        await UnitService(UNIT, guard).start(TENURE)
    assert "Zq7Xw9Kp2Vb5" not in failure.value.message


def container(part, state="exited", exit_code=0):
    return Container(part, f"shop-{part}-1", part, state, exit_code=exit_code)


@pytest.fixture
def project(guard, monkeypatch):
    """Each container has run for 2 s, but `brief` for 0.1 s, and `gone` has been removed."""

    def inspect(method, url):
        began = datetime(2026, 3, 1, tzinfo=UTC)
        ended = began + timedelta(seconds=0.1 if "brief" in url else 2)
        state = {"StartedAt": began.isoformat(), "FinishedAt": ended.isoformat()}
        return None if "gone" in url else {"State": state}

    monkeypatch.setattr(engine, "_request", inspect)
    monkeypatch.setattr(ComposeService, "_containers", AsyncMock())
    monkeypatch.setattr(ComposeService, "_until_ready", AsyncMock(return_value="it has exited"))
    monkeypatch.setattr(ComposeService, "failed", AsyncMock(return_value=ServiceFailed("ended")))
    service = kinds._project(SHOP, guard)
    service._project = SimpleNamespace(may_exit=lambda part: part == "migrate")
    return service


@pytest.mark.parametrize(
    ("found", "is_batch"),
    [
        ([container("mail"), container("pdf")], True),
        ([container("mail"), container("migrate", exit_code=1)], True),
        ([container("mail"), container("pdf", exit_code=1)], False),
        ([container("mail"), container("pdf", "running", exit_code=None)], False),
        ([container("brief")], False),
        ([container("gone")], False),
        ([container("migrate")], False),
        (DockerFailed("it hangs"), False),
    ],
)
async def test_a_project(project, found, is_batch):
    ComposeService._containers.side_effect = [found, found]
    assert isinstance(await project.failed(), BatchEnded) == is_batch
    assert await project._until_ready(deadline=0) == ("" if is_batch else "it has exited")


async def test_only_dockers_pause_after_a_batch_counts_as_running(project):
    ComposeService._containers.return_value = [
        container("mail", "restarting"),
        container("brief", "restarting"),
        container("pdf", "restarting", exit_code=1),
        container("web", "exited"),
    ]
    states = [each.state for each in await project._containers()]
    assert states == ["running", "restarting", "restarting", "exited"]


async def test_only_a_workers_project_can_be_interrupted(project, guard):
    guard.started["shop"] = SHOP
    guard.services["shop"] = project
    project.interrupt("an operator does not wait")
    assert [type(each) for each in guard.sent] == [Fence]
    assert not isinstance(kinds._project(evolve(SHOP, finishes_jobs=False), guard), Interruptible)


async def test_a_project_does_not_start_beside_its_leftovers(guard, monkeypatch):
    def clear(*_):
        raise DockerFailed("it hangs")

    monkeypatch.setattr(compose_service, "_runnable_project", lambda *_: None)
    monkeypatch.setattr(compose_service.leftovers, "clear", clear)
    monkeypatch.setattr(ComposeService, "_file_digests", AsyncMock(return_value={}))
    with pytest.raises(ServiceFailed, match="leftovers of earlier starts: it hangs"):
        await ComposeService(SHOP, guard).start(TENURE)
    assert guard.remains == {}


async def test_a_trouble_stands_alone_while_docker_is_silent(guard, monkeypatch):
    monkeypatch.setattr(trio, "run_process", AsyncMock(side_effect=OSError))
    trouble = Trouble(Severity.AILING, "web is unhealthy", container("web"))
    assert await ComposeService(SHOP, guard)._explained(trouble) == "web is unhealthy"


def test_the_verified_volume_may_be_mounted(monkeypatch):
    def with_volume(name):
        return Project("shop", (SHOP.file,), {"db": Part()}, {"db": Volume(name=name)})

    service = evolve(SHOP, data=("db", "/srv/uploads"))
    monkeypatch.setattr(compose_service, "recent_project", lambda _: with_volume("shop_db"))
    compose_service._require_verified_volumes(service, with_volume("shop_db"))
    with pytest.raises(compose_service.ProjectInvalid, match="another at each start"):
        compose_service._require_verified_volumes(service, with_volume("shop7_db"))


def test_a_container_is_stopped_before_it_is_removed_and_keeps_its_volumes(monkeypatch):
    requests = []
    monkeypatch.setattr(engine, "_request", lambda method, url, *_: requests.append((method, url)))
    containers.remove(container("web", "running"))
    containers.remove(container("db"))
    containers.rename(container("mail"), "old-mail")
    assert [(method, url.rstrip("?")) for method, url in requests] == [
        ("POST", "/containers/web/stop"),
        ("DELETE", "/containers/web"),
        ("DELETE", "/containers/db"),
        ("POST", "/containers/mail/rename?name=old-mail"),
    ]


async def test_a_unit_is_outdated_from_a_failed_reload_until_one_works(guard, monkeypatch):
    def codes():
        return [each.code for each in service.status().remarks]

    service = UnitService(evolve(UNIT, reload=True), guard)
    service._file_digests = AsyncMock(return_value={"/srv/app.conf": b"new"})
    service._intended = service._files = {"/srv/app.conf": b"old"}
    monkeypatch.setattr(systemd_units, "reload", AsyncMock(side_effect=[ServiceFailed(""), None]))
    with pytest.raises(ServiceFailed):
        await service.reload()
    assert codes() == ["unit_not_reloaded"]
    await service.reload()
    assert codes() == []
    assert await service.refresh(), "it needs no further reload"
