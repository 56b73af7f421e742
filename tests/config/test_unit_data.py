"""A unit with a state directory has to say where its data is."""

from collections import defaultdict

import pytest
from attrs import evolve

from nefia.api.remarks.confinement import UnitDataNotDeclared
from nefia.config import carried_over, units
from nefia.config.kinds import missing_keys
from nefia.config.schema.systemd import SystemdConfig
from nefia.config.upgrade_steps import steps_before_upgrade
from nefia.services import machine_faults
from nefia.services.checks import eligibility
from tests.config.workspace import loaded

FAULT = UnitDataNotDeclared("shop", ("/var/lib/shop", "/var/lib/mail/out"))


@pytest.fixture(autouse=True)
def systemd(monkeypatch):
    def show(unit, *names):
        state = "shop mail/out" if unit == "shop.service" else ""
        return [defaultdict(str, StateDirectory=state)]

    monkeypatch.setattr(units, "show_recent", show)


def config_of(directory, more=""):
    service = f"{{name: shop, kind: systemd, unit: shop.service{more}}}"
    return loaded(directory, f"state_dir: {directory}\nservices: [{service}]")


def refused(config):
    return [*machine_faults.of_services(config)]


def test_a_new_unit_is_refused_and_is_a_fault(tmp_path):
    config = config_of(tmp_path)
    assert refused(config) == [FAULT]
    assert eligibility._may_have_remarks(config.services[0])
    assert eligibility._remarks_on("n1", config.services) == [FAULT]


@pytest.mark.parametrize("key", ["data: [/var/lib/shop]", "accept_local_data: []"])
def test_any_of_the_keys_settles_it(tmp_path, key):
    assert refused(config_of(tmp_path, f", {key}")) == []


def test_a_unit_without_a_state_directory_needs_no_key():
    assert missing_keys([SystemdConfig(name="web", unit="web.service")]) == []


def test_a_unit_from_before_the_upgrade_goes_on_until_its_settings_change(tmp_path):
    config = config_of(tmp_path)
    config.data_dir.mkdir()
    (config.data_dir / carried_over.LOG_NAME).touch()
    assert refused(config_of(tmp_path)) == []
    carried_over.settle(config_of(tmp_path))
    assert refused(config_of(tmp_path)) == []
    assert missing_keys(config_of(tmp_path).services) == [FAULT]
    assert refused(config_of(tmp_path, ", on_failure: retry")) == [FAULT]


def test_an_upgrade_asks_before_it_moves_such_a_unit(tmp_path):
    config = config_of(tmp_path)
    config = evolve(config, cluster=evolve(config.cluster, enabled=True, data_dir=tmp_path))
    (tmp_path / carried_over.LOG_NAME).touch()
    [step] = steps_before_upgrade(config)
    assert step.startswith("Before the upgrade: shop will move")
