"""`config check` adds its notes only while the running daemon's cluster is not upgraded."""

from unittest.mock import Mock

import pytest

from nefia.base.feature_levels import NEWEST_LEVEL, OLDEST_LEVEL
from nefia.cli.config.old_daemon import notes_before_upgrade
from nefia.cli.framework import Setup
from tests.cli.fake_daemon import FakeDaemon


@pytest.mark.parametrize(("level", "notes"), [(OLDEST_LEVEL, ["a step"]), (NEWEST_LEVEL, [])])
def test_it_names_the_steps_only_before_the_upgrade(tmp_path, monkeypatch, level, notes):
    monkeypatch.setattr("nefia.cli.hub.feature.notes_on_addresses", lambda _: ["a step"])
    setup = Setup()
    setup.state_dir = str(tmp_path)
    with FakeDaemon(tmp_path, status={"feature_level": level}):
        assert notes_before_upgrade(setup, Mock(services=[])) == notes
