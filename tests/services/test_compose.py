"""How containers are judged, and which a node stops. tests/trials/compose has real Docker."""

import threading

import pytest
from attrs import evolve

from nefia.base.clock import TrioNodeClock
from nefia.config.compose import engine
from nefia.config.compose.engine import DockerFailed
from nefia.config.compose.project import Dependency, Part, Project
from nefia.config.schema.compose import ComposeConfig
from nefia.services import systemd_units
from nefia.services.compose import gates, keeper
from nefia.services.compose.containers import Container, Patience, Severity, Trouble, worst_trouble

WAITS = {"migrate": Dependency("service_completed_successfully")}
PROJECT = Project("shop", (), {"migrate": Part(), "web": Part(depends_on=WAITS)}, {})
MIGRATED = Container("1", "shop-migrate-1", "migrate", "exited", exit_code=0)
WEB = Container("2", "shop-web-1", "web", "running")
SHOP = ComposeConfig(name="shop", file="/srv/shop/compose.yaml")


@pytest.mark.parametrize("health", ["", "healthy"])
def test_a_migration_that_others_wait_for_may_exit(health):
    assert worst_trouble(PROJECT, [MIGRATED, evolve(WEB, health=health)]) is None


@pytest.mark.parametrize(
    ("web", "severity", "text"),
    [
        ({"health": "starting"}, Severity.PENDING, "shop-web-1 is not healthy yet"),
        ({"health": "unhealthy"}, Severity.AILING, "shop-web-1 is unhealthy"),
        ({"state": "paused"}, Severity.AILING, "shop-web-1 is paused"),
        ({"state": "restarting", "exit_code": 1}, Severity.AILING, "keeps exiting with code 1"),
        ({"state": "exited", "exit_code": 0}, Severity.ENDED, "has exited with code 0"),
        ({"part": "another"}, Severity.AILING, "a container of web does not exist"),
    ],
)
def test_troubles(web, severity, text):
    trouble = worst_trouble(PROJECT, [MIGRATED, evolve(WEB, **web)])
    assert trouble.severity is severity
    assert text in trouble.text


def test_a_migration_that_was_pruned_is_not_missed():
    assert worst_trouble(PROJECT, [WEB]) is None
    assert worst_trouble(PROJECT, []).text == "a container of web does not exist"


def test_a_failed_migration_comes_before_what_waits_for_it():
    containers = [evolve(WEB, state="created"), evolve(MIGRATED, exit_code=3)]
    assert worst_trouble(PROJECT, containers).text == "shop-migrate-1 has exited with code 3"


@pytest.mark.parametrize(
    ("looks", "fails_at"),
    [
        ("E.E.E.", None),
        ("..EE", 3),
        ("AAAA.AAAA.", None),
        ("AAAAAA", 4),
        ("PPPPPPPPPP.PPPPPP", None),
        ("APPPAPPPAPPPAPPP", 11),
    ],
)
def test_only_a_trouble_that_lasts_is_a_failure(looks, fails_at):
    """Each letter is one second, and begins the name of a severity."""
    troubles = {each.name[0]: Trouble(each, "") for each in Severity}
    patience = Patience(ailing=3, pending=10)
    ends = (now for now, look in enumerate(looks) if patience.is_over(troubles.get(look), now))
    assert next(ends, None) == fails_at


class Docker:
    """It lists the same containers for any label, and notes what it is asked to do."""

    def __init__(self) -> None:
        self.listed: list[dict] = []
        self.asked: list[str] = []
        self.refuses = ""

    def add(self, name: str, state: str = "running", **labels: str) -> None:
        labels = {key.replace("_", "."): value for key, value in labels.items()}
        entry = {"Id": name, "Names": [f"/{name}"], "State": state, "Status": "", "Labels": labels}
        self.listed.append(entry)

    def post(self, path: str, body: object = None, seconds: float = 0) -> None:
        if self.refuses and path.endswith(self.refuses):
            raise DockerFailed("it hangs")
        self.asked.append(path.removeprefix("/containers/"))


@pytest.fixture
def docker(monkeypatch, tmp_path):
    made = Docker()
    monkeypatch.setattr(engine, "_request", lambda method, url: made.listed)
    monkeypatch.setattr(engine, "post", made.post)
    monkeypatch.setattr(keeper, "recent_project", lambda service: PROJECT)
    monkeypatch.setattr(gates.shutil, "which", lambda name: name)
    for module in (systemd_units, gates):
        monkeypatch.setattr(module, "DROP_INS", tmp_path)
    return made


async def test_only_the_containers_of_the_current_start_are_left_alone(docker, tmp_path):
    node = keeper.ProjectKeeper(tmp_path, TrioNodeClock(), lambda: [SHOP], lambda: {"shop": SHOP})
    node.starts["shop"] = "now"
    docker.add("ours", nefia_start="now")
    docker.add("earlier", "exited", nefia_start="before")
    docker.add("stray")
    docker.add("migration", com_docker_compose_oneoff="True")
    await node.keep_once()
    assert sorted(docker.asked) == ["earlier/update", "stray/stop", "stray/update"]
    assert [each.code() for each in node.remarks()] == ["one_off_container_runs"]

    docker.refuses = "stop"
    await node.keep_once()
    assert "stray_container_runs" in [each.code() for each in node.remarks()]


async def test_strays_stop_together_and_are_warned_of_meanwhile(docker, tmp_path, monkeypatch):
    node = keeper.ProjectKeeper(tmp_path, TrioNodeClock(), lambda: [SHOP], dict)
    warned = []
    all_stopping = threading.Barrier(5, lambda: warned.extend(node.remarks()), timeout=30)
    monkeypatch.setattr(keeper.containers, "stop", lambda container: all_stopping.wait())
    for number in range(all_stopping.parties):
        docker.add(f"web-{number}")
    await node.keep_once()
    assert [each.code() for each in warned] == ["stray_container_runs"] * 5
    assert node.remarks() == []


async def test_a_gate_stays_until_its_containers_cannot_start_again(docker, tmp_path):
    configured = [SHOP]
    node = keeper.ProjectKeeper(tmp_path, TrioNodeClock(), lambda: configured, dict)
    await node.keep_once()
    gate = tmp_path / "nefia_shop.slice"
    assert "AssertPathExists=/run/nefia-units/nefia_shop.slice" in gate.read_text()

    docker.add("web", "exited", nefia_start="before")
    configured.clear()
    docker.refuses = "update"
    assert await node.keep_once()
    assert gate.exists()

    docker.refuses = ""
    assert not await node.keep_once()
    assert docker.asked == ["web/update"]
    assert not gate.exists()


def test_a_purge_removes_the_gates_of_all_daemons_and_no_other_slice(docker, tmp_path):
    gates.write_gates(tmp_path / "one", ["nefia_shop.slice"])
    gates.write_gates(tmp_path / "two", ["nefia_blog.slice"])
    (tmp_path / "nefia_theirs.slice").write_text("[Slice]\n")
    docker.add("web", "exited")

    docker.refuses = "update"
    said = sorted(gates.remove_all_gates())
    assert [each.partition(" stays")[0] for each in said] == [
        f"{tmp_path}/nefia_blog.slice",
        f"{tmp_path}/nefia_shop.slice",
    ]

    docker.refuses = ""
    assert list(gates.remove_all_gates()) == []
    assert [path.name for path in tmp_path.glob("*.slice")] == ["nefia_theirs.slice"]
