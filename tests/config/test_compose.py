"""`kind: compose` in nefia.yaml and in a push. tests/trials/compose has real Docker."""

from __future__ import annotations

import json
import os

import pytest
from attrs import evolve

from nefia.config.compose import checks, engine
from nefia.config.compose.advice import notes_on
from nefia.config.compose.engine import DockerFailed
from nefia.config.compose.project import (
    Dependency,
    Mount,
    Part,
    Project,
    ProjectInvalid,
    Volume,
    read_project,
)
from nefia.config.files import writing
from nefia.config.loader import load
from nefia.config.push.bundle import Bundle, pack
from nefia.config.push.changes import describe
from nefia.config.push.plan import PushPlan
from nefia.config.schema.compose import ComposeConfig
from nefia.config.schema.services import KINDS
from tests.config.pushed_files import as_root
from tests.config.pushed_files import open_directory as open_directory
from tests.config.workspace import workspace as workspace

SHOP = ComposeConfig(name="shop", file="/srv/shop/compose.yaml")
NOBODY = 65534


def test_a_dash_in_the_name_puts_no_slice_into_another():
    assert ComposeConfig(name="my-shop", file="").slice == r"nefia_my\x2dshop.slice"


def test_only_a_file_with_a_default_name_has_an_override():
    assert "/srv/shop/compose.override.yaml" in SHOP.all_files
    assert KINDS["compose"](name="a", file="/a/prod.yaml").all_files == ("/a/prod.yaml", "/a/.env")


@as_root
@pytest.mark.parametrize("name", ["compose.yaml", "compose.override.yaml", ".env"])
def test_only_root_may_change_the_files(workspace, tmp_path, name):
    service = {"name": "shop", "kind": "compose", "file": str(tmp_path / "compose.yaml")}
    (tmp_path / name).touch()
    assert workspace.mistakes(service) == []
    os.chown(tmp_path / name, NOBODY, 0)
    assert f"{name} belongs to the user nobody" in workspace.mistake(service)


@as_root
def test_nefia_in_a_container_refuses_it(workspace, monkeypatch):
    monkeypatch.setenv("NEFIA_CONTAINER", "1")
    service = {"name": "shop", "kind": "compose", "file": SHOP.file}
    assert "nefia runs in a container" in workspace.mistake(service)


def node(directory, **files):
    """The project lies in the configuration directory, so that its path differs between nodes."""
    (directory / "shop").mkdir(parents=True)
    for name, text in {"compose.yaml": "services: {}", **files}.items():
        (directory / "shop" / name).write_text(text)
        (directory / "shop" / name).chmod(0o644)
    service = {"name": "shop", "kind": "compose", "file": f"{directory}/shop/compose.yaml"}
    (directory / "nefia.yaml").write_text(json.dumps({"services": [service]}))
    state_dir = str(directory / "state")
    return load(directory / "nefia.yaml", state_dir=state_dir, environ={}, is_root=False)


@as_root
def test_a_push_hides_the_files_and_deletes_an_override_that_its_source_lacks(open_directory):
    source = node(open_directory / "one", **{".env": "TAG=2", "compose.yaml": "# hunter2"})
    target = node(open_directory / "two", **{".env": "TAG=1", "compose.override.yaml": "old"})
    plan = PushPlan.of(target, Bundle.decode(pack(source, b"")))
    shop = open_directory / "two/shop"
    assert describe(PushPlan.present(target, plan), plan) == [
        f"file {shop}/compose.yaml: changed (content hidden)",
        f"file {shop}/.env: changed (content hidden)",
        f"file {shop}/compose.override.yaml: removed",
    ]

    writing.install(target, plan.file_sets, plan.absent_files())
    assert sorted(path.name for path in shop.iterdir()) == [".env", "compose.yaml"]
    assert describe(PushPlan.present(target, plan), plan) == []


@pytest.fixture
def docker(monkeypatch):
    """Docker's answers, by path."""
    answers = {
        "/info": {"CgroupVersion": "2", "CgroupDriver": "systemd"},
        "/images/app/json": {"Config": {}},
        "/images/postgres/json": {"Config": {"Volumes": {"/var/lib/postgresql/data/": {}}}},
    }
    monkeypatch.setattr(engine, "_request", lambda method, url: answers.get(url))
    checks._info.cache_clear()
    yield answers
    checks._info.cache_clear()


def obstacles(part: Part, *accepted: str, **volumes: Volume) -> list[str]:
    service = ComposeConfig(name="shop", file=SHOP.file, accept_local_data=accepted)
    return list(checks.judge(service, Project("shop", (SHOP.file,), {"db": part}, volumes)))


DATA = "/var/lib/postgresql/data"
NFS = Volume("shop_data", driver_opts={"type": "nfs"})


