"""The tests mirror the package: one folder for each of its layers."""

import tarfile
from pathlib import Path

ROOT = Path(__file__).parent.parent
"""The root of the checkout."""
DEVELOPMENT_LOCK = ROOT / "packaging/development.txt"
PLAIN_FILES = {"filter": "data"} if hasattr(tarfile, "data_filter") else {}
"""The arguments for `extractall`. Debian 12's Python has no filters, and later ones want one."""
