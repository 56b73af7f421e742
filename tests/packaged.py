"""What the packages are made of."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path

from packaging.markers import Marker

from tests import ROOT

PACKAGING = ROOT / "packaging"
LOCK = PACKAGING / "requirements.txt"
[BUILD_TOOL] = tomllib.loads((ROOT / "pyproject.toml").read_text())["build-system"]["requires"]
"""The requirement that pip installs in order to build nefia."""
INSTALLED = {
    "share/man/man1/nefia.1": "nefia.1",
    "share/bash-completion/completions/nefia": "completions/nefia.bash",
    "share/zsh/site-functions/_nefia": "completions/nefia.zsh",
    "share/fish/vendor_completions.d/nefia.fish": "completions/nefia.fish",
    **{
        f"share/nefia/{name}": name
        for name in (
            "nefia.service",
            "nefia-guard.service",
            "nefia-stop-order.service",
            "nefia-files.socket",
            "nefia-files@.service",
            "needrestart.conf",
            "prometheus-alerts.yaml",
            "grafana-dashboard.json",
        )
    },
}
"""The installed files, each with its source in packaging/."""


def lock_for(python: str, directory: Path) -> Path:
    """Write the users' lock for one version of Python, and return its path.

    pip judges a marker by its own Python, in spite of `--python-version`.
    """
    entries = re.findall(r"(?m)^(\w\S+)(?: ; (.*))? (\\\n(?: +--hash.*\n)+)", LOCK.read_text())
    path = directory / "requirements.txt"
    path.write_text(
        "".join(
            f"{requirement} {hashes}"
            for requirement, marker, hashes in entries
            if not marker or Marker(marker).evaluate({"python_full_version": python})
        )
    )
    return path
