"""Fixtures for tests of the mesh."""

import pytest
import trio

from tests.net.net_driver import Meshes


@pytest.fixture
def meshes(nursery: trio.Nursery) -> Meshes:
    return Meshes(nursery)
