"""`kind: compose` in nefia.yaml and in a push. tests/trials/compose has real Docker."""

import os
import socketserver
import threading
from contextlib import nullcontext
from http.server import BaseHTTPRequestHandler
from types import SimpleNamespace

import pytest
from attrs import evolve

from nefia.base.errors import InvalidConfiguration
from nefia.config.compose import checks, command, engine, pushed
from nefia.config.compose import project as projects
from nefia.config.compose.command import ProjectInvalid
from nefia.config.compose.engine import DockerFailed
from nefia.config.compose.project import (
    Build,
    Dependency,
    Mount,
    Part,
    Project,
    Volume,
    read_project,
    recent_project,
)
from nefia.config.compose.stop_time import notes_on
from nefia.config.files import writing
from nefia.config.files.changes import Change
from nefia.config.files.sets import FileSet
from nefia.config.push.bundle import Bundle, pack
from nefia.config.push.changes import describe
from nefia.config.push.plan import PushPlan
from nefia.config.schema.compose import ComposeConfig
from nefia.config.schema.services import KINDS
from nefia.config.validation import compose as validation
from tests.config.projects import SHOP, node
from tests.config.projects import compose as compose
from tests.config.projects import docker as docker
from tests.config.pushed_files import as_root
from tests.config.pushed_files import open_directory as open_directory
from tests.config.workspace import workspace as workspace

NOBODY = 65534


def test_a_dash_in_the_name_puts_no_slice_into_another():
    assert ComposeConfig(name="my-shop", file="").slice == r"nefia_my\x2dshop.slice"


def test_only_a_file_with_a_default_name_has_an_override():
    assert "/srv/shop/compose.override.yaml" in SHOP.all_files
    assert KINDS["compose"](name="a", file="/a/prod.yaml").all_files == ("/a/prod.yaml", "/a/.env")


@as_root
@pytest.mark.parametrize("name", ["compose.yaml", "compose.override.yaml", ".env"])
def test_only_root_may_change_the_files(workspace, tmp_path, name):
    service = {
        "name": "shop",
        "kind": "compose",
        "accept_local_data": [],
        "file": str(tmp_path / "compose.yaml"),
    }
    (tmp_path / name).touch()
    assert workspace.mistakes(service) == []
    os.chown(tmp_path / name, NOBODY, 0)
    assert f"{name} belongs to the user nobody" in workspace.mistake(service)


@as_root
def test_nefia_in_a_container_refuses_it(workspace, monkeypatch):
    monkeypatch.setenv("NEFIA_CONTAINER", "1")
    service = {"name": "shop", "kind": "compose", "accept_local_data": [], "file": SHOP.file}
    assert "nefia runs in a container" in workspace.mistake(service)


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
        (Part("app", volumes=(Mount("volume", "/d", "data", read_only=True),)), "data"),
        (Part("app", volumes=(Mount("bind", "/d", "/srv/uploads/"),)), "/srv/uploads"),
        (Part("postgres"), f"db:{DATA}"),
        (Part("postgres", volumes=(Mount("volume", DATA, "data"),)), "data"),
    ],
)
def test_local_data_is_refused_until_it_is_accepted(docker, part, name):
    [refusal] = obstacles(part, data=Volume("shop_data"))
    assert "That data does not move" in refusal
    assert refusal.endswith(f'accept_local_data: ["{name}"]')
    assert obstacles(part, name, data=Volume("shop_data")) == []
    assert obstacles(part, f"{name}/", data=Volume("shop_data")) == []
    assert obstacles(part, f"{name}2", data=Volume("shop_data")) != []


@pytest.mark.parametrize(
    "part",
    [
        Part("app", volumes=(Mount("bind", "/d", "/etc", read_only=True),)),
        Part("postgres", volumes=(Mount("tmpfs", DATA),)),
        Part("postgres", tmpfs=f"{DATA}:size=1m"),
        Part("postgres", volumes=(Mount("volume", DATA, "data"),)),
    ],
)
def test_what_is_read_only_volatile_or_shared_passes(docker, part):
    assert obstacles(part, data=NFS) == []


def test_a_path_that_is_only_read_must_exist(docker):
    mounts = [Mount("bind", "/d", path, read_only=True) for path in ("/etc", "/srv/no-such")]
    project = Project("shop", (), {"web": Part("app", volumes=mounts)}, {})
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


def test_an_external_volume_counts_as_it_is(docker):
    part = Part("app", volumes=(Mount("volume", "/d", "data"),))
    docker["/volumes/uploads"] = {"Driver": "local", "Options": None}
    assert obstacles(part, data=Volume("uploads", external=True))
    docker["/volumes/uploads"]["Options"] = {"type": "nfs"}
    assert obstacles(part, data=Volume("uploads", external=True)) == []


