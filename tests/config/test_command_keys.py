"""The checks and the push know a command's `directory`, `env_file` and own PATH."""

import os

import pytest
from attrs import evolve

from nefia.base.errors import InvalidConfiguration
from nefia.config.files.reading import collect
from nefia.config.push.bundle import Bundle, pack
from nefia.config.push.changes import describe
from nefia.config.push.plan import PushPlan
from nefia.config.schema.services import CommandConfig, HookConfig
from nefia.config.validation.ownership import trusted_paths
from nefia.config.validation.programs import lacking
from nefia.node.settings import config_digests
from nefia.provisioning.push.requirements import new_obstacles
from nefia.services.checks.eligibility import why_unreadable
from nefia.services.machine_faults import of_checks
from tests.cli.fake_daemon import run
from tests.config.pushed_files import as_root, configure
from tests.config.pushed_files import code_in_tmp as code_in_tmp
from tests.config.pushed_files import open_directory as open_directory
from tests.config.workspace import workspace as workspace

NOBODY = 65534


@pytest.fixture
def venv(tmp_path):
    """The `bin` of a virtual environment, with gunicorn."""
    directory = tmp_path / "venv/bin"
    directory.mkdir(parents=True)
    (directory / "gunicorn").write_text("#!/bin/sh\n")
    (directory / "gunicorn").chmod(0o755)
    return directory


@pytest.mark.parametrize("written", ["QUIT", "SIGQUIT", "quit"])
def test_a_stop_signal_as_supervisord_and_systemd_write_it(tmp_path, written):
    assert configure(tmp_path, stop_signal=written).services[0].stop_signal == "QUIT"


@pytest.mark.parametrize(
    ("keys", "said"),
    [
        ({"stop_signal": "STOP"}, "is no stop signal; write TERM or INT"),
        ({"stop_signal": 3}, "is no stop signal"),
        ({"directory": "srv/shop"}, "is not an absolute path"),
        ({"env_file": ".env"}, "is not an absolute path"),
    ],
)
def test_mistakes(tmp_path, keys, said):
    with pytest.raises(InvalidConfiguration, match=said):
        configure(tmp_path, **keys)


@pytest.mark.parametrize("key", ["env", "env_file"])
@pytest.mark.usefixtures("code_in_tmp")
def test_a_program_is_found_in_the_services_own_path(tmp_path, venv, key):
    (tmp_path / "app.env").write_text(f"PATH={venv}\n")
    values = {"env": {"PATH": venv}, "env_file": tmp_path / "app.env"}
    config = configure(tmp_path, run=["gunicorn"], **{key: values[key]})
    assert why_unreadable(config.services) == ""
    assert lacking(config) == []
    assert str(venv / "gunicorn") in config_digests(config)


def test_a_program_that_only_the_daemons_path_has_is_missing(tmp_path, venv):
    config = configure(tmp_path, run=["sh"], env={"PATH": venv})
    assert why_unreadable(config.services) == "sh, which run of app needs, cannot be run"
    assert lacking(config) == ["sh"]


def test_relative_paths_are_those_of_the_directory(tmp_path):
    line = ["sh", "manage.sh"]
    config = configure(tmp_path, run=line, can_run=line, directory=tmp_path)
    assert why_unreadable(config.services).startswith(f"{tmp_path}/manage.sh, which run of app")
    (tmp_path / "manage.sh").touch()
    assert why_unreadable(config.services) == ""
    assert lacking(config) == ["./manage.sh"], "can_run does not run there"
    assert ("services[0].run", tmp_path / "manage.sh") in trusted_paths(config)


def test_a_standby_may_lack_a_directory_that_an_earlier_service_mounts():
    app = CommandConfig(name="app", run=("/no/shop/venv/bin/gunicorn",), directory="/no/shop")
    mount = HookConfig(name="mount", on_promote=("true",))
    assert why_unreadable([mount, app]) == ""
    assert why_unreadable([app, mount]) == "/no/shop, the directory of app, does not exist"
    assert "cannot be run" in why_unreadable([mount, evolve(app, run=("/no/gunicorn",))])


