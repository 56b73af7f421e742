"""What the daemon says of a project that starts or fails. tests/trials/compose has real Docker."""

import subprocess
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
import trio
from attrs import evolve

from nefia.base.clock import TrioNodeClock
from nefia.base.errors import ServiceFailed
from nefia.config.compose import checks, engine, resolved
from nefia.config.compose.command import ProjectInvalid
from nefia.config.compose.engine import DockerFailed
from nefia.config.compose.project import Mount, Part, Project, Volume
from nefia.config.files import reading
from nefia.config.schema.compose import ComposeConfig
from nefia.config.schema.services import CommandConfig
from nefia.guard.kinds.systemd import GatedSlice
from nefia.services import systemd_units
from nefia.services.compose import gates
from nefia.services.compose.containers import START_LABEL
from nefia.services.compose.keeper import ProjectKeeper
from nefia.services.guarded import batch_project, compose_service
from nefia.services.guarded.compose_service import ComposeService, why_projects_cannot_run
from nefia.services.guarded.failed_stops import FailedStops
from nefia.services.interface import BatchEnded, Tenure
from nefia.services.kinds import kind_of
from nefia.services.phases import OPERATOR_RESTARTS

SHOP = ComposeConfig(
    name="shop",
    file="/srv/shop/compose.yaml",
    env=(("TOKEN", "Zq7Xw9Kp2Vb5"),),
    start_timeout=5,
    check_interval=2,
    check_failures=3,
)
PARTS = {"db": Part(image="app"), "web": Part(image="app", environment={"KEY": "Nj8Rt4Ym6Hg3"})}
PROJECT = Project("shop", (SHOP.file,), PARTS, {}, model={"services": {"db": {}, "web": {}}})
RUNNING = "running", "Up 1 second"
STARTING = "running", "Up 1 second (health: starting)"
UNHEALTHY = "running", "Up 1 second (unhealthy)"
CRASHED = "exited", "Exited (3) 1 second ago"
KILLED = "exited", "Exited (137) 1 second ago"


class KeeperWithoutThreads(ProjectKeeper):
    """MockClock would take a task that waits for a thread as idle."""

    async def in_thread(self, function, *arguments):
        await trio.lowlevel.checkpoint()
        return function(*arguments)


class Machine:
    """Docker, systemd and the guard of one node."""

    def __init__(self, state_dir):
        self.project = PROJECT
        self.containers = {"db": RUNNING, "web": RUNNING}
        self.exits = []
        self.printed = {}
        self.has_image = True
        self.docker_answers = True
        self.slice_file = "/etc/systemd/system/nefia_shop.slice"
        self.daemon_reloads = 0
        self.starts = []
        self.has_asked = trio.Event()
        self.refusal = ""
        self.keeper = keeper = KeeperWithoutThreads(state_dir, TrioNodeClock(), list, dict)
        guard = SimpleNamespace(
            started={}, services={}, remains={}, ask=self.ask, send=id, projects=lambda: keeper
        )
        guard.shares = SimpleNamespace(claim=AsyncMock(return_value=()))
        self.applied = {}
        guard.applied_files = lambda: self.applied
        guard.failed_stops = self.failed_stops = FailedStops(state_dir, TrioNodeClock())
        guard.promotions = SimpleNamespace(stopped=id)
        guard.forget = id
        guard.state_dir = state_dir
        self.service = ComposeService(SHOP, guard)

    async def start(self):
        await self.service.start(Tenure("node-1", "cluster", 1, "a test"))

    async def why_start_fails(self):
        with pytest.raises(ServiceFailed) as failure:
            await self.start()
        return failure.value.message.removeprefix("shop did not start: ")

    async def ask(self, make):
        self.starts.append(make(1))
        self.has_asked.set()
        return self.refusal

    def read_project(self, service, start=None):
        self.read_with = start
        if self.project is None:
            raise ProjectInvalid(f"{service.file} does not exist")
        return self.project

    def request(self, method, url):
        if not self.docker_answers:
            raise DockerFailed("it hangs")
        if url == "/info":
            return {"CgroupVersion": "2", "CgroupDriver": "systemd"}
        if url == "/images/app/json" and self.has_image:
            return {}
        if url.startswith("/events"):
            return [{"Actor": {"Attributes": {"name": "web", "exitCode": it}}} for it in self.exits]
        if self.starts and f"{START_LABEL}%3D{self.keeper.starts['shop']}" in url:
            return [self._listed(part, *shown) for part, shown in self.containers.items()]
        return None

    def _listed(self, part, state, status):
        labels = {"com.docker.compose.service": part}
        return {"Id": part, "State": state, "Status": status, "Labels": labels}

    async def docker_logs(self, command, **options):
        assert command[-3:-1] == ("logs", "--tail=20")
        assert options == {"capture_stdout": True, "stderr": subprocess.STDOUT, "check": False}
        return subprocess.CompletedProcess(command, 0, self.printed.get(command[-1], b""))

    async def systemctl(self, verb, *arguments):
        self.daemon_reloads += verb == "daemon-reload"
        return f"FragmentPath={self.slice_file}"