@pytest.mark.parametrize(
    ("part", "said"),
    [
        (Part("shop:2"), "run docker pull shop:2"),
        (Part(build=Build(".")), f"run docker compose -f {SHOP.file} build db"),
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


def test_compose_resolves_the_project_with_the_variables_of_a_start(compose, tmp_path, monkeypatch):
    monkeypatch.setenv("STRAY", "of the daemon")
    monkeypatch.setenv("TZ", "of an operator's shell")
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
    assert compose.calls() == [f"{files} config --format=json Zq7Xw9 0 {tmp_path} "]
    assert project.name == "shop"
    assert project.files == (str(compose.file), str(override))
    assert project.images == ["app"]
    assert project.volumes == {"cache": Volume("shop_cache")}
    assert project.hidden == (("A", "a #1"), ("B", "b"), ("C", "c"))
    assert project.paths_needed == ["/etc/shop", "/etc/key", "/etc/site"]
    assert project.unset == ("PORT",)


@pytest.mark.parametrize(
    ("printed", "said"),
    [
        ("docker: 'compose' is not a docker command.", "docker has no command compose; it needs"),
        ("invalid tag Zq7Xw9", r"refuses \S+compose.yaml: invalid tag \$\{TAG\}$"),
        ("failed to read .env: line 3: bad character in hunter2", "failed to read .env: line 3$"),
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
    monkeypatch.setattr(command, "COMPOSE", (tmp_path / "docker",))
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


def test_the_secrets_are_the_values_as_the_containers_get_them(compose, tmp_path):
    (tmp_path / ".env").write_text("TOKEN=Zq7X\n")
    (tmp_path / "key").write_text("Nj8Rt4\n")
    environment = {"PASSWORD": "a$$bcd", "HOST": "postgres", "UNSET": None}
    compose.resolves(
        services={"postgres": {"image": "app", "environment": environment}},
        secrets={"key": {"file": str(tmp_path / "key")}},
    )
    project = read_project(compose.service)
    assert project.secrets == [("TOKEN", "Zq7X"), ("key", "Nj8Rt4"), ("PASSWORD", "a$bcd")]
    assert "Zq7X" not in repr(project)


SETS = [FileSet("shop", ("/etc/shop/site.conf",), {})]


@pytest.mark.parametrize(
    ("present", "changed", "is_checked"),
    [
        ([], "/etc/other", True),
        ([evolve(SHOP, env=(("TAG", "1"),))], "/etc/other", True),
        ([SHOP], "/etc/other", False),
        ([SHOP], "/srv/shop/.env", True),
        ([SHOP], "/etc/shop", True),
    ],
)
def test_a_push_is_refused_only_for_a_project_that_it_changes(
    monkeypatch, present, changed, is_checked
):
    monkeypatch.setattr(pushed, "run_in_view", lambda *_, seconds: (pushed.REFUSED, b"no image\n"))
    refusal = pytest.raises(InvalidConfiguration, match=r"^no image$")
    with refusal if is_checked else nullcontext():
        pushed.check_projects([SHOP], present, SETS, [Change(changed, None, None)])


@pytest.mark.parametrize(
    ("output", "why"), [(b"Traceback\nMemoryError\n", "MemoryError"), (b"", "it took too long")]
)
def test_a_check_of_a_push_that_does_not_finish(monkeypatch, output, why):
    monkeypatch.setattr(pushed, "run_in_view", lambda *_, seconds: (1, output))
    with pytest.raises(InvalidConfiguration, match=f"of shop could not be checked: {why}$"):
        pushed.check_projects([SHOP], [], [], [])


@pytest.fixture
def check_push(compose, docker, monkeypatch, capsys):
    """Checks a push that brings these parts. The check's process is this one."""

    def check(service, parts):
        def run_in_view(_, env, changes, *, seconds):
            compose.resolves(services=parts)
            projects._kept.clear()
            monkeypatch.setenv(pushed.REQUEST, env[pushed.REQUEST])
            return pushed.main(), capsys.readouterr().out.encode()

        projects._kept.clear()
        monkeypatch.setattr(pushed, "run_in_view", run_in_view)
        pushed.check_projects([service], [], [], [])

    return check


def test_the_check_of_a_push_has_all_keys_of_the_service(compose, check_push):
    parts = {"db": {"image": "postgres", "privileged": True}}
    with pytest.raises(InvalidConfiguration, match=f"accept_unfenced.*\n.*{DATA}"):
        check_push(compose.service, parts)
    accepting = evolve(compose.service, accept_unfenced=True, accept_local_data=(f"db:{DATA}",))
    check_push(accepting, parts)
    assert "Zq7Xw9" in compose.calls()[-1]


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