@pytest.mark.parametrize(
    ("part", "name"),
    [
        (Part("app", volumes=(Mount("volume", "/d", "data"),)), "data"),
        (Part("app", volumes=(Mount("volume", "/d"),)), "db:/d"),
        (Part("app", volumes=(Mount("bind", "/d", "/srv/uploads"),)), "/srv/uploads"),
        (Part("postgres"), f"db:{DATA}"),
        (Part("postgres", volumes=(Mount("volume", DATA, "data"),)), "data"),
    ],
)
def test_local_data_is_refused_until_it_is_accepted(docker, part, name):
    [refusal] = obstacles(part, data=Volume("shop_data"))
    assert "That data does not move" in refusal
    assert refusal.endswith(f'accept_local_data: ["{name}"]')
    assert obstacles(part, name, data=Volume("shop_data")) == []


@pytest.mark.parametrize(
    "part",
    [
        Part("app", volumes=(Mount("bind", "/d", "/srv/www", read_only=True),)),
        Part("postgres", volumes=(Mount("tmpfs", DATA),)),
        Part("postgres", tmpfs=f"{DATA}:size=1m"),
        Part("postgres", volumes=(Mount("volume", DATA, "data"),)),
    ],
)
def test_what_is_read_only_volatile_or_shared_passes(docker, part):
    assert obstacles(part, data=NFS) == []


def test_a_path_that_is_only_read_must_exist(docker):
    project = Project("shop", (), {"web": Part("app")}, {}, paths_read=("/etc", "/srv/no-such"))
    [lack] = checks.judge(SHOP, project).lacks
    assert "shop mounts /srv/no-such, which this machine lacks" in lack


def test_grace_periods_add_up_along_the_dependencies():
    parts = {
        "web": Part(stop_grace_period="55s", depends_on={"db": Dependency()}),
        "worker": Part(stop_grace_period="20s"),
        "db": Part(),
    }
    project = Project("shop", (), parts, {})
    [note] = notes_on(SHOP, project)
    assert "may take 1m5s to stop, one after the other, but are killed after 1m" in note
    assert list(notes_on(evolve(SHOP, stop_timeout=70), project)) == []


def test_a_volume_that_exists_counts_as_it_is(docker):
    docker["/volumes/shop_data"] = {"Driver": "local", "Options": None}
    assert obstacles(Part("app", volumes=(Mount("volume", "/d", "data"),)), data=NFS)


@pytest.mark.parametrize(
    ("part", "said"),
    [
        (Part("shop:2"), "run docker pull shop:2"),
        (Part(build={"context": "."}), f"run docker compose -f {SHOP.file} build db"),
        (Part("app", cgroup_parent="mine.slice"), "take the key out"),
    ],
)
def test_an_obstacle_ends_with_its_remedy(docker, part, said):
    assert obstacles(part)[0].endswith(said)


@pytest.mark.parametrize(
    ("info", "said"),
    [
        ({"CgroupDriver": "cgroupfs"}, "native.cgroupdriver=systemd"),
        ({"CgroupVersion": "1"}, "without cgroup v2"),
        ({"SecurityOptions": ["name=rootless"]}, "rootless"),
        ({"BuildahVersion": "1.39"}, "Podman's"),
    ],
)
def test_a_docker_that_could_not_be_fenced_is_refused(docker, info, said):
    docker["/info"] |= info
    [refusal] = obstacles(Part("app"))
    assert said in refusal


def test_an_answer_of_another_shape_is_a_failure_of_docker(docker):
    docker["/images/app/json"] = {"Config": {"Volumes": ["/data"]}}
    [lack] = obstacles(Part("app"))
    assert "cannot read Docker's answer for /images/app/json" in lack


def test_two_projects_may_not_have_one_name(monkeypatch):
    def named_after_directory(service):
        return Project(service.file.split("/")[-2], (), {}, {})

    monkeypatch.setattr(checks, "recent_project", named_after_directory)
    jobs = ComposeConfig(name="jobs", file="/srv/shop/workers.yaml")
    services = [SHOP, ComposeConfig(name="blog", file="/srv/blog/compose.yaml"), jobs]
    [clash] = [clash for each in services for clash in checks.namesakes(each, services)]
    assert "the projects of shop and jobs are both named shop" in clash


def test_a_docker_that_does_not_answer(tmp_path, monkeypatch):
    monkeypatch.setattr(engine, "SOCKET", str(tmp_path / "docker.sock"))
    with pytest.raises(DockerFailed, match="Docker does not answer"):
        engine.ping()


def test_a_dot_env_that_chooses_other_files_is_refused(tmp_path):
    (tmp_path / "compose.yaml").touch()
    (tmp_path / ".env").write_text("COMPOSE_FILE=compose.yaml:prod.yaml\n")
    with pytest.raises(ProjectInvalid, match="sets COMPOSE_FILE"):
        read_project(ComposeConfig(name="shop", file=str(tmp_path / "compose.yaml")))


def test_the_secrets_are_the_values_as_the_containers_get_them():
    part = Part("app", environment={"PASSWORD": "a$$bcd", "HOST": "postgres", "UNSET": None})
    project = Project("shop", (), {"postgres": part}, {}, dot_env=(("TOKEN", "Zq7X"),))
    assert project.secrets == [("TOKEN", "Zq7X"), ("PASSWORD", "a$bcd")]
    assert "Zq7X" not in repr(project)