@as_root
@pytest.mark.parametrize("key", ["directory", "env_file"])
def test_only_root_may_change_what_roots_service_works_with(workspace, tmp_path, key):
    path = tmp_path / "shop"
    path.mkdir() if key == "directory" else path.touch()
    os.chown(path, NOBODY, 0)
    service = {"name": "app", "kind": "command", "run": ["/bin/true"], key: str(path)}
    assert f"{key}: {path} belongs to the user nobody" in workspace.mistake(service)
    assert workspace.mistakes(service | {"user": "nobody"}) == []


@as_root
@pytest.mark.parametrize("owned", ["gunicorn", ""])
@pytest.mark.parametrize("key", ["env", "env_file"])
def test_root_runs_nothing_of_another_user_through_its_own_path(workspace, venv, owned, key):
    os.chown(venv / owned, NOBODY, 0)
    (workspace.directory / "app.env").write_text(f"PATH={venv}\n")
    settings = {"env": {"PATH": str(venv)}, "env_file": str(workspace.directory / "app.env")}
    service = {"name": "app", "kind": "command", "run": ["gunicorn"], key: settings[key]}
    assert f"{venv / owned} belongs to the user nobody" in workspace.mistakes(service)[0]
    assert workspace.mistakes(service | {"user": "nobody"}) == []


@as_root
def test_another_user_cannot_put_a_program_in_front_of_roots(workspace, venv, tmp_path):
    (tmp_path / "first").mkdir()
    os.chown(tmp_path / "first", NOBODY, 0)
    service = {"name": "app", "kind": "command", "run": ["gunicorn"]}
    mistake = workspace.mistake(service | {"env": {"PATH": f"{tmp_path}/first:{venv}"}})
    assert mistake.startswith(f"services[0].env.PATH: {tmp_path}/first belongs to the user nobody")


@as_root
def test_a_script_behind_a_program_of_the_own_path_is_checked(workspace, venv, tmp_path):
    (venv / "gunicorn").rename(venv / "python3")
    script = tmp_path / "app.py"
    script.touch()
    os.chown(script, NOBODY, 0)
    line = ["/bin/sh", "-c", f"A=1 python3 {script}"]
    service = {"name": "app", "kind": "command", "run": line, "env": {"PATH": str(venv)}}
    assert f"{script} belongs to the user nobody" in workspace.mistake(service)


@as_root
def test_a_relative_path_after_cd_is_not_taken_for_one_of_the_directory(workspace, tmp_path):
    (tmp_path / "manage.sh").touch()
    line = ["/bin/sh", "-c", "cd /elsewhere && exec ./manage.sh"]
    service = {"name": "app", "kind": "command", "run": line, "directory": str(tmp_path)}
    assert "give the service a directory and use no cd" in workspace.mistake(service)
    assert lacking(workspace.load(service | {"user": "nobody"})) == []


def test_a_directory_that_only_the_leader_has_mounted_is_no_drift(tmp_path):
    config = configure(tmp_path, run=["sh", "manage.sh"], directory=tmp_path / "volume")
    assert str(tmp_path / "volume/manage.sh") not in config_digests(config)


def test_a_missing_environment_file_costs_the_eligibility(tmp_path):
    config = configure(tmp_path, env_file=tmp_path / "app.env")
    assert "the env_file of app, cannot be read" in why_unreadable(config.services)


def plan_for(target, source_directory, **keys):
    """Return the plan of a push from another node's configuration directory."""
    return PushPlan.of(target, Bundle.decode(pack(configure(source_directory, **keys), b"")))


def test_a_push_is_judged_by_the_environment_file_that_it_brings(tmp_path, venv):
    target = configure(tmp_path / "two")
    target.state_dir.mkdir()
    source = tmp_path / "one"
    source.mkdir()
    (source / "app.env").write_text(f"PATH={venv}\n")
    keys = {"run": ["gunicorn"], "env_file": source / "app.env"}
    assert plan_for(target, source, **keys).validate(target)[1] == []

    (source / "app.env").write_text("\nhunter2\n")
    with pytest.raises(InvalidConfiguration, match="env_file of app, has a mistake in line 2"):
        plan_for(target, source, **keys).validate(target)


