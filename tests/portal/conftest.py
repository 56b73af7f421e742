from pathlib import Path

import pytest

from tests.node.simulated import run_simulated


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Run the tests that have a cluster on simulated time, where load cannot cost it its lease."""
    for item in items:
        if item.path.parent == Path(__file__).parent and "unformed" in item.fixturenames:
            item.add_marker(pytest.mark.trio(run=run_simulated), append=False)
