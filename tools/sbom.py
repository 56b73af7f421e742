"""Writes a Debian package's software bill of materials (SBOM): `python -m tools.sbom PACKAGE`.

Syft makes it, in the format CycloneDX, from the unpacked package. It lists the Python packages,
the libraries that are compiled into their wheels, and the carried Python with its own libraries.
"""

import asyncio
import json
import os
import platform
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import rattler

from tools import conda_python
from tools.debian_package import PREFIX
from tools.debian_system import cached

SYFT = "1.44.0"
CATALOGERS = "conda-meta-cataloger,python-installed-package-cataloger,sbom-cataloger"


def write_sbom(package: Path) -> Path:
    """Return the new file, which lies beside the package. This checkout must have built that."""
    out = package.with_suffix(".cdx.json")
    version = subprocess.check_output(["dpkg-deb", "--field", package, "Version"], text=True)
    with tempfile.TemporaryDirectory(prefix="nefia-sbom-") as root:
        subprocess.run(["dpkg-deb", "--extract", package, root], check=True)
        carried = Path(root + PREFIX)
        add_conda_records(conda_python.installation(PREFIX), carried)
        _rename_sboms_of_wheels(carried)
        argv = [str(_syft()), "scan", "--quiet", f"dir:{root}", f"--base-path={root}"]
        argv += ["--source-name=nefia", f"--source-version={version.strip()}"]
        argv += [f"--override-default-catalogers={CATALOGERS}", f"--output=cyclonedx-json={out}"]
        settings = {"SYFT_CHECK_FOR_APP_UPDATE": "false", "SYFT_FILE_METADATA_SELECTION": "none"}
        subprocess.run(argv, env=os.environ | settings, check=True)
    return out


def add_conda_records(installation: Path, carried: Path) -> None:
    """Give `carried` conda's record of each package of which it has a file.

    The Debian package leaves out those records, and whole packages such as Tk and pip.
    """
    present = {
        str((directory / name).relative_to(carried))
        for directory, _, names in carried.walk()
        for name in names
        if not (directory / name).is_symlink()  # The CAs and the time zones are the machine's.
    }
    (carried / "conda-meta").mkdir()
    for record in installation.glob("conda-meta/*.json"):
        files = json.loads(record.read_text())["files"]
        if present & {each for each in files if not each.startswith("share/licenses/")}:
            shutil.copy(record, carried / "conda-meta")


def _rename_sboms_of_wheels(carried: Path) -> None:
    """A wheel lists its compiled libraries in a file of any name. Syft goes by the suffix."""
    for sbom in [*carried.glob("lib/*/site-packages/*.dist-info/sboms/*.json")]:
        sbom.rename(sbom.with_suffix(".cdx.json"))


def _syft() -> Path:
    """Return conda-forge's build of Syft, which is fetched on first use."""

    def make(target: Path) -> None:
        with tempfile.TemporaryDirectory(dir=target.parent) as name:
            scratch = Path(name)
            records = conda_python.solve([f"syft =={SYFT}"], platform.machine(), scratch)
            asyncio.run(rattler.install(records, target, cache_dir=scratch, show_progress=False))

    return cached(f"syft-{SYFT.replace('.', '-')}", make) / "bin/syft"


if __name__ == "__main__":
    for argument in sys.argv[1:]:
        print(write_sbom(Path(argument)))
