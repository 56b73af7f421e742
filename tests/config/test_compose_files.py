"""What Compose reads for a project counts as its `files`. tests/trials/compose has real Compose."""

import pytest
from attrs import evolve

from nefia.config.compose import named_files
from nefia.config.files import reading, writing
from nefia.config.push.bundle import Bundle, pack
from nefia.config.push.changes import describe, private_differences
from nefia.config.push.plan import PushPlan
from nefia.config.push.secrets import replaced_secrets
from nefia.config.schema.compose import ComposeConfig
from nefia.config.validation.compose import compared_files
from nefia.node.settings import file_digests
from tests.config.projects import compose as compose
from tests.config.projects import node
from tests.config.pushed_files import as_root
from tests.config.pushed_files import open_directory as open_directory


def found(directory, files: dict[str, str], **keys) -> set[str]:
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)
    service = ComposeConfig(name="shop", file=str(directory / "compose.yaml"), **keys)
    added = set(named_files.with_named_files(service).own_files) - set(service.own_files)
    return {path.removeprefix(f"{directory}/") for path in added}


@pytest.mark.parametrize(
    "text",
    [
        "services: {web: {env_file: a}}",
        "services: {web: {env_file: [./a, missing]}}",
        "services: {web: {env_file: !override [{path: a}]}}",
        "services: {web: {label_file: a}}",
        "services: {web: {security_opt: ['seccomp=a', 'seccomp:unconfined']}}",
        "x-base: &base {env_file: a}\nservices: {web: {<<: [*base], ports: !reset []}}",
        "services: {}\n---\nservices: {web: {env_file: a}}",
        "secrets: {key: {file: a}, other: {environment: A}}",
        "configs: {site: {file: b/../a}, kernel: {file: /proc/version}}",
    ],
)
def test_each_way_to_name_a_file(tmp_path, text):
    assert found(tmp_path, {"compose.yaml": text, "a": "", "unconfined": ""}) == {"a"}


def test_an_included_project_has_a_directory_of_its_own(tmp_path):
    files = {
        "compose.yaml": "include: [db/db.yaml]",
        "compose.override.yaml": "include: [{path: [b.yaml], project_directory: b, env_file: e}]",
        "db/db.yaml": "{include: [../compose.yaml], secrets: {key: {file: key}}}",
        "db/key": "",
        "b.yaml": "services: {web: {env_file: env}}",
        "b/env": "",
        "e": "",
    }
    assert found(tmp_path, files) == {"db/db.yaml", "db/.env", "db/key", "b.yaml", "b/env", "e"}


def test_of_an_extended_file_only_the_bases_count(tmp_path):
    files = {
        "compose.yaml": "services: {web: {extends: {file: lib/base.yaml, service: app}}}",
        "lib/base.yaml": """services:
            app: {extends: root, env_file: app.env}
            root: {extends: {file: more/root.yaml, service: root}}
            other: {env_file: other.env}""",
        "lib/more/root.yaml": "services: {root: {env_file: root.env}}",
        "lib/app.env": "",
        "lib/more/root.env": "",
        "lib/other.env": "",
    }
    assert found(tmp_path, files) == files.keys() - {"compose.yaml", "lib/other.env"}


def test_compose_itself_fills_in_the_variables(tmp_path, monkeypatch):
    asked = []

    def interpolate(service, texts, env_files):
        asked.append((texts, env_files))
        return ["live.env"], ""

    monkeypatch.setattr(named_files, "interpolate", interpolate)
    files = {"compose.yaml": "services: {web: {env_file: '${STAGE}.env'}}", "live.env": ""}
    assert found(tmp_path, files) == {"live.env"}
    assert found(tmp_path, files) == {"live.env"}
    assert asked == [(["${STAGE}.env"], (str(tmp_path / ".env"),))]


def test_declared_data_is_never_among_them(tmp_path):
    files = {"compose.yaml": "secrets: {key: {file: state/key}}", "state/key": ""}
    assert found(tmp_path, files, data=(str(tmp_path / "state"),)) == set()


@pytest.mark.parametrize(
    "text",
    [
        "{",
        "[1]",
        "%YAML 1.0\n---\na: b",
        r'a: "\UFFFFFFFF"',
        "\0",
        "services: [a]",
        "services: {web: {env_file: {path: [{}]}, extends: []}}",
        "services: {web: {extends: {file: compose.yaml, service: web}}}",
        "include: [compose.yaml, compose.yaml, compose.yaml, compose.yaml]",
        "services: {web: &web {<<: *web}}",
        'services: {web: {env_file: "a\\0"}}',
    ],
)
def test_a_faulty_file_is_left_to_compose(tmp_path, text):
    assert found(tmp_path, {"compose.yaml": text}) == set()


ENV_FILES = "services: {web: {env_file: [web.env, {path: local.env, required: false}]}}"


