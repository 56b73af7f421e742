"""An operator's own Python 3.15 on a Debian, apart from the one in nefia's package."""

import shutil
from pathlib import Path

from tools import conda_python

PREFIX = "/opt/python"
PYTHON = f"{PREFIX}/bin/python{conda_python.VERSION}"
LINKS = ("usr/local/bin/python3", f"usr/local/bin/python{conda_python.VERSION}")


def installation() -> Path:
    """Return the files that `add_python` copies. The directory's name changes with them."""
    return conda_python.installation(PREFIX)


def add_python(root: Path) -> None:
    """Make it the `python3` of the system below `root`."""
    shutil.copytree(installation(), root / PREFIX.lstrip("/"), symlinks=True)
    (root / "usr/local/bin").mkdir(parents=True, exist_ok=True)
    for link in LINKS:
        (root / link).symlink_to(PYTHON)
