"""Small systems of Debian, made once by mmdebstrap and kept in the user's cache directory.

Each user writes into a layer above one, and so finds it fresh each time. It needs root.
"""

import fcntl
import hashlib
import os
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

COMMON_OPTIONS = ("--quiet", "--variant=minbase", "--dpkgopt=force-unsafe-io")
"""Without the last option, dpkg syncs each file, which takes minutes on a busy disk."""


def system(release: str, *options: str) -> Path:
    """The root directory of a minimal Debian, by these options of mmdebstrap."""

    def make(root: Path) -> None:
        # It mounts /dev and /proc there, which no clean-up of ours may ever see.
        argv = ("unshare", "--mount", "mmdebstrap", *COMMON_OPTIONS, *options)
        subprocess.run([*argv, release, root], check=True)

    return cached(f"{release}-{hashlib.sha256(repr(options).encode()).hexdigest()[:8]}", make)


def cached(name: str, make: Callable[[Path], None]) -> Path:
    """Return the cache's directory of this name. On first use, `make` creates it."""
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "nefia"
    directory = cache / name
    cache.mkdir(parents=True, exist_ok=True)
    with directory.with_suffix(".making").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # Another stage may be making the same directory.
        if not directory.exists():
            with tempfile.TemporaryDirectory(dir=cache) as scratch:
                unfinished = Path(scratch) / "root"
                make(unfinished)
                unfinished.rename(directory)
    return directory


@contextmanager
def layer(image: Path, root: Path) -> Iterator[None]:
    """Within the block, `root` is a writable copy of `image`. What is written lies beside it."""
    above, work = root.with_suffix(".above"), root.with_suffix(".work")
    for each in (root, above, work):
        each.mkdir(parents=True)
    layers = f"lowerdir={image},upperdir={above},workdir={work}"
    subprocess.run(["mount", "-t", "overlay", "-o", layers, "nefia", root], check=True)
    try:
        yield
    finally:
        subprocess.run(["umount", "--lazy", root], check=True)