@pytest.fixture
def machine(monkeypatch, tmp_path):
    made = Machine(tmp_path)
    monkeypatch.setattr(engine, "_request", made.request)
    monkeypatch.setattr(trio, "run_process", made.docker_logs)
    monkeypatch.setattr(systemd_units, "systemctl", made.systemctl)
    monkeypatch.setattr(compose_service, "read_project", made.read_project)
    monkeypatch.setattr(checks, "recent_project", made.read_project)
    monkeypatch.setattr(checks, "read_project", made.read_project)
    monkeypatch.setattr(resolved, "why_misread", lambda service, project: ())
    for module in (systemd_units, gates):
        monkeypatch.setattr(module, "DROP_INS", tmp_path)
    engine._info.cache_clear()
    yield made
    engine._info.cache_clear()


async def test_the_guard_gets_the_project_once_its_gate_is_written(machine, tmp_path):
    await machine.start()
    [start] = machine.starts
    assert machine.read_with["NEFIA_NODE_ID"] == "node-1"
    assert start.project.secrets == (("KEY", "Nj8Rt4Ym6Hg3"),)
    assert start.account is not None
    assert (tmp_path / SHOP.slice).exists()
    assert machine.daemon_reloads == 0


@pytest.mark.parametrize(("killed", "faults"), [("db", ["stop_failed"]), ("web", [])])
async def test_it_is_a_fault_if_a_stop_kills_a_container_with_a_volume(machine, killed, faults):
    db = Part(image="app", volumes=(Mount("volume", "/data", "rows"),))
    machine.project = evolve(PROJECT, parts=PARTS | {"db": db}, volumes={"rows": Volume("rows")})
    machine.service.config = evolve(SHOP, accept_local_data=("rows",))
    await machine.start()
    machine.containers[killed] = KILLED
    await machine.service.stop("a switchover")
    assert [each.code() for each in machine.failed_stops.remarks()] == faults


async def test_a_slice_that_systemd_had_loaded_without_its_gate_is_read_again(machine):
    machine.slice_file = ""
    await machine.start()
    assert machine.daemon_reloads == 1


async def test_the_gate_of_another_daemon_prevents_the_start(machine, tmp_path):
    other = tmp_path / "other"
    other.mkdir()
    gates.write_gates(other, [SHOP.slice])
    assert await machine.why_start_fails() == (
        f"{SHOP.slice} belongs to the nefia of {other}; if that is no longer used, "
        f"delete {tmp_path / SHOP.slice}"
    )
    assert machine.starts == []


async def test_a_project_whose_image_is_missing_does_not_reach_the_guard(machine):
    machine.has_image = False
    assert (await machine.why_start_fails()).endswith("run docker pull app")
    assert machine.starts == []


async def test_a_project_that_compose_cannot_read_does_not_reach_the_guard(machine):
    machine.project = None
    assert await machine.why_start_fails() == f"{SHOP.file} does not exist"
    assert machine.starts == []


