"""Which commands are confined, and what the others are asked for."""

import grp
import os

import pytest

from nefia.base.errors import InvalidConfiguration
from nefia.cli.dev.nodes import lay_out
from nefia.config import carried_over, load
from nefia.config.confinement import is_confined
from nefia.config.kinds import missing_keys
from nefia.config.upgrade_steps import steps_before_upgrade
from nefia.linux import landlock
from nefia.node.settings import config_digests
from nefia.provisioning.push.requirements import new_obstacles
from nefia.services import machine_faults
from tests.cli.fake_daemon import run
from tests.config.old_node import CLOCK, DECLARED
from tests.config.old_node import node as node
from tests.config.pushed_files import as_root, configure


@pytest.fixture(autouse=True)
def _has_landlock(monkeypatch):
    monkeypatch.setattr(landlock, "why_unavailable", lambda: "")


@pytest.fixture
def upgraded(node):
    node.make_data()
    node.start(CLOCK)
    return node


def verdict(config):
    """Return whether the last command is confined, and the codes of the faults."""
    faults = [*missing_keys(config.services), *machine_faults.of_checks(config)]
    return is_confined(config.services[-1]), [each.code() for each in faults]


def test_a_new_command_is_confined_unasked(node):
    assert verdict(node.load(CLOCK)) == (True, [])


def test_an_old_command_is_confined_once_it_has_a_key_and_until_a_rollback(upgraded):
    assert verdict(upgraded.load(CLOCK)) == (False, ["data_not_declared"])
    assert verdict(upgraded.load(DECLARED)) == (True, [])
    assert verdict(upgraded.load(CLOCK)) == (False, ["data_not_declared"])
    assert verdict(upgraded.load(CLOCK | {"name": "new", "run": ["true"]})) == (True, [])


def test_a_renamed_old_command_needs_a_key(upgraded):
    with pytest.raises(InvalidConfiguration, match="must say where its data is"):
        upgraded.load(CLOCK | {"name": "new"})


def test_a_push_that_replaces_an_old_command_asks_the_new_one_for_a_key(upgraded):
    def obstacles(*services):
        return new_obstacles(upgraded.load(CLOCK), upgraded.load(*services), ())

    new = CLOCK | {"name": "new", "run": ["true"]}
    [obstacle] = obstacles(new)
    assert "new may be clock under another name" in obstacle
    assert obstacles(new | {"accept_local_data": []}) == []
    assert obstacles(CLOCK, new) == []


def test_a_node_that_takes_an_old_command_for_new_has_drift(upgraded):
    config = upgraded.load(CLOCK)
    as_old = config_digests(config)
    carried_over.write(config.state_dir, {})
    as_new = config_digests(upgraded.load(CLOCK))
    assert as_new.keys() == as_old.keys()
    assert as_new != as_old


def test_a_change_of_an_old_commands_settings_needs_a_key(upgraded):
    with pytest.raises(InvalidConfiguration, match=r"must say where its data is.*local_data: \[\]"):
        upgraded.load(CLOCK | {"stop_timeout": "5s"})
    upgraded.load(DECLARED | {"stop_timeout": "5s"})


def test_the_settings_of_a_stored_version_are_carried_over_too(node):
    node.make_data()
    older = [CLOCK | {"stop_timeout": "5s"}, CLOCK | {"name": "removed"}]
    stored = node.load(*older).services
    carried_over.settle(node.load(CLOCK), stored)
    assert [*map(is_confined, node.load(*older).services)] == [False, False]


def test_a_file_cannot_be_declared(node):
    config = node.load(CLOCK | {"accept_local_data": [str(node.path)]})
    assert verdict(config) == (True, ["data_is_no_directory"])


def test_without_landlock_a_new_command_needs_a_key(upgraded, monkeypatch):
    monkeypatch.setattr(landlock, "why_unavailable", lambda: "its kernel lacks Landlock")
    assert verdict(upgraded.load(CLOCK)) == (False, ["data_not_declared"])
    assert verdict(upgraded.load(DECLARED | {"name": "new"})) == (False, [])
    assert verdict(upgraded.load(CLOCK | {"name": "new", "run": ["true"]})) == (
        False,
        ["cannot_confine"],
    )

    checked = run("--state-dir", str(upgraded.state_dir), "config", "check", str(upgraded.path))
    assert checked.exit_code == 2
    assert "accept_local_data: []" in checked.stderr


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


@as_root
@pytest.mark.parametrize("is_upgrade", [False, True])
def test_the_check_before_an_upgrade_names_the_gained_groups(node, monkeypatch, is_upgrade):
    other = grp.getgrnam("daemon").gr_gid
    monkeypatch.setattr(os, "getgrouplist", lambda user, gid: [gid, other])
    if is_upgrade:
        node.make_data()
    node.path.write_text("services: [{name: web, kind: command, run: [sh], user: nobody}]")
    config = load(node.path, state_dir=str(node.state_dir), environ={}, is_root=True)
    said = " ".join(steps_before_upgrade(config))
    named = "Before the upgrade: web will gain the other groups of nobody: daemon." in said
    assert named == is_upgrade


@pytest.mark.parametrize("line", ["docker run --rm shop migrate", "systemd-run --wait migrate"])
def test_before_start_must_stay_inside_the_fence(tmp_path, line):
    with pytest.raises(InvalidConfiguration, match=r"before_start of app starts .* not fenced"):
        configure(tmp_path, before_start=line.split())
