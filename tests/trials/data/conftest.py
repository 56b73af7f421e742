import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.lab.site import Site
from tests.trials.data.shop import shop_site
from tests.trials.programs.image import with_programs


@pytest.fixture(scope="session")
def litestream(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The program that NEFIA_LITESTREAM names, or else the newest one of conda-forge."""
    if named := os.environ.get("NEFIA_LITESTREAM"):
        program = Path(named).resolve()
    else:
        prefix = tmp_path_factory.mktemp("litestream") / "environment"
        create = ["micromamba", "create", "--yes", "--prefix", prefix, "--channel", "conda-forge"]
        subprocess.run([*create, "litestream"], check=True)
        program = prefix / "bin/litestream"
    subprocess.run([program, "version"], check=True)
    return program


@pytest.fixture(scope="session")
def programs_image(debian: str, image: Path) -> Path:
    return with_programs(debian, image)


@pytest.fixture
def site(programs_image: Path, timeouts: dict[str, str]) -> Iterator[Site]:
    with shop_site(programs_image, timeouts) as site:
        yield site
