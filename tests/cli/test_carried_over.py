"""A service that needs a new key is refused, unless it ran like that before the upgrade."""

import json
import shutil

import pytest
from attrs import evolve

from nefia.cli import backup
from nefia.config import carried_over, load
from nefia.config.kinds import missing_keys
from nefia.config.schema.service_base import Origin
from tests.cli.backups import machine, open_directory  # noqa: F401 - fixtures
from tests.cli.fake_daemon import run
from tests.config.old_node import CLOCK, DECLARED
from tests.config.old_node import node as node

SHOP = {"name": "shop", "kind": "command", "run": ["sh", "-c", "docker run --rm shop"]}


@pytest.fixture
def upgraded(node):
    """A node on which 0.9.0 has run the shop, and which has been upgraded."""
    node.make_data()
    node.start(SHOP, DECLARED)
    return node


def test_a_new_node_refuses_a_command_that_starts_containers(node):
    node.refuses(SHOP)
    node.refuses({"name": "shop", "kind": "hook", "on_promote": ["docker", "start", "shop"]})


def test_a_node_that_this_release_has_made_never_passes_for_an_upgraded_one(node):
    node.start(CLOCK)
    node.start(CLOCK)
    node.refuses(CLOCK, SHOP)


def test_the_key_accepts_the_risk_and_ends_the_fault(node):
    config = node.load(SHOP | {"accept_unfenced": True})
    assert missing_keys(config.services) == []


def test_the_check_before_an_upgrade_passes_and_writes_nothing(node):
    node.make_data()
    [shop] = node.load(SHOP).services
    assert shop.origin is Origin.CARRIED_OVER
    assert not (node.state_dir / carried_over.FILE_NAME).exists()


def test_an_old_service_goes_on_with_a_fault(upgraded):
    config = upgraded.load(DECLARED, SHOP)
    assert [each.origin for each in config.services] == [Origin.NEW, Origin.CARRIED_OVER]
    faults = [(each.level, each.code()) for each in missing_keys(config.services)]
    assert faults == [("fault", "containers_not_fenced"), ("fault", "data_not_declared")]


def test_the_order_of_its_keys_is_no_change(upgraded):
    [shop] = upgraded.load(dict(reversed(SHOP.items()))).services
    assert shop.origin is Origin.CARRIED_OVER


@pytest.mark.parametrize(
    "change", [{"run": ["docker", "run", "shop:2"]}, {"env": {"A": "b"}}, {"name": "store"}]
)
def test_a_change_of_its_settings_needs_the_key(upgraded, change):
    upgraded.start(SHOP, CLOCK)
    upgraded.refuses(SHOP | change)


def test_another_old_service_cannot_begin_to_start_containers(upgraded):
    upgraded.refuses(SHOP | {"name": "clock"})


def test_a_rollback_to_the_old_settings_works(upgraded):
    upgraded.start(SHOP | {"accept_unfenced": True, "accept_local_data": []})
    [shop] = upgraded.load(SHOP).services
    assert shop.origin is Origin.CARRIED_OVER


def test_recording_a_service_does_not_restart_it_at_the_next_reload(node):
    node.make_data()
    before = node.load(SHOP, CLOCK)
    carried_over.settle(before)
    assert node.load(SHOP, CLOCK).services == before.services


def test_a_recorded_digest_keeps_its_meaning(node):
    """Later releases must find the same digest, or they would refuse the service."""
    more = {"stop_timeout": "90s", "env": {"A": "b"}, "check_failures": 2, "finishes_jobs": True}
    recorded = {"shop": ["e737bc509d50ae09dc121bb363287176b145302e59656bdc9404ff0b8f5f69b0"]}
    carried_over.write(node.state_dir, recorded)
    [shop] = node.load(SHOP | more).services
    assert shop.origin is Origin.CARRIED_OVER


def test_a_corrupt_record_is_made_again(upgraded):
    (upgraded.state_dir / carried_over.FILE_NAME).write_text("[")
    upgraded.start(SHOP)
    assert upgraded.load(SHOP).services[0].origin is Origin.CARRIED_OVER
    upgraded.refuses(SHOP | {"name": "other"})


@pytest.mark.parametrize("run_line", [["./start.sh"], ["sh", "start.sh"], ["DIRECTORY/start.sh"]])
@pytest.mark.parametrize("is_upgraded", [False, True])
def test_a_script_that_starts_containers_fails_the_check_but_no_start(node, run_line, is_upgraded):
    directory = node.path.parent
    (directory / "start.sh").write_text("#!/bin/sh\nexec docker run --rm shop\n")
    (directory / "start.sh").chmod(0o755)
    if is_upgraded:
        node.make_data()
    words = [each.replace("DIRECTORY", str(directory)) for each in run_line]
    node.start(SHOP | {"run": words, "directory": str(directory)})

    checked = run("--state-dir", str(node.state_dir), "config", "check", str(node.path))

    assert "starts containers" in checked.stderr
    assert checked.exit_code == (0 if is_upgraded else 2)


def add_shop(machine):  # noqa: F811 - a fixture
    with (machine.etc / "nefia.yaml").open("a") as file:
        file.write(f"  - {json.dumps(SHOP)}\n")


def origins(machine):  # noqa: F811
    config = load(machine.etc / "nefia.yaml", state_dir=None, environ={}, is_root=False)
    carried_over.settle(config)
    config = load(machine.etc / "nefia.yaml", state_dir=None, environ={}, is_root=False)
    return {each.name: each.origin for each in config.services}


@pytest.mark.parametrize("release", ["0.9.0", "this"])
def test_a_restore_keeps_an_old_service(machine, monkeypatch, release):  # noqa: F811
    (machine.root / "state" / carried_over.FILE_NAME).unlink()
    add_shop(machine)
    before = origins(machine)
    if release == "0.9.0":
        manifest_of = backup._manifest_of
        monkeypatch.setattr(
            backup, "_manifest_of", lambda config: evolve(manifest_of(config), carried_over=None)
        )
    machine.lose()

    assert machine.restore("--yes").exit_code == 0

    assert origins(machine) == before == dict.fromkeys(("app", "shop"), Origin.CARRIED_OVER)


def test_a_restored_cluster_of_this_release_is_no_upgraded_one(machine):  # noqa: F811
    machine.lose()
    assert machine.restore("--yes").exit_code == 0
    add_shop(machine)
    assert "accept_unfenced" in run("config", "check").stderr
    assert run("config", "check").exit_code == 2


def test_init_on_a_new_machine_refuses_it(machine):  # noqa: F811
    shutil.rmtree(machine.root / "state")
    add_shop(machine)
    refused = run("cluster", "init", "--force")
    assert refused.exit_code == 2
    assert "accept_unfenced" in refused.stderr
