import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.lab.site import Site
from tests.trials.data.shop import shop_site
from tests.trials.programs.image import with_programs

LITESTREAM_VERSION = "0.5.10"


@pytest.fixture(scope="session")
def litestream() -> Path:
    prefix = Path.home() / f".cache/nefia/litestream-{LITESTREAM_VERSION}"
    if not (prefix / "bin/litestream").exists():
        create = ["micromamba", "create", "--yes", "--prefix", prefix, "--channel", "conda-forge"]
        subprocess.run([*create, f"litestream={LITESTREAM_VERSION}"], check=True)
    return prefix / "bin/litestream"


@pytest.fixture(scope="session")
def programs_image(debian: str, image: Path) -> Path:
    return with_programs(debian, image)


@pytest.fixture
def site(programs_image: Path, timeouts: dict[str, str]) -> Iterator[Site]:
    with shop_site(programs_image, timeouts) as site:
        yield site
