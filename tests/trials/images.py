"""A Debian system that runs this checkout, without building a package for each change.

The package is built and installed once, and kept in the cache until its recipe or its dependencies
change. A layer above it replaces the program and the units with those of the working tree.
"""

from __future__ import annotations

import fcntl
import hashlib
import shutil
import subprocess
import tempfile
from pathlib import Path

from tests.end_to_end.nspawn import ENVIRONMENT, base_image
from tools.debian_package import ROOT, build
from tools.debian_system import layer

INSTALL = "apt-get install --yes --no-install-recommends wireguard-tools wireguard-go"
"""It leaves out the recommended kernel, which a container does not need."""
RECIPE = ("packaging/requirements.txt", "packaging/debian/rules", "packaging/debian/control")


def image_of_checkout(release: str, directory: Path) -> Path:
    """Return the layers for a `Machine`. Later edits of the checkout do not change them."""
    base = base_image(release)
    below, root = f"{_installed(release, base)}:{base}", directory / "checkout"
    with layer(Path(below), root):
        [program] = root.glob("usr/lib/nefia/lib/*/site-packages/nefia")
        shutil.rmtree(program)
        shutil.copytree(ROOT / "nefia", program, ignore=shutil.ignore_patterns("__pycache__"))
        _run_in(root, f"python3 -m compileall -q /{program.relative_to(root)}")
        for unit in ROOT.glob("packaging/*.service"):
            # packaging/debian/rules makes the same two changes.
            text = unit.read_text().replace("/usr/local/bin/", "/usr/bin/")
            text = text.replace("ProtectHome=read-only", "ProtectHome=yes")
            (root / "lib/systemd/system" / unit.name).write_text(text)
    return Path(f"{root.with_suffix('.above')}:{below}")


def _installed(release: str, base: Path) -> Path:
    """Return the cached layer that installing the package adds to `base`."""
    recipe = hashlib.sha256(b"".join((ROOT / name).read_bytes() for name in RECIPE))
    cached = base.with_name(f"{base.name}-nefia-{recipe.hexdigest()[:8]}")
    with base.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not cached.exists():
            with tempfile.TemporaryDirectory(dir=base.parent) as name:
                root = Path(name) / "root"
                with layer(base, root):
                    package = build(ROOT, release, root / "var/tmp")
                    _run_in(root, f"{INSTALL} /var/tmp/{package.name}")
                root.with_suffix(".above").rename(cached)
    return cached


def _run_in(root: Path, command: str) -> None:
    argv = ("chroot", root, *ENVIRONMENT, "sh", "-c", command)
    subprocess.run(argv, check=True, stdout=subprocess.DEVNULL)
