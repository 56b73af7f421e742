from collections.abc import Iterator

import pytest

from tests.lab.site import Site
from tests.trials.compose.machines import docker_cluster


@pytest.fixture(scope="module")
def site(debian: str, timeouts: dict[str, str], pytestconfig: pytest.Config) -> Iterator[Site]:
    """The tests of a module run on this cluster, one after the other, and build on each other."""
    with docker_cluster(timeouts, newest_compose=pytestconfig.option.newest_compose) as formed:
        yield formed
