"""A service's settings mean the same on every node. An older one has to name what has changed."""

import json
import shutil
from pathlib import Path

import pytest
from attrs import evolve

from nefia.base.errors import InvalidConfiguration, Permission
from nefia.cli import backup
from nefia.config.confinement import is_confined
from nefia.config.migrations import carried_over
from nefia.linux import landlock
from tests.cli.backups import machine, open_directory  # noqa: F401 - fixtures
from tests.cli.fake_daemon import run
from tests.config.old_node import CLOCK, DECLARED
from tests.config.old_node import node as node

pytestmark = pytest.mark.slow

SHOP = DECLARED | {"name": "shop", "run": ["sh", "-c", "docker run --rm shop"]}
RECORD = '{"clock": ["e737bc509d50ae09"], "shop": ["*"]}'
"""As 0.10.0 writes it."""
OLDER_NODES = pytest.mark.parametrize("record", [RECORD, "null", "[", None])
"""The others are that of a restored older backup, a corrupt one, and none."""


def upgraded(node, record):
    node.make_data()
    if record is not None:
        (node.state_dir / carried_over.FILE_NAME).write_text(record)
    return node


def refused_keys(node, *services):
    with pytest.raises(InvalidConfiguration) as refusal:
        node.load(*services)
    return [each["key"] for each in refusal.value.details["places"]]


@OLDER_NODES
def test_an_older_command_is_refused_until_it_has_a_key(node, record, monkeypatch):
    monkeypatch.setattr(landlock, "why_unavailable", lambda: "")
    assert refused_keys(upgraded(node, record), CLOCK) == ["services[0].data"]
    assert node.check().exit_code == 2
    assert is_confined(node.load(DECLARED).services[0])
    assert node.check().exit_code == 0


def test_a_command_that_is_not_in_the_record_needs_none(node):
    upgraded(node, RECORD).load(CLOCK | {"name": "new"})


def test_a_node_that_this_release_has_made_never_passes_for_an_older_one(node):
    carried_over.mark_if_new(node.load(CLOCK))
    node.make_data()
    node.load(CLOCK)


@OLDER_NODES
def test_no_start_makes_an_older_node_new(node, record):
    carried_over.mark_if_new(upgraded(node, record).load(DECLARED))
    assert refused_keys(node, CLOCK) == ["services[0].data"]


def test_a_user_who_cannot_read_the_record_can_load_the_file(node, monkeypatch):
    def read_bytes(path):
        raise PermissionError

    config = upgraded(node, "{}").load(CLOCK)
    monkeypatch.setattr(Path, "read_bytes", read_bytes)
    assert [*carried_over.check_older_services(config)] == []


def test_a_record_that_cannot_be_written_is_an_error(tmp_path):
    with pytest.raises(Permission, match="cannot be written: No such file"):
        carried_over.write(tmp_path / "missing", {})


@OLDER_NODES
def test_no_record_exempts_a_command_that_starts_containers(node, record):
    assert refused_keys(upgraded(node, record), SHOP) == ["services[0].run"]
    node.load(SHOP | {"accept_unfenced": True})


@OLDER_NODES
@pytest.mark.parametrize("run_line", [["./start.sh"], ["sh", "start.sh"], ["DIRECTORY/start.sh"]])
def test_a_script_that_starts_containers_fails_the_check_but_no_start(node, run_line, record):
    directory = node.path.parent
    (directory / "start.sh").write_text("#!/bin/sh\nexec docker run --rm shop\n")
    (directory / "start.sh").chmod(0o755)
    words = [each.replace("DIRECTORY", str(directory)) for each in run_line]
    upgraded(node, record).load(SHOP | {"run": words, "directory": str(directory)})

    checked = node.check()

    assert checked.exit_code == 2
    assert "containers_not_fenced" in checked.stderr
    assert f"{directory}/start.sh:2" in checked.stderr


def add_service(machine, service):  # noqa: F811 - a fixture
    with (machine.etc / "nefia.yaml").open("a") as file:
        file.write(f"  - {json.dumps(service)}\n")


@pytest.mark.release
@pytest.mark.parametrize("record", [None, {"clock": ["*"]}])
def test_a_restore_of_an_older_command_names_its_key(machine, monkeypatch, record):  # noqa: F811
    """The backup is that of 0.9.0, which has no record, or that of 0.10.0."""
    add_service(machine, CLOCK)
    manifest_of = backup._manifest_of
    monkeypatch.setattr(
        backup, "_manifest_of", lambda config: evolve(manifest_of(config), carried_over=record)
    )
    machine.lose()

    restored = machine.restore("--yes")

    assert restored.exit_code == 0
    assert "clock may be from before 0.10.0" in restored.stderr
    assert run("config", "check").exit_code == 2


@pytest.mark.release
def test_a_restored_cluster_of_this_release_is_no_older_one(machine):  # noqa: F811
    machine.lose()
    assert machine.restore("--yes").exit_code == 0
    add_service(machine, CLOCK)
    assert run("config", "check").exit_code == 0


def test_init_on_a_new_machine_refuses_a_start_of_containers(machine):  # noqa: F811
    shutil.rmtree(machine.root / "state")
    add_service(machine, SHOP)
    refused = run("cluster", "init", "--force")
    assert refused.exit_code == 2
    assert "accept_unfenced" in refused.stderr