async def test_a_refusal_of_the_guard_fails_the_start(machine):
    machine.refusal = "there is no lease"
    assert await machine.why_start_fails() == "there is no lease"


async def test_a_start_ends_when_all_containers_are_healthy(machine, autojump_clock):
    machine.containers["web"] = STARTING
    async with trio.open_nursery() as nursery:
        nursery.start_soon(machine.start)
        await machine.has_asked.wait()
        await trio.sleep(2.95)
        assert machine.service.unready_part() == "web is not healthy yet"
        machine.containers["web"] = RUNNING
    assert trio.current_time() == pytest.approx(3)
    assert machine.service.unready_part() == ""


async def test_a_start_that_takes_too_long_names_the_container(machine, autojump_clock):
    machine.containers["web"] = STARTING
    machine.printed["web"] = b"waiting for db\n"
    assert await machine.why_start_fails() == "after 5 s, web is not healthy yet: waiting for db"
    assert trio.current_time() == pytest.approx(SHOP.start_timeout)


async def test_a_crash_fails_the_start_at_once_and_shows_no_secret(machine, autojump_clock):
    machine.containers["web"] = CRASHED
    machine.printed["web"] = b"refused Zq7Xw9Kp2Vb5 and Nj8Rt4Ym6Hg3\n"
    said = await machine.why_start_fails()
    assert said == "web has exited with code 3: refused ${TOKEN} and ${KEY}"
    assert trio.current_time() == pytest.approx(compose_service.READY_POLL_SECONDS)


async def test_a_container_that_alone_was_killed_is_named_after_a_wait_for_the_guard(
    machine, autojump_clock
):
    machine.containers["db"] = KILLED
    assert await machine.why_start_fails() == "db has exited with code 137"
    assert trio.current_time() == pytest.approx(compose_service.DIAGNOSIS_SECONDS)


@pytest.mark.parametrize(
    ("web", "said"),
    [
        (CRASHED, "web has exited with code 3"),
        (KILLED, "docker compose up has ended: exit code 1"),
        (STARTING, "docker compose up has ended: exit code 1"),
    ],
)
async def test_when_compose_ends_the_containers_that_the_guard_has_killed_are_not_blamed(
    machine, web, said
):
    await machine.start()
    machine.containers = {"db": KILLED, "web": web}
    machine.service.has_failed("exit code 1")
    assert (await machine.service.failed()).message == said


@pytest.mark.parametrize(
    ("web", "seconds", "said"),
    [
        (CRASHED, 2, "web has exited with code 3"),
        (UNHEALTHY, 7, "web is unhealthy"),
        (STARTING, 7, "web is not healthy yet"),
    ],
)
async def test_a_trouble_that_lasts_fails_the_service(machine, autojump_clock, web, seconds, said):
    await machine.start()
    machine.containers["web"] = web
    assert (await machine.service.failed()).message == said
    assert trio.current_time() == pytest.approx(seconds)


@pytest.mark.parametrize(
    ("exits", "said"), [(["0"], ""), (["0", "3"], "web has just exited with code 3")]
)
async def test_a_crash_that_docker_cures_is_shown_but_is_no_failure(
    machine, autojump_clock, exits, said
):
    await machine.start()
    machine.exits = exits
    with trio.move_on_after(60) as waiting:
        await machine.service.failed()
    assert waiting.cancelled_caught
    assert machine.service.unready_part() == said

    machine.docker_answers = False
    with trio.move_on_after(2):
        await machine.service.failed()
    assert machine.service.unready_part() == ""


async def test_a_silent_docker_does_not_fail_the_service(machine, autojump_clock):
    await machine.start()
    machine.docker_answers = False
    with trio.move_on_after(60) as waiting:
        await machine.service.failed()
    assert waiting.cancelled_caught


