"""A Debian system that runs this checkout, without building a package for each change.

The package is built and installed once, and kept in the cache until its recipe or its dependencies
change. A layer above it replaces the program and the units with those of the working tree.
"""

import fcntl
import hashlib
import os
import shutil
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.lab.machines.nspawn import ENVIRONMENT, base_image
from tests.releases.installed import export, install
from tools.debian_package import PREFIX, ROOT, build
from tools.debian_system import layer

INSTALL = "apt-get install --yes --no-install-recommends wireguard-tools wireguard-go"
"""It leaves out the recommended kernel, which a container does not need."""
RECIPE = (
    ROOT / "pyproject.toml",
    ROOT / "tools/debian_package.py",
    ROOT / "tools/conda_python.py",
    ROOT / "packaging/python.txt",
    ROOT / "packaging/requirements.txt",
    *sorted(ROOT.glob("packaging/debian/*")),
)
DOWNLOADED = "--no-install-recommends haproxy ufw openresolv postgresql"
"""The packages that a scenario may install, although its machines have no network."""
MEMORY = Path("/dev/shm")
NEEDED_BYTES = 3 << 30


@contextmanager
def scratch() -> Iterator[Path]:
    """Yield a directory for machines. In memory, one's `apt-get` delays no other's writes."""
    is_usable = os.access(MEMORY, os.W_OK) and shutil.disk_usage(MEMORY).free > NEEDED_BYTES
    with tempfile.TemporaryDirectory(prefix="nefia-", dir=MEMORY if is_usable else None) as name:
        yield Path(name)


def image_of_checkout(release: str, directory: Path) -> Path:
    """Return the layers for `nspawn`. Later edits of the checkout do not change them."""
    return _image_with(release, directory, ROOT)


def image_of(release: str, directory: Path, commit: str | None) -> Path:
    """As `image_of_checkout`. A `commit` brings its program, its units and its libraries."""
    if commit is None:
        return image_of_checkout(release, directory)
    image = _image_with(release, directory, export(commit, directory / "source"))
    [installed] = install(commit).parent.glob("lib/*/site-packages")
    [libraries] = directory.glob("checkout.above/usr/lib/nefia/lib/*/site-packages")
    shutil.copytree(installed, libraries, dirs_exist_ok=True)
    return image


def _image_with(release: str, directory: Path, checkout: Path) -> Path:
    base = base_image(release)
    below = f"{package_layer(base)}:{_downloaded(base)}:{base}"
    root = directory / "checkout"
    with layer(Path(below), root):
        [program] = root.glob("usr/lib/nefia/lib/*/site-packages/nefia")
        shutil.rmtree(program)
        shutil.copytree(checkout / "nefia", program, ignore=shutil.ignore_patterns("__pycache__"))
        run_in(root, f"{PREFIX}/bin/python -m compileall -q /{program.relative_to(root)}")
        for unit in (*checkout.glob("packaging/*.service"), *checkout.glob("packaging/*.socket")):
            # packaging/debian/rules makes the same change.
            text = unit.read_text().replace("/usr/local/bin/", "/usr/bin/")
            (root / "lib/systemd/system" / unit.name).write_text(text)
    return Path(f"{root.with_suffix('.above')}:{below}")


def with_packages(release: str, name: str, command: str) -> Path:
    """Return a layer in which `command` has installed more packages, to go above the others."""
    base = base_image(release)
    return cached_layer(base, name, command.encode(), lambda root: run_in(root, command))


def package_layer(base: Path) -> Path:
    """Return the layer that installing the package adds to `base`."""

    def install(root: Path) -> None:
        built = build(ROOT, root / "var/tmp")
        # The scenarios' own programs run on Debian's Python.
        run_in(root, f"{INSTALL} python3 /var/tmp/{built.name}")

    recipe = INSTALL.encode() + b"".join(path.read_bytes() for path in RECIPE)
    return cached_layer(base, "nefia", recipe, install)


def _downloaded(base: Path) -> Path:
    command = f"apt-get install --yes --download-only {DOWNLOADED}"
    return cached_layer(base, "archives", command.encode(), lambda root: run_in(root, command))


def cached_layer(
    base: Path, name: str, recipe: bytes, change: Callable[[Path], None], below: Path | None = None
) -> Path:
    """Return the layer that `change` adds to `base`. It is made once for each `recipe`.

    If `base` is itself a layer, `below` is the system that it goes on.
    """
    cached = base.with_name(f"{base.name}-{name}-{hashlib.sha256(recipe).hexdigest()[:8]}")
    with base.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not cached.exists():
            with tempfile.TemporaryDirectory(dir=base.parent) as directory:
                root = Path(directory) / "root"
                with layer(Path(f"{base}:{below}") if below else base, root):
                    change(root)
                root.with_suffix(".above").rename(cached)
    return cached


def run_in(root: Path, command: str) -> None:
    argv = ("chroot", root, *ENVIRONMENT, "sh", "-c", command)
    subprocess.run(argv, check=True, stdout=subprocess.DEVNULL)
