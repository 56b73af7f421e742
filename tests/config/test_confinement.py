"""Which commands are confined, and what the others are asked for."""

import pwd

import pytest

from nefia.base.errors import InvalidConfiguration
from nefia.cli.dev.nodes import lay_out
from nefia.config import load
from nefia.config.confinement import is_confined, unconfinable
from nefia.config.schema.services import CommandConfig
from nefia.linux import landlock
from nefia.services import machine_faults
from tests.config.old_node import CLOCK, DECLARED
from tests.config.old_node import node as node
from tests.config.pushed_files import configure


@pytest.fixture(autouse=True)
def _has_landlock(monkeypatch):
    monkeypatch.setattr(landlock, "why_unavailable", lambda: "")


def verdict(config):
    """Return whether the last command is confined, and the codes of the faults."""
    faults = machine_faults.of_checks(config)
    return is_confined(config.services[-1]), [each.code() for each in faults]


def test_a_command_is_confined_unasked(node):
    assert verdict(node.load(CLOCK)) == (True, [])


def test_a_file_cannot_be_declared(node):
    config = node.load(CLOCK | {"accept_local_data": [str(node.path)]})
    assert verdict(config) == (True, ["data_is_no_directory"])


@pytest.mark.parametrize("command", [CLOCK, DECLARED, CLOCK | {"data": ["/var/lib/clock"]}])
def test_without_landlock_a_command_is_refused_until_the_code_is_ignored(
    node, monkeypatch, command
):
    monkeypatch.setattr(landlock, "why_unavailable", lambda: "its kernel lacks Landlock")
    assert verdict(node.load(command)) == (False, ["cannot_confine"])
    checked = node.check()
    assert checked.exit_code == 2
    assert "ignore_warnings" in checked.stderr

    node.load(command, ignore_warnings=["cannot_confine"])
    assert node.check().exit_code == 0


def give_home(monkeypatch, home):
    account = pwd.struct_passwd(("shop", "", 1, 1, "", str(home), ""))
    monkeypatch.setattr(pwd, "getpwnam", lambda _: account)
    monkeypatch.setattr(pwd, "getpwuid", lambda _: account)


@pytest.mark.parametrize("user", ["shop", None])
@pytest.mark.parametrize(
    ("home", "keys", "is_refused"),
    [
        ("/var/cache", {}, True),
        ("/var/cache", {"accept_local_data": ()}, True),
        ("/var/cache", {"data": ("/var/cache/uploads",)}, True),
        ("/var/run", {}, True),
        ("/var/cache", {"data": ("/var/cache",)}, False),
        ("/var/cache", {"shared_data": ("/var",)}, False),
        ("/var/run", {"accept_local_data": ("/run",)}, False),
        ("/var/cache", {"is_in_development": True}, False),
        ("/var/lib", {}, False),
        ("/var/cache/nobody-has-made-this", {}, False),
        ("/dev", {}, False),
    ],
)
def test_a_home_that_every_command_can_write_has_to_be_declared(
    monkeypatch, user, home, keys, is_refused
):
    give_home(monkeypatch, home)
    faults = unconfinable([CommandConfig(name="shop", run=("app",), user=user, **keys)])
    named = [(each.code(), each.user, each.home) for each in faults]
    assert named == [("home_not_declared", "shop", home)] * is_refused


def test_the_check_refuses_such_a_home_and_its_remedy_works(node, monkeypatch):
    give_home(monkeypatch, "/var/cache")
    node.load(DECLARED)
    checked = node.check()
    assert checked.exit_code == 2
    assert "home_not_declared" in checked.stderr

    node.load(CLOCK | {"accept_local_data": ["/var/cache"]})
    assert node.check().exit_code == 0


@pytest.mark.parametrize("why_not", ["", "its kernel lacks Landlock"])
def test_nefia_dev_confines_nothing_and_asks_for_nothing(tmp_path, monkeypatch, why_not):
    monkeypatch.setattr(landlock, "why_unavailable", lambda: why_not)
    [node] = lay_out(tmp_path, 1)
    config = load(node.directory / "nefia.yaml", state_dir=None, environ={}, is_root=False)
    assert verdict(config) == (False, [])


@pytest.mark.parametrize("written", ["0027", '"027"', "27"])
def test_a_umask_is_octal_however_it_is_written(node, written):
    node.path.write_text(f"services: [{{name: a, kind: command, run: [sh], umask: {written}}}]")
    config = load(node.path, state_dir=str(node.state_dir), environ={}, is_root=False)
    assert config.services[0].umask == "0027"


@pytest.mark.parametrize("written", ["0089", "u=rwx", "1777", True])
def test_a_wrong_umask(tmp_path, written):
    with pytest.raises(InvalidConfiguration, match="is not a umask"):
        configure(tmp_path, umask=written)


@pytest.mark.parametrize("line", ["docker run --rm shop migrate", "systemd-run --wait migrate"])
def test_before_start_must_stay_inside_the_fence(tmp_path, line):
    with pytest.raises(InvalidConfiguration, match=r"before_start of app starts .*not fenced"):
        configure(tmp_path, before_start=line.split())
