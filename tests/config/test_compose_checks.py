"""What a project may have, and what it needs of a machine. tests/trials/compose has real Docker."""

import os
import re
import subprocess
from fnmatch import fnmatch
from types import SimpleNamespace

import msgspec
import pytest
from attrs import evolve
from hypothesis import given
from hypothesis import strategies as st
from ruamel.yaml import YAML

from nefia.base.errors import InvalidConfiguration
from nefia.config.compose import checks, engine, lacks, local_data
from nefia.config.compose import project as projects
from nefia.config.compose.keys import PART_KEYS
from nefia.config.compose.project import Build, Mount, Network, Part, Project
from nefia.config.data_places import local_data_of
from nefia.config.kinds import kind_of
from nefia.config.validation.compose import check_declared
from tests.config.projects import SHOP
from tests.config.projects import compose as compose
from tests.config.projects import docker as docker
from tools.debian_package import ROOT

MINUTE = 60 * 10**9


@pytest.fixture
def said(compose, docker):
    """Returns the obstacles of a project whose one part has these keys."""

    def obstacles(web, top=None, **keys) -> str:
        compose.resolves(**{"services": {"web": {"image": "app", **web}}, **(top or {})})
        projects._kept.clear()
        return "\n".join(checks.obstacles_of(evolve(compose.service, **keys)))

    return obstacles


def bind(source: str, **more) -> dict:
    return {"volumes": [{"type": "bind", "source": source, "target": "/a", **more}]}


def volume(key: str, **more) -> dict:
    return {"volumes": [{"type": "volume", "source": key, "target": "/a", **more}]}


@pytest.mark.parametrize(
    ("web", "top", "named"),
    [
        ({"pre_start": [{"command": ["migrate"]}]}, {}, "web of shop has pre_start"),
        ({"volumes_from": ["db"]}, {}, "has volumes_from"),
        ({"of_a_later_version": False}, {}, "has of_a_later_version"),
        ({"network_mode": "container:vpn"}, {}, "has network_mode: container:NAME"),
        ({"pid": "container:a"}, {}, "has pid: container:NAME"),
        ({"volumes": [{"type": "image", "target": "/a"}]}, {}, "a mount of the type image"),
        (bind("/etc", read_only=True, novel=1), {}, "a mount with novel"),
        ({}, {"models": {"a": {}}}, "the top level of shop has models"),
    ],
)
def test_a_key_that_is_not_listed_is_refused_by_its_name(said, web, top, named):
    assert f"{named}, which nefia does not support" in said(web, top)
    assert said(web, top, accept_unfenced=True) != ""


def test_ordinary_keys_pass(said):
    web = {"x-own": 1, "entrypoint": None, "network_mode": "service:db", "cap_add": ["NET_ADMIN"]}
    assert (
        said(web | {"cgroup": "private", "logging": {"driver": "none"}}, {"x-base": {"a": 1}}) == ""
    )


@pytest.mark.parametrize(
    ("web", "top"),
    [
        (bind("/var/run/docker.sock"), {}),
        (bind("/run/docker.sock", read_only=True), {}),
        (bind("/run/containerd", read_only=True), {}),
        (bind("/", read_only=True), {}),
        (volume("run"), {"volumes": {"run": {"driver_opts": {"o": "bind", "device": "/run"}}}}),
        ({"use_api_socket": True}, {}),
        ({"privileged": True}, {}),
        ({"post_start": [{"privileged": True}]}, {}),
        ({"pid": "host"}, {}),
        ({"cgroup": "host"}, {}),
        ({"cap_add": ["cap_sys_admin"]}, {}),
        ({"cap_add": ["ALL"]}, {}),
    ],
)
def test_a_way_out_of_the_fence_needs_accept_unfenced(said, monkeypatch, web, top):
    monkeypatch.setattr(lacks, "HIDDEN_FROM_DAEMON", ("/",))  # This machine has no Docker.
    refusal = said(web, top, accept_local_data=("run",))
    assert refusal.endswith("accept_unfenced: true if it starts no such process")
    assert said(web, top, accept_local_data=("run",), accept_unfenced=True) == ""