@as_root
def test_a_push_cannot_bring_a_path_that_another_user_owns(tmp_path, venv):
    """The directory is root's on the sender."""
    target = configure(tmp_path / "two")
    target.state_dir.mkdir()
    source = tmp_path / "one"
    source.mkdir()
    (source / "app.env").write_text(f"PATH={venv}\n")
    plan = plan_for(target, source, run=["gunicorn"], env_file=source / "app.env")
    (source / "app.env").unlink()
    assert new_obstacles(target, plan.validate(target)[0], []) == []

    os.chown(venv / "gunicorn", NOBODY, 0)
    [obstacle] = new_obstacles(target, plan.validate(target)[0], [])
    assert "belongs to the user nobody" in obstacle


@pytest.mark.parametrize("is_listed", [False, True])
@pytest.mark.parametrize("is_link", [False, True])
def test_a_diff_hides_an_environment_file_whatever_its_mode(open_directory, is_listed, is_link):
    shop = open_directory / "shop"
    shop.mkdir(mode=0o755)
    file = shop / ("production" if is_link else ".env")
    if is_link:
        (shop / ".env").symlink_to("production")
    config = configure(open_directory / "etc", env_file=shop / ".env", files=[shop] * is_listed)

    def plan(text):
        file.write_text(text)
        file.chmod(0o644)
        return PushPlan.present(config)

    before = plan("DSN=hunter1\n")
    after = plan("DSN=hunter2\n")
    [line] = describe(before, after)
    assert line.endswith("changed (content hidden)")
    assert "  + DSN=hunter2" in describe(before, after, reveal=True)


@pytest.mark.parametrize("name", ["SECRET_KEY", "DB_PASS", "export AWS_SECRET_ACCESS_KEY"])
def test_a_diff_hides_secret_variables_in_any_file(open_directory, name):
    file = open_directory / "settings"
    config = configure(open_directory / "etc", files=[file])
    file.touch()
    file.chmod(0o644)
    before = PushPlan.present(config)
    file.write_text(f"{name}='hunter 2'\n")
    assert describe(before, PushPlan.present(config))[-1] == f"  + {name}=(hidden)"


def test_another_environment_file_is_drift(tmp_path):
    file = tmp_path / "app.env"
    config = configure(tmp_path / "etc", env_file=file)
    file.write_text("A=1\n")
    before = config_digests(config)
    file.write_text("A=2\n")
    assert config_digests(config)[f"{file}/"] != before[f"{file}/"]


def test_the_validator_gets_the_variables_of_the_file(tmp_path):
    (tmp_path / "app.env").write_text("A=file\nB=file\n")
    keys = {"env_file": tmp_path / "app.env", "env": {"B": "env"}, "validate": ["true"]}
    [files] = collect(configure(tmp_path / "etc", **keys))
    assert dict(files.env) == {"A": "file", "B": "env"}


@pytest.mark.parametrize(
    ("content", "said"),
    [("hunter2\n", "has a mistake in line 1"), ("NEFIA_TERM=hunter2\n", "sets NEFIA_TERM")],
)
def test_config_check_refuses_a_faulty_environment_file(tmp_path, content, said):
    (tmp_path / "app.env").write_text(content)
    config = configure(tmp_path, env_file=tmp_path / "app.env")
    assert why_unreadable(config.services) == "", "an edit moves no service"
    result = run("--config", str(config.path), "config", "check")
    assert result.exit_code == 2
    assert said in result.stderr
    assert "hunter2" not in result.stderr


def test_an_environment_file_that_anybody_can_change_is_a_fault(tmp_path):
    (tmp_path / "app.env").touch()
    configure(tmp_path, env_file=tmp_path / "app.env")
    (tmp_path / "app.env").chmod(0o666)
    config = configure(tmp_path, env_file=tmp_path / "app.env")  # The daemon still starts.
    result = run("--config", str(config.path), "config", "check")
    assert result.exit_code == 2
    assert [each.code() for each in of_checks(config)] == ["env_file_writable"]


def test_a_signal_that_would_kill_nefias_own_worker_is_a_mistake(tmp_path):
    worker = ["nefia", "queue", "work"]
    configure(tmp_path, run=worker, stop_signal="INT")
    configure(tmp_path, run=["celery"], stop_signal="USR1")
    with pytest.raises(InvalidConfiguration, match="stop_signal: would kill nefia queue work"):
        configure(tmp_path, run=worker, stop_signal="USR1")