@pytest.mark.release
@as_root
def test_a_push_copies_them_in_secret_and_deletes_an_optional_one(open_directory):
    both = {"compose.yaml": ENV_FILES}
    source = node(open_directory / "one", **both, **{"web.env": "PASSWORD=new"})
    target = node(open_directory / "two", **both, **{"web.env": "PASSWORD=old", "local.env": "A=1"})
    shop = open_directory / "two/shop"
    before = file_digests(target)[f"{shop}/web.env/"]
    old_version = pack(target, b"")

    def install(data: bytes) -> list[str]:
        plan = PushPlan.of(target, Bundle.decode(data))
        changes = describe(PushPlan.present(target, plan), plan)
        writing.install(target, plan.file_sets, plan.absent_files())
        return changes

    assert install(pack(source, b"")) == [
        f"file {shop}/web.env: changed (content hidden)",
        f"file {shop}/local.env: removed",
    ]
    assert sorted(path.name for path in shop.iterdir()) == ["compose.yaml", "web.env"]
    assert file_digests(target)[f"{shop}/web.env/"] != before
    assert install(pack(source, b"")) == []

    install(old_version)
    assert (shop / "web.env").read_text() == "PASSWORD=old"
    assert (shop / "local.env").exists()


SHOP = """
x-app: &app {image: "shop:1", environment: {KEY: one}}
services:
  web: {<<: *app, command: serve --token two}
  cache: {image: "redis:7", environment: {image: three}}
"""


@as_root
@pytest.mark.parametrize("file", ["compose.yaml", "compose.override.yaml"])
@pytest.mark.parametrize(
    ("old", "new", "secret"),
    [
        ("redis:7", "redis:8", None),
        ("shop:1", "shop:2", None),
        ("one", "four", "declared"),
        ("two", "four", "undeclared"),
        ("three", "four", "declared"),
        ("KEY: one", "KEY: one, MORE: five", "undeclared"),
        ("{KEY: one}", '["KEY=one"]', "undeclared"),
        ("{KEY: one}", "{}", "declared"),
        ("services:", "services: [", "declared"),
    ],
)
def test_only_a_project_s_variables_are_declared_secrets(open_directory, file, old, new, secret):
    config = node(open_directory, **{file: SHOP})
    path = open_directory / "shop" / file
    good = PushPlan.of(config, Bundle.decode(pack(config, b"")))
    path.write_text(SHOP.replace(old, new))
    pushed = PushPlan.of(config, Bundle.decode(pack(config, b"")))
    declared = replaced_secrets(config, good, pushed).changed_in
    assert declared == ([str(path)] if secret == "declared" else [])
    assert private_differences(good, pushed) == ([str(path)] if secret else [])


NAMING = """
services:
  web: {image: "shop:1", env_file: web.env}
secrets: {password: {file: password}}
configs: {site: {file: nginx.conf}}
"""


@as_root
@pytest.mark.parametrize(
    ("file", "text", "is_replaced"),
    [
        ("web.env", "A=2", True),
        ("web.env", "A=1\nA=2", True),
        ("web.env", "# More\nA=1\nB=2", False),
        (".env", "", True),
        ("password", "A=1\nB=2", True),
        ("nginx.conf", "A=2", False),
    ],
)
def test_the_files_with_a_project_s_variables_and_secrets(open_directory, file, text, is_replaced):
    files = dict.fromkeys(("web.env", ".env", "password", "nginx.conf"), "A=1")
    config = node(open_directory, **{"compose.yaml": NAMING}, **files)
    path = open_directory / "shop" / file
    good = PushPlan.of(config, Bundle.decode(pack(config, b"")))
    path.write_text(text)
    pushed = PushPlan.of(config, Bundle.decode(pack(config, b"")))
    assert replaced_secrets(config, good, pushed).changed_in == [str(path)] * is_replaced


@as_root
def test_a_version_of_an_earlier_release_deletes_none_of_them(open_directory):
    config = node(open_directory / "one", **{"compose.yaml": ENV_FILES, "local.env": "A=1"})
    bundle = Bundle.decode(pack(config, b""))
    [files] = reading.current(config, [reading._empty_set(config.services[0])])
    plan = evolve(PushPlan.of(config, bundle), file_sets=(files,))
    assert not any(path.endswith("local.env") for path in plan.absent_files())


@as_root
def test_a_file_of_the_node_itself_is_not_copied(open_directory):
    config = node(open_directory / "one", **{"compose.yaml": "configs: {a: {file: ../nefia.yaml}}"})
    [files] = reading.collect(config)
    assert [*files.entries] == [str(open_directory / "one/shop/compose.yaml")]


def test_mounts_and_build_contexts_are_only_compared(compose):
    mounts = [
        {"type": "bind", "source": "/srv/a$$b.conf", "target": "/a", "read_only": True},
        {"type": "bind", "source": "/srv/data", "target": "/b"},
    ]
    web = {"build": {"context": "/srv/shop"}, "volumes": mounts}
    compose.resolves(services={"web": web, "tool": {"build": {"context": "https://a.test/a.git"}}})
    assert [*compared_files(compose.service)] == ["/srv/a$b.conf", "/srv/shop"]


@as_root
@pytest.mark.parametrize(("name", "is_replaced"), [("A", True), ("B", False)])
def test_a_variable_that_an_override_sets_again_is_replaced(open_directory, name, is_replaced):
    files = dict.fromkeys(("web.env", "password", "nginx.conf"), "A=1")
    config = node(open_directory, **{"compose.yaml": NAMING}, **files)
    good = PushPlan.of(config, Bundle.decode(pack(config, b"")))
    override = f"services: {{web: {{environment: {{{name}: '2'}}}}}}"
    (open_directory / "shop/compose.override.yaml").write_text(override)
    pushed = PushPlan.of(config, Bundle.decode(pack(config, b"")))
    assert bool(replaced_secrets(config, good, pushed).changed_in) == is_replaced
