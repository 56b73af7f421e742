"""What a bare Debian needs to run scripts/install, since it has no way to a package index."""

import shutil
import subprocess
import sys
from pathlib import Path

from tests.lab.first_hub import APT_OPTIONS
from tests.lab.machines import python
from tests.lab.machines.images import with_packages
from tests.lab.machines.nspawn import base_image
from tests.manual.pages import blocks, commands
from tests.packaged import BUILD_TOOL, LOCK
from tools.debian_package import ROOT

[(INSTALL, _)] = commands(blocks("docs/start/install.md")[0])
PREREQUISITES = "apt-get install iproute2 wireguard-tools dnsmasq-base"
"""The script installs these itself, but the lab needs wireguard-go beside them."""
CHECKOUT = "root/my nefia"


def script_in(checkout: str) -> str:
    return f"cd '/{checkout}' && umask 077 && PIP_NO_INDEX=1 PIP_FIND_LINKS=/root/wheels {INSTALL}"


SCRIPT = script_in(CHECKOUT)


def download(files: Path, *wanted: str | Path) -> None:
    pip = (sys.executable, "-m", "pip", "download", "-q", "--dest", files / "root/wheels")
    subprocess.run([*pip, *wanted], check=True)


def image_with_checkout(debian: str, files: Path, prerequisites: str = PREREQUISITES) -> Path:
    """Put the checkout, its wheels and Python 3.15 into `files`, and return all layers."""
    download(files, "--no-deps", "--requirement", LOCK)
    download(files, BUILD_TOOL)
    python.add_python(files)
    left_out = shutil.ignore_patterns(".*", "__pycache__", "dist", "fixtures")
    shutil.copytree(ROOT, files / CHECKOUT, ignore=left_out)
    archives = with_packages(debian, "venv", f"{prerequisites} --download-only {APT_OPTIONS}")
    return Path(f"{files}:{archives}:{base_image(debian)}")


def installed(root: Path) -> set[Path]:
    """Return the files and links below /usr/local, but for the bytecode."""
    return {
        each.relative_to(root)
        for each in (root / "usr/local").rglob("*")
        if each.is_symlink() or (each.is_file() and each.suffix != ".pyc")
    }
