"""Projects with rarer keys, and a Compose or a Docker that fails."""

import json
import subprocess
import sys
from types import SimpleNamespace

import pytest
from attrs import evolve

from nefia.base.errors import InvalidConfiguration
from nefia.config.compose import builds, checks, command, engine, health, lacks
from nefia.config.compose.command import ProjectInvalid
from nefia.config.compose.engine import DockerFailed
from nefia.config.compose.named_files import with_named_files
from nefia.config.compose.project import Dependency, Part, Project, read_project
from nefia.config.files import writer
from nefia.config.validation import compose as validation
from tests.config.projects import SHOP, node
from tests.config.projects import compose as compose
from tests.config.projects import docker as docker
from tests.config.pushed_files import as_root

WEB = {"web": {"image": "app"}}


@pytest.fixture
def interpolating(monkeypatch):
    """Compose knows only the variable KEY. Returns the options of each such call."""

    def run(argv, *, input, **options):  # noqa: A002
        if not input:
            return real_run(argv, input=input, **options)
        calls.append([word for word in argv if word.startswith("--") and "file=" in word])
        answer = input.replace(b"${KEY}", b"pa$$s")
        return subprocess.CompletedProcess(argv, int(b"${" in answer), answer, b"")

    calls = []
    real_run = subprocess.run
    monkeypatch.setattr(subprocess, "run", run)
    return calls


def test_a_secret_from_a_variable_is_passed_on_and_masked(compose, interpolating):
    secrets = {"token": {"name": "token", "environment": "KEY"}}
    compose.resolves(services=WEB, secrets=secrets)
    project = read_project(compose.service)
    assert project.variables == {"KEY": "pa$s"}
    assert ("token", "pa$s") in project.secrets
    assert not any(checks._external_contents(compose.service, project))

    (compose.directory / ".env").touch()
    read_project(compose.service)
    assert interpolating == [["--file=-"], ["--file=-", f"--env-file={compose.directory}/.env"]]


def test_named_files_may_be_in_the_home_and_an_unknown_one_is_left_out(compose, interpolating):
    home = compose.directory / "home"
    home.mkdir()
    (home / "web.env").touch()
    web = {"env_file": ["~/web.env", {"path": "${UNSET:?}.env", "required": False}]}
    compose.file.write_text(json.dumps({"include": ["${UNSET:?}"], "services": {"web": web}}))
    found = with_named_files(evolve(compose.service, env=(("HOME", str(home)),)))
    assert found.named_files == (str(home / "web.env"),)
    assert found.optional_named_files == ()


def test_a_compose_that_hangs_is_given_up(compose, monkeypatch):
    monkeypatch.setattr(command, "COMPOSE", ("sh", "-c", "exec sleep 100"))
    monkeypatch.setattr(command, "CONFIG_SECONDS", 0.01)
    with pytest.raises(ProjectInvalid, match=r"took more than 0\.01 s"):
        read_project(compose.service)


def test_a_dependency_that_is_not_started_delays_nothing(docker):
    web = Part(image="app", depends_on={"debugger": Dependency("service_healthy")})
    assert [*health.late_checks(SHOP, Project("shop", (SHOP.file,), {"web": web}, {}))] == []


def test_hardware_and_plugins_are_looked_for_on_the_machine(compose, docker, monkeypatch):
    nvidia = {"resources": {"reservations": {"devices": [{"driver": "nvidia"}]}}}
    web = {"devices": ["/dev/null:/dev/a", "vendor.com/gpu=all"], "logging": {"driver": "loki"}}
    compose.resolves(services={"web": {"image": "app", "deploy": nvidia, **web}})
    project = read_project(compose.service)
    monkeypatch.setattr(lacks, "PLUGIN_DIRECTORIES", [str(compose.directory)])
    monkeypatch.setattr(lacks, "NVIDIA_HOOKS", ["no-such-hook"])
    hardware, plugin = lacks.lacks_of(compose.service, project)
    assert "needs the device driver nvidia" in hardware
    assert "needs the log driver loki" in plugin

    (compose.directory / "loki.sock").touch()
    monkeypatch.setattr(lacks, "NVIDIA_HOOKS", ["no-such-hook", sys.executable])
    assert [*lacks.lacks_of(compose.service, project)] == []


class TestTheDirectoryOfAVolume:
    @pytest.fixture
    def service(self, compose, docker):
        mount = {"type": "volume", "source": "db", "target": "/a"}
        volume = {"name": "shop_db", "labels": {"own": "label"}}
        compose.resolves(services={"web": {"volumes": [mount]}}, volumes={"db": volume})
        docker["/info"]["DockerRootDir"] = "/docker"
        return evolve(compose.service, data=("db",))

    @pytest.mark.parametrize("creates", [True, False])
    def test_only_accept_creates_it_and_does_so_like_compose(self, service, monkeypatch, creates):
        posts = []
        monkeypatch.setattr(engine, "post", lambda *request: posts.append(request))
        found = validation.data_directory(service, "db", creates)
        assert found == "/docker/volumes/shop_db/_data"
        labels = {"com.docker.compose.project": "shop", "com.docker.compose.volume": "db"}
        volume = {"Name": "shop_db", "DriverOpts": {}, "Labels": {"own": "label", **labels}}
        assert posts == [("/volumes/create", volume)] * creates

    def test_a_failure_of_docker_names_it(self, service, monkeypatch):
        def hang(*_):
            raise DockerFailed("it hangs")

        monkeypatch.setattr(engine, "_request", hang)
        with pytest.raises(InvalidConfiguration, match="db of shop cannot be found: it hangs"):
            validation.data_directory(service, "db", creates=False)


@as_root
def test_a_project_that_compose_refuses_gets_no_advice(compose, tmp_path):
    assert [*validation.advice(node(tmp_path / "etc"))] == []


@as_root
def test_a_check_compares_the_pushed_projects_with_the_present(tmp_path, monkeypatch):
    def check_projects(new, present, sets, changes):
        checked.append(([it.name for it in new], [it.name for it in present]))

    checked = []
    monkeypatch.setattr("nefia.config.files.writer.check_projects", check_projects)
    config = node(tmp_path)
    services = [{"name": "store", "kind": "compose", "file": "/srv/store/compose.yaml"}]
    text = json.dumps({"services": services})
    plan = SimpleNamespace(services=lambda: services, text=text, file_sets=())
    writer._check_projects(config, plan, changes=())
    assert checked == [(["store"], ["shop"])]


def test_the_command_that_builds_an_image_shows_no_variable(compose):
    project = Project("shop", (SHOP.file,), {}, {})
    remedy = builds.how_to_build(compose.service, project, "web")
    plain = builds.how_to_build(SHOP, project, "web")
    assert remedy == f"export the variables of the service's env, and {plain}"
