"""The guard's tests with the guard on a 32-bit Python: python -m tests.trials.i386 [PYTEST ARGS]

As root, with mmdebstrap, on a kernel that runs i386 programs. pytest itself stays on this Python;
every process that the tests start with `sys.executable` is Debian's Python for i386. It finds
the pure-Python packages of this environment.
"""

from __future__ import annotations

import shutil
import subprocess
import sys
import sysconfig
import tempfile
from importlib.metadata import version
from pathlib import Path

import pytest

from tests import ROOT, fork_server
from tools.debian_system import system

TESTS = ("kill_timer", "frozen_guard", "cgroups", "loop", "address", "kernel_lease")
PACKAGES = "python3,python3-attr,libpython3-dev,libc6-dev,gcc"
MSGSPEC = version("msgspec")
BUILT = f"opt/msgspec-{MSGSPEC}"
"""The directory in the cached system that has this environment's version of msgspec."""
PYTHON = """#!/bin/sh
lib={root}/lib/i386-linux-gnu
export PYTHONHOME={root}/usr PYTHONPATH={checkout}:{root}/{built}:{packages}
libraries=$lib:{root}/usr/lib/i386-linux-gnu
exec $lib/ld-linux.so.2 --library-path $libraries {root}/usr/bin/python3 "$@"
"""


def build_msgspec(root: Path) -> None:
    """It has no wheel for i386."""
    with tempfile.TemporaryDirectory() as directory:
        pip = (sys.executable, "-m", "pip", "download", "--quiet", "--no-deps", "--dest", directory)
        subprocess.run([*pip, "--no-binary=msgspec", f"msgspec=={MSGSPEC}"], check=True)
        shutil.unpack_archive(next(Path(directory).iterdir()), directory)
        source = next(Path(directory).rglob("_core.c")).parent
        shutil.copytree(source, root / BUILT / "msgspec", dirs_exist_ok=True)
    (root / "tmp").mkdir(exist_ok=True)
    core = f"/{BUILT}/msgspec/_core"
    gcc = ("gcc", "-shared", "-fPIC", "-I/usr/include/python3.11", "-o", f"{core}.so")
    subprocess.run(["chroot", root, *gcc, f"{core}.c"], check=True)


def main() -> int:
    root = system("bookworm", "--architectures=i386", "--variant=extract", f"--include={PACKAGES}")
    if not (root / BUILT / "msgspec/_core.so").exists():
        build_msgspec(root)
    with tempfile.TemporaryDirectory() as directory:
        python = Path(directory, "python")
        packages = sysconfig.get_path("purelib")
        python.write_text(PYTHON.format(root=root, checkout=ROOT, built=BUILT, packages=packages))
        python.chmod(0o755)
        subprocess.run([python, "-c", "import sys; assert sys.maxsize < 2**32"], check=True)
        sys.executable = str(python)
        fork_server.PROGRAMS.clear()
        files = [str(ROOT / f"tests/guard/test_{name}.py") for name in TESTS]
        return pytest.main([*files, *sys.argv[1:]])


if __name__ == "__main__":
    sys.exit(main())