def _unanswered(*_):
    raise engine.DockerFailed("it has not started yet")


EXTERNAL = {"a": {"name": "shared", "external": True}}


@pytest.mark.parametrize(
    ("web", "top", "lack", "path", "answer"),
    [
        ({}, {"networks": EXTERNAL}, "the network shared", "/networks/shared", {}),
        ({"network_mode": "lan"}, {}, "the network lan", "/networks/lan", {}),
        (
            {},
            {"volumes": EXTERNAL},
            "the external volume shared",
            "/volumes/shared",
            {"Driver": "a"},
        ),
        (
            {},
            {"volumes": {"a": {"driver": "rclone"}}},
            "the volume driver rclone",
            "/plugins/rclone/json",
            {"Enabled": True},
        ),
        (
            {},
            {"networks": {"a": {"driver": "weave"}}},
            "the network driver weave",
            "/info",
            {"Plugins": {"Network": ["weave"]}},
        ),
        (
            {"logging": {"driver": "gelf"}},
            {},
            "the log driver gelf",
            "/info",
            {"Plugins": {"Log": ["gelf"], "Volume": None}},
        ),
        ({"cpus": 3}, {}, "3 processors", "/info", {"NCPU": 4}),
        ({"runtime": "runsc"}, {}, "the runtime runsc", "/info", {"Runtimes": {"runsc": {}}}),
    ],
)
def test_what_a_project_names_must_be_in_this_docker(said, docker, web, top, lack, path, answer):
    docker["/info"]["NCPU"] = 2
    assert f"shop needs {lack}, which this machine lacks" in said(web, top)
    docker[path] = docker.get(path, {}) | answer
    engine._info.cache_clear()
    assert "lacks" not in said(web, top)


@pytest.mark.parametrize(
    ("web", "top", "refusal"),
    [
        ({"devices": [{"source": "/dev/absent"}]}, {}, "needs the device /dev/absent"),
        ({"devices": ["/dev/absent:/dev/a"]}, {}, "needs the device /dev/absent"),
        (bind("/srv/absent", bind={"create_host_path": False}), {}, "mounts /srv/absent"),
        ({}, {"secrets": EXTERNAL}, "is external, which only Swarm supports"),
    ],
)
def test_and_on_this_machine(said, web, top, refusal):
    assert refusal in said(web, top)


@pytest.mark.parametrize(
    ("own", "of_image", "first"),
    [
        ({"test": ["CMD", "a"], "interval": "2m0s"}, {}, "2m"),
        ({}, {"Test": ["CMD", "a"], "Interval": 5 * MINUTE}, "5m"),
        ({"test": ["CMD", "b"]}, {"Interval": 5 * MINUTE}, "5m"),
        ({"test": ["CMD", "a"], "start_period": "1s", "start_interval": "3m"}, {}, "3m"),
        ({"test": ["CMD", "a"], "interval": "5m", "start_period": "10s"}, {}, ""),
        ({"interval": "1s"}, {"Test": ["CMD", "a"], "Interval": 5 * MINUTE}, ""),
        ({"disable": True}, {"Test": ["CMD", "a"], "Interval": 5 * MINUTE}, ""),
        ({"test": ["NONE"]}, {"Test": ["CMD", "a"], "Interval": 5 * MINUTE}, ""),
    ],
)
def test_a_health_check_must_first_run_within_start_timeout(said, docker, own, of_image, first):
    docker["/images/app/json"] = {"Config": {"Healthcheck": of_image}}
    assert re.findall(r"sooner than (\w+)", said({"healthcheck": own})) == first.split()
    assert said({"healthcheck": own}, start_timeout=301) == ""