async def test_a_reload_does_not_stop_a_project_that_could_not_start_again(machine, tmp_path):
    file = tmp_path / "compose.yaml"
    file.write_text("one")
    machine.service.config = evolve(SHOP, file=str(file))
    await machine.start()
    assert await machine.service.refresh()

    file.write_text("two")
    assert not await machine.service.refresh()

    machine.has_image = False
    with pytest.raises(ServiceFailed, match="docker pull app"):
        await machine.service.refresh()


@pytest.fixture
async def restarted_with_an_edit(machine, tmp_path):
    """The service has been reloaded, and has crashed after a later edit of its file."""
    file = tmp_path / "compose.yaml"
    file.write_text("one")
    machine.service.config = evolve(SHOP, file=str(file))
    machine.service._stop = AsyncMock(return_value="")
    await machine.start()
    assert machine.service.adopt(machine.service.config)
    assert await machine.service.refresh()
    file.write_text("two")
    assert not machine.service.status().remarks
    await machine.service.stop("it has failed")
    await machine.start()
    [fault] = machine.service.status().remarks
    assert (fault.code, fault.level) == ("unpushed_files_run", "fault")
    assert f"{file};" in fault.message
    return file


async def test_the_fault_of_unpushed_files_ends_with_a_push(machine, restarted_with_an_edit):
    assert machine.service.adopt(machine.service.config)
    assert await machine.service.refresh()
    assert not machine.service.status().remarks


async def test_it_outlasts_another_crash_unless_the_edit_is_undone(machine, restarted_with_an_edit):
    await machine.start()
    assert machine.service.status().remarks
    restarted_with_an_edit.write_text("one")
    await machine.start()
    assert not machine.service.status().remarks


async def test_an_operators_restart_applies_the_edit(machine, restarted_with_an_edit):
    await machine.service.stop(OPERATOR_RESTARTS)
    await machine.start()
    assert not machine.service.status().remarks


async def test_a_project_restarts_if_a_tag_names_another_image(machine, monkeypatch):
    images = {"app for amd64": "old"}
    monkeypatch.setattr(checks, "image_digests", lambda service: images.items())
    await machine.start()
    assert await machine.service.refresh()

    images["app for amd64"] = "new"
    assert not await machine.service.refresh()


async def test_a_missing_image_makes_a_node_ineligible_unless_the_project_runs_there(
    machine, monkeypatch
):
    services = [CommandConfig(name="app", run=("true",)), SHOP]
    monkeypatch.setattr(GatedSlice, "has_processes", lambda _: False)
    assert await why_projects_cannot_run(services) == ""

    machine.has_image = False
    assert (await why_projects_cannot_run(services)).endswith("run docker pull app")

    monkeypatch.setattr(GatedSlice, "has_processes", lambda _: True)
    assert await why_projects_cannot_run(services) == ""


async def test_a_node_is_ineligible_without_docker_or_a_project_of_its_own(machine, monkeypatch):
    monkeypatch.setattr(GatedSlice, "has_processes", lambda _: False)
    namesakes = [SHOP, evolve(SHOP, name="blog")]
    assert "shop and blog are both named shop" in await why_projects_cannot_run(namesakes)

    machine.project = None
    assert await why_projects_cannot_run([SHOP]) == f"shop cannot run: {SHOP.file} does not exist"

    machine.docker_answers = False
    assert await why_projects_cannot_run([SHOP]) == "shop cannot run: it hangs"


async def test_a_reload_restarts_a_project_whose_env_file_has_changed(machine, tmp_path):
    file = tmp_path / "compose.yaml"
    file.write_text("services: {web: {env_file: web.env}}")
    (tmp_path / "web.env").write_text("PASSWORD=old")
    machine.service.config = evolve(SHOP, file=str(file))
    await machine.start()
    assert await machine.service.refresh()

    (tmp_path / "web.env").write_text("PASSWORD=new")
    assert not await machine.service.refresh()


async def test_a_start_mounts_no_other_volume_than_the_one_that_was_verified(machine, monkeypatch):
    verified = evolve(PROJECT, volumes={"rows": Volume("rows-node")})
    monkeypatch.setattr(compose_service, "recent_project", lambda service: verified)
    machine.service.config = evolve(SHOP, data=("rows",))
    machine.project = evolve(PROJECT, volumes={"rows": Volume("rows-node-1")})
    assert "use no NEFIA_ variable" in await machine.why_start_fails()
    assert machine.starts == []


