"""Fixtures for the tests of services."""

import pytest
import trio

from nefia.services import systemd_units
from tests.node.simulated import at_once


@pytest.fixture
def drop_ins(tmp_path, monkeypatch):
    """Keep the units' drop-ins in the test's directory."""
    (tmp_path / "etc").mkdir()
    monkeypatch.setattr(systemd_units, "DROP_INS", tmp_path / "etc")
    # An abandoned thread would outlive that patch, and write to /etc or into the next test.
    monkeypatch.setattr(trio.to_thread, "run_sync", at_once)