@pytest.mark.parametrize(("condition", "is_late"), [("healthy", True), ("started", False)])
def test_health_checks_that_wait_for_each_other_add_up(said, condition, is_late):
    db = {"image": "app", "healthcheck": {"test": ["CMD", "a"]}}
    web = db | {"depends_on": {"db": {"condition": f"service_{condition}"}}}
    refusal = said({}, {"services": {"db": db, "web": web}}, start_timeout=45)
    assert refusal.startswith("web of shop cannot be healthy sooner than 1m") == is_late


CIFS = {"type": "cifs", "device": "//new/share", "o": "password=hunter2"}


@pytest.mark.parametrize(
    ("existing", "is_refused"),
    [
        ({"Driver": "local", "Options": CIFS}, False),
        ({"Driver": "local", "Options": CIFS | {"device": "//old/share"}}, True),
        ({"Driver": "local", "Options": None}, True),
        ({"Driver": "rclone:latest", "Options": CIFS}, True),
    ],
)
def test_a_volume_that_exists_must_have_the_options_of_the_file(said, docker, existing, is_refused):
    docker["/volumes/shop_a"] = existing
    refusal = said(volume("a"), {"volumes": {"a": {"name": "shop_a", "driver_opts": CIFS}}})
    assert ("give the volume a new name" in refusal) == is_refused
    assert not re.search("hunter2|/share", refusal)


VOLUMES = {
    "rows": {"name": "shop_rows"},
    "bound": {"driver_opts": {"type": "none", "o": "bind", "device": "/etc"}},
    "disk": {"driver_opts": {"type": "ext4", "device": "/dev/sdb"}},
    "share": {"driver_opts": CIFS},
}


@pytest.mark.parametrize(
    ("web", "key", "name", "directory"),
    [
        (volume("rows"), "data", "rows", "/docker/volumes/shop_rows/_data"),
        (volume("bound"), "shared_data", "bound", "/etc"),
        (volume("share"), "shared_data", "share", None),
        (bind("/srv/db/rows"), "data", "/srv/db/", "/srv/db"),
    ],
)
def test_declared_data_has_a_directory(said, compose, docker, web, key, name, directory):
    docker["/info"]["DockerRootDir"] = "/docker"
    assert said(web, {"volumes": VOLUMES}, **{key: (name,)}) == ""
    service = evolve(compose.service, **{key: (name,)})
    assert local_data.directory_of(service, name, creates=False) == directory


def test_local_data_is_compared_by_its_directory(said, compose, docker):
    docker["/info"]["DockerRootDir"] = "/docker"
    names = ("rows", "web:/cache", "share", "/srv/db/")
    said(volume("rows"), {"volumes": VOLUMES})
    service = evolve(compose.service, accept_local_data=names)
    assert local_data_of([service]) == {
        service.name: ["/docker/volumes/shop_rows/_data", "/srv/db"]
    }


@pytest.mark.parametrize(
    ("name", "why"),
    [
        ("web:/a", "no container mounts a volume of that name"),
        ("share", "is not on the disk of one machine"),
        ("disk", "only while it is in use"),
    ],
)
def test_data_without_a_directory_is_refused(said, compose, name, why):
    assert why in said({}, {"volumes": VOLUMES}, data=(name,))
    with pytest.raises(InvalidConfiguration, match=why):
        local_data.directory_of(evolve(compose.service, data=(name,)), name, creates=True)


# What is printed for pasting.

NAMES = st.from_regex(r"[a-zA-Z0-9._-]{1,8}", fullmatch=True)
PATHS = st.text(
    st.characters(exclude_categories=("C", "Zl", "Zp"), exclude_characters="/."), min_size=1
)