async def test_if_docker_is_slow_the_cause_comes_from_compose(machine, autojump_clock, monkeypatch):
    async def hang(command, **options):
        await trio.sleep_forever()

    await machine.start()
    monkeypatch.setattr(trio, "run_process", hang)
    machine.containers["web"] = CRASHED
    machine.service.has_failed("exit code 1: web-1 | no table")
    said = (await machine.service.failed()).message
    assert said.startswith("web has exited with code 3")
    assert said.endswith("no table")


@pytest.mark.parametrize(("code", "is_batch"), [(0, True), (1, False)])
@pytest.mark.parametrize(
    "next_run", [RUNNING, ("restarting", "Restarting (137) 1 second ago")], ids=["runs", "fenced"]
)
async def test_a_batch_has_ended_if_compose_misses_dockers_restart(
    machine, monkeypatch, next_run, code, is_batch
):
    monkeypatch.setattr(batch_project, "_has_worked", lambda container: False)
    machine.project = evolve(PROJECT, parts={"web": PARTS["web"]})
    machine.containers = {"web": RUNNING}
    worker = evolve(SHOP, finishes_jobs=True)
    machine.service = batch_project.WorkerProject(worker, machine.service._guard)
    await machine.start()

    machine.containers["web"] = next_run
    machine.service.has_failed(f"exit code 0: web exited with code {code}")

    assert isinstance(await machine.service.failed(), BatchEnded) == is_batch


@pytest.mark.landing(first=1)
@pytest.mark.parametrize(
    ("restart", "code", "has_worked", "stays"),
    [
        ("always", 0, True, True),
        ("unless-stopped", 0, True, True),
        ("always", 1, True, False),
        ("always", 0, False, False),
    ],
)
async def test_a_restart_policy_is_enough_for_batches(
    machine, monkeypatch, autojump_clock, restart, code, has_worked, stays
):
    monkeypatch.setattr(batch_project, "_has_worked", lambda container: has_worked)
    machine.project = evolve(PROJECT, parts=PARTS | {"web": Part(image="app", restart=restart)})
    machine.service = kind_of(SHOP).guarded(machine.service._guard)
    await machine.start()

    machine.containers["web"] = "restarting", f"Restarting ({code}) 1 second ago"
    with trio.move_on_after(600) as watch:
        await machine.service.failed()

    assert watch.cancelled_caught == stays


@pytest.mark.parametrize(("restart", "is_batch"), [("always", True), ("on-failure", False)])
async def test_the_only_container_ends_a_batch_only_by_its_policy(
    machine, monkeypatch, restart, is_batch
):
    monkeypatch.setattr(batch_project, "_has_worked", lambda container: True)
    machine.project = evolve(PROJECT, parts={"web": Part(image="app", restart=restart)})
    machine.containers = {"web": RUNNING}
    machine.service = kind_of(SHOP).guarded(machine.service._guard)
    await machine.start()

    machine.containers["web"] = "exited", "Exited (0) 1 second ago"
    machine.service.has_failed("exit code 0: web exited with code 0")

    assert isinstance(await machine.service.failed(), BatchEnded) == is_batch


async def test_a_first_start_with_other_files_than_the_nodes_version_is_a_fault(machine, tmp_path):
    file = tmp_path / "compose.yaml"
    machine.service.config = service = evolve(SHOP, file=str(file))

    def apply():
        found = reading.digests(service.all_files, [service])
        machine.applied = {path: digest.hex() for path, digest in found.items()}

    file.write_text("pushed")
    apply()
    file.write_text("left by a refused push")
    await machine.start()
    [fault] = machine.service.status().remarks
    assert fault.code == "unpushed_files_run"
    assert str(file) in fault.message
    apply()
    assert not machine.service.status().remarks
