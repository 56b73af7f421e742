"""`kind: compose` in nefia.yaml and in a push. tests/trials/compose has real Docker."""

from __future__ import annotations

import json
import os
import socketserver
import threading
from contextlib import nullcontext
from http.server import BaseHTTPRequestHandler
from types import SimpleNamespace

import pytest
from attrs import evolve

from nefia.base.errors import InvalidConfiguration
from nefia.config.compose import checks, engine, pushed
from nefia.config.compose import project as projects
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
    recent_project,
)
from nefia.config.files import writing
from nefia.config.files.changes import Change
from nefia.config.loader import load
from nefia.config.push.bundle import Bundle, pack
from nefia.config.push.changes import describe
from nefia.config.push.plan import PushPlan
from nefia.config.schema.compose import ComposeConfig
from nefia.config.schema.services import KINDS
from nefia.config.validation import compose as validation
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
    with pytest.raises(DockerFailed, match=r"does not answer at \S+: No such file or directory$"):
        engine.ping()


class EngineHandler(BaseHTTPRequestHandler):
    """Notes each request, and gives its server's answer."""

    protocol_version = "HTTP/1.1"
    wbufsize = 4096  # One write, since the client leaves as soon as it has a header of 204.

    def do_GET(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.server.asked.append((self.command, self.path, self.headers["Content-Type"], body))
        status, answer = self.server.answer
        self.send_response_only(status)
        self.send_header("Content-Length", len(answer))
        self.end_headers()
        self.wfile.write(answer)

    do_POST = do_GET  # noqa: N815


@pytest.fixture
def dockerd(tmp_path_factory, monkeypatch):
    path = str(tmp_path_factory.mktemp("d") / "s")
    monkeypatch.setattr(engine, "SOCKET", path)
    with socketserver.UnixStreamServer(path, EngineHandler) as server:
        server.asked = []
        server.timeout = 30
        thread = threading.Thread(target=server.handle_request)
        thread.start()
        yield server
        thread.join()


def test_a_change_is_posted_as_json(dockerd):
    dockerd.answer = 204, b""
    engine.post("/containers/a b/update", {"Memory": 1})
    path = "/containers/a%20b/update"
    assert dockerd.asked == [("POST", path, "application/json", b'{"Memory": 1}')]


@pytest.mark.parametrize(
    ("status", "answer", "found"),
    [
        (200, b'{"Architecture": "arm64"}', engine.Image(architecture="arm64")),
        (404, b'{"message": "No such image"}', None),
    ],
)
def test_an_image_is_looked_up_at_the_socket(dockerd, status, answer, found):
    dockerd.answer = status, answer
    assert engine.image("app") == found
    assert dockerd.asked == [("GET", "/images/app/json", "application/json", b"")]


@pytest.mark.parametrize(
    ("status", "answer", "said"),
    [
        (400, b'{"message": "bad name"}', "refuses a request: bad name$"),
        (500, b"", "refuses a request: Internal Server Error$"),
        (200, b"<html>", "does not answer at .*: Expecting value"),
    ],
)
def test_a_docker_that_refuses_or_talks_nonsense(dockerd, status, answer, said):
    dockerd.answer = status, answer
    with pytest.raises(DockerFailed, match=said):
        engine.image("app")


class Compose:
    """A script in place of `docker compose`, which prints two files beside the project's own."""

    SCRIPT = 'echo "$* $TAG $NEFIA_TERM $STRAY" >>calls; cat warnings >&2; cat model 2>&-'
    """It fails while there is no model."""

    def __init__(self, directory):
        self.directory = directory
        self.file = directory / "compose.yaml"
        self.file.touch()
        self.service = ComposeConfig(name="shop", file=str(self.file), env=(("TAG", "Zq7Xw9"),))

    def resolves(self, warnings="", **model):
        (self.directory / "warnings").write_text(warnings)
        (self.directory / "model").write_text(json.dumps({"name": "shop", **model}))

    def calls(self):
        return (self.directory / "calls").read_text().splitlines()


@pytest.fixture
def compose(tmp_path, monkeypatch):
    monkeypatch.setattr(projects, "COMPOSE", ("sh", "-c", Compose.SCRIPT, "compose"))
    monkeypatch.setattr(projects, "_kept", {})
    return Compose(tmp_path)


def test_compose_resolves_the_project_with_the_variables_of_a_start(compose, tmp_path, monkeypatch):
    monkeypatch.setenv("STRAY", "of the daemon")
    override = tmp_path / "compose.override.yaml"
    override.touch()
    (tmp_path / ".env").write_text("# A comment\nA='a #1'\nexport B=\"b\"\nC=c # a comment\n")
    mounts = [
        {"type": "bind", "source": "/etc/shop", "target": "/a", "read_only": True},
        {"type": "bind", "source": "/srv/data", "target": "/b"},
        {"type": "volume", "source": "cache", "target": "/c", "read_only": True},
    ]
    compose.resolves(
        warnings='msg="The \\"PORT\\" variable is not set."\n' * 2,
        services={"web": {"image": "app", "volumes": mounts}},
        volumes={"cache": {"name": "shop_cache"}},
        secrets={"key": {"file": "/etc/key"}, "from_env": {}},
        configs={"site": {"file": "/etc/site"}},
    )

    project = read_project(compose.service)

    files = f"--file={compose.file} --file={override}"
    assert compose.calls() == [f"{files} config --format=json Zq7Xw9 0 "]
    assert project.name == "shop"
    assert project.files == (str(compose.file), str(override))
    assert project.images == ["app"]
    assert project.volumes == {"cache": Volume("shop_cache")}
    assert project.dot_env == (("A", "a #1"), ("B", "b"), ("C", "c"))
    assert project.paths_read == ("/etc/shop", "/etc/key", "/etc/site")
    assert project.unset == ("PORT",)


@pytest.mark.parametrize(
    ("printed", "said"),
    [
        ("docker: 'compose' is not a docker command.", "docker has no command compose; it needs"),
        ("invalid tag Zq7Xw9", r"refuses \S+compose.yaml: invalid tag \$\{TAG\}$"),
        ("failed to read .env: line 3: bad character in hunter2", "failed to read .env: line 3$"),
        ("env file /a/b not found", "not found; for a push to copy it, list it"),
    ],
)
def test_an_error_of_compose_is_quoted_without_secrets(compose, printed, said):
    (compose.directory / "warnings").write_text(printed)
    with pytest.raises(ProjectInvalid, match=said):
        read_project(compose.service)


@pytest.mark.parametrize(
    ("services", "said"),
    [({}, "has no service to start"), ([], "cannot read the answer of docker compose")],
)
def test_an_answer_of_compose_that_has_nothing_to_start(compose, services, said):
    compose.resolves(services=services)
    with pytest.raises(ProjectInvalid, match=said):
        read_project(compose.service)


def test_a_machine_without_docker(compose, tmp_path, monkeypatch):
    monkeypatch.setattr(projects, "COMPOSE", (tmp_path / "docker",))
    with pytest.raises(ProjectInvalid, match=r"docker cannot be run \(No such file"):
        read_project(compose.service)


def test_repeated_checks_ask_compose_again_only_after_a_change(compose):
    compose.resolves(services={"web": {"image": "app"}})
    assert recent_project(compose.service).images == ["app"]
    assert recent_project(compose.service).images == ["app"]
    assert len(compose.calls()) == 1

    compose.file.unlink()
    with pytest.raises(ProjectInvalid, match="does not exist"):
        recent_project(compose.service)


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


SECTION = {"name": "shop", "kind": "compose", "file": SHOP.file, "files": ["/etc/shop/site.conf"]}


@pytest.mark.parametrize(
    ("present", "changed", "is_checked"),
    [
        ([], "/etc/other", True),
        ([SECTION | {"env": {"TAG": "1"}}], "/etc/other", True),
        ([SECTION], "/etc/other", False),
        ([SECTION], "/srv/shop/.env", True),
        ([SECTION], "/etc/shop", True),
    ],
)
def test_a_push_is_refused_only_for_a_project_that_it_changes(
    monkeypatch, present, changed, is_checked
):
    monkeypatch.setattr(pushed, "run_in_view", lambda *_, seconds: (pushed.REFUSED, b"no image\n"))
    refusal = pytest.raises(InvalidConfiguration, match=r"^no image$")
    with refusal if is_checked else nullcontext():
        pushed.check_projects([SECTION], present, [Change(changed, None, None)])


def test_a_pushed_project_is_checked_among_the_new_files(monkeypatch):
    runs = []

    def run_in_view(command, env, changes, *, seconds):
        runs.append((command[-4:], env, changes))
        return 0, b""

    monkeypatch.setattr(pushed, "run_in_view", run_in_view)
    changes = [Change(SHOP.file, None, None)]
    pushed.check_projects([SECTION | {"env": {"TAG": 2}, "accept_local_data": ["db"]}], [], changes)
    assert runs == [((pushed.__name__, "shop", SHOP.file, "db"), {"TAG": "2"}, changes)]


@pytest.mark.parametrize(
    ("output", "why"), [(b"Traceback\nMemoryError\n", "MemoryError"), (b"", "it took too long")]
)
def test_a_check_of_a_push_that_does_not_finish(monkeypatch, output, why):
    monkeypatch.setattr(pushed, "run_in_view", lambda *_, seconds: (1, output))
    with pytest.raises(InvalidConfiguration, match=f"of shop could not be checked: {why}$"):
        pushed.check_projects([SECTION], [], [])


def test_the_check_of_a_push_prints_the_obstacles(compose, docker, capsys):
    compose.resolves(services={"db": {"image": "postgres"}})
    assert pushed.main("shop", str(compose.file)) == pushed.REFUSED
    assert "/var/lib/postgresql/data" in capsys.readouterr().out

    assert pushed.main("shop", str(compose.file), "db:/var/lib/postgresql/data") == 0


def test_config_check_tells_mistakes_from_what_only_this_machine_lacks(compose, docker):
    compose.resolves(services={"db": {"image": "postgres"}, "web": {"image": "unknown"}})
    config = SimpleNamespace(services=[compose.service])
    [mistake], [lack] = validation.obstacles(compose.service, config)
    assert DATA in mistake
    assert lack.endswith("run docker pull unknown")


def test_images_are_compared_by_architecture_date_and_layers(compose, docker):
    compose.resolves(services={"web": {"image": "app"}, "cache": {"image": "unknown"}})
    layers = {"Layers": ["sha256:1"]}
    docker["/images/app/json"] = {"Architecture": "arm64", "Created": "then", "RootFS": layers}
    assert [*validation.images(compose.service)] == [("app for arm64", ("then", ["sha256:1"]))]
