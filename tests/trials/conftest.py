"""Fixtures for the trials on Debian machines."""

import os
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.lab.company import Company
from tests.lab.machines.images import image_of, scratch
from tests.lab.machines.nspawn import nspawn
from tests.lab.procedures import MANUAL, VIRTUAL_IP
from tests.lab.site import Site
from tests.lab.virtual_ip_watch import on_one_host
from tools.debian_package import ROOT, build


@pytest.fixture(scope="session")
def debian(pytestconfig: pytest.Config) -> str:
    """The release of --debian. This skips the test if no such machine can boot here."""
    if os.geteuid() != 0 or not all(map(shutil.which, ("mmdebstrap", "systemd-nspawn"))):
        pytest.skip("needs root, mmdebstrap and systemd-nspawn")
    return pytestconfig.option.debian


@pytest.fixture
def disks() -> Iterator[Path]:
    """A directory for a site whose machines have file systems of their own."""
    with scratch() as directory:
        yield directory


@pytest.fixture(scope="session")
def image(debian: str, pytestconfig: pytest.Config) -> Iterator[Path]:
    """Debian with this checkout installed. A module overrides this to boot something else."""
    with scratch() as directory:
        yield image_of(debian, directory, pytestconfig.option.release)


@pytest.fixture
def debian_site(disks: Path, image: Path) -> Iterator[Site]:
    """A site on the manual's network, with no machine yet. `add_machine` boots the `image`."""
    with Site(disks, nspawn(image), count=0, network=MANUAL) as site:
        yield site


@pytest.fixture(scope="session")
def package(debian: str, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The Debian package of this checkout."""
    return build(ROOT, tmp_path_factory.mktemp("package"))


@pytest.fixture
def company(debian_site: Site) -> Company:
    """No two of its machines may ever have the virtual IP at once, not even silently."""
    if not all(map(shutil.which, ("pebble", "curl"))):
        pytest.skip("needs pebble and curl")
    debian_site.add(on_one_host(debian_site.machines, VIRTUAL_IP))
    return Company(debian_site)
