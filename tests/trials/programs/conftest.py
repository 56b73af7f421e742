from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.lab.site import Site
from tests.trials.programs.image import with_programs
from tests.trials.programs.machines import Outside, cluster_with


@pytest.fixture(scope="session")
def programs_image(debian: str, image: Path) -> Path:
    return with_programs(debian, image)


@pytest.fixture(scope="module")
def site(programs_image: Path, timeouts: dict[str, str]) -> Iterator[Site]:
    """The tests of a module deploy their programs on this cluster, one after the other."""
    with cluster_with(programs_image, timeouts) as formed:
        yield formed


@pytest.fixture(scope="module")
def outside(site: Site, programs_image: Path) -> Outside:
    return site.add(Outside(site, programs_image))
