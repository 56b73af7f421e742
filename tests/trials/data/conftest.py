from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from tests.lab.machines.images import scratch
from tests.lab.procedures import YAML, form_cluster, own_config
from tests.lab.site import Site
from tests.trials.data.shop import Server, prepare
from tests.trials.programs.image import with_programs


@pytest.fixture(scope="session")
def programs_image(debian: str, image: Path) -> Path:
    return with_programs(debian, image)


@pytest.fixture
def site(programs_image: Path, timeouts: dict[str, str]) -> Iterator[Site]:
    """Three machines with the shop's code and the share, in a cluster without services."""
    with scratch() as directory:
        share = directory / "share"
        share.mkdir()
        with Site(directory, partial(Server, image=programs_image, share=share)) as site:
            for machine in site.machines:
                prepare(machine)
            site.machines[0].write(YAML, own_config(site.machines[0], timeouts))
            form_cluster(*site.machines)
            site.healthy()
            yield site