@pytest.mark.release
@given(directory=PATHS, part=NAMES, network=PATHS)
def test_a_remedy_reaches_docker_as_it_was_meant(directory, part, network):
    file = f"/srv/{directory}/compose.yaml"
    networks = {"a": Network(network + "-net", external=True)}
    project = Project("shop", (file,), {part: Part(build=Build("."))}, {}, networks=networks)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(engine, "_request", lambda *_: None)
        patch.setattr(engine, "info", engine.Info)
        remedies = [each.partition(" run ")[2] for each in lacks.lacks_of(SHOP, project)]
    script = "docker() { printf '%s\\n' \"$@\"; }\n" + "\n".join(remedies)
    words = subprocess.run(["sh", "-c", script], capture_output=True, text=True).stdout.split("\n")

    def name(text: str) -> list[str]:
        return ["--", text] if text.startswith("-") else [text]

    build = ["compose", "-f", file, "build", *name(part)]
    assert words == [*build, "network", "create", *name(f"{network}-net"), ""]


@given(directory=PATHS, key=NAMES)
def test_the_advised_key_accepts_the_data(directory, key):
    mounts = (
        Mount("bind", "/a", f"/srv/{directory}"),
        Mount("volume", "/b", key),
        Mount("volume", "/c"),
    )
    project = Project("shop", (), {"web": Part("app", volumes=mounts)}, {})
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(engine, "_request", lambda *_: None)
        refusal = local_data.refusal(SHOP, local_data.undeclared(SHOP, project))
        pasted = YAML(typ="safe").load(refusal.rpartition("give the service ")[2])
        accepted = msgspec.convert(pasted["accept_local_data"], tuple[str, ...])
        assert local_data.undeclared(evolve(SHOP, accept_local_data=accepted), project) == []


def test_the_reference_names_each_supported_key():
    reference = (ROOT / "docs/reference/compose-projects.md").read_text()
    named = re.findall(r"`([\w*]+)[`:]", reference)
    assert [key for key in sorted(PART_KEYS) if not any(fnmatch(key, it) for it in named)] == []


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
@pytest.mark.parametrize(
    ("text", "name", "is_refused"),
    [
        ("include: [a]", "a", True),
        ("include: [{path: b, env_file: a}]", "a", True),
        ("include: [sub/b]", "sub/.env", True),
        ("services: {web: {extends: {file: a, service: base}}}", "a", True),
        ("services: {web: {env_file: a}}", "a", False),
        ("secrets: {key: {file: a}}", "a", False),
    ],
)
def test_only_root_may_change_a_file_that_defines_parts(said, compose, text, name, is_refused):
    compose.file.write_text(text)
    path = compose.directory / name
    path.parent.mkdir(exist_ok=True)
    path.touch(0o644)
    assert said({}) == ""
    os.chown(path, 65534, 65534)
    assert (f"chown root {path}" in said({})) == is_refused


@pytest.mark.parametrize(
    ("web", "named"), [({}, []), (volume("rows"), ["rows"]), (bind("/srv/rows"), ["/srv/rows"])]
)
def test_a_project_needs_a_key_for_its_data(said, compose, web, named):
    said(web)
    config = SimpleNamespace(services=[evolve(compose.service, accept_local_data=None)])
    [finding] = check_declared(config)
    assert finding.keys[0] == "services[0].data"
    assert "wiped at each start" in finding.message
    assert [each for each in ("/srv/rows", "rows") if f" {each}" in finding.message] == named

    declared = evolve(compose.service, accept_local_data=None, data=tuple(named))
    assert [*check_declared(SimpleNamespace(services=[declared]))] == []
    assert local_data.undeclared(declared, projects.recent_project(declared)) == []


def test_also_if_compose_cannot_read_it(compose):
    config = SimpleNamespace(services=[evolve(compose.service, accept_local_data=None)])
    assert len([*check_declared(config)]) == 1


def test_a_missing_accept_local_data_is_compared_like_an_empty_one(compose):
    """0.10.0 cannot tell them apart, and a rolling upgrade must show no drift."""
    service = evolve(compose.service, data=("rows",), accept_local_data=None)
    assert kind_of(service).compared_as["accept_local_data"] == ()
