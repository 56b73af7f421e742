"""The guard's tests pass with the guard on Debian's Python for i386.

The kernel has to run i386 programs. That Python finds the pure-Python packages of this environment.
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

from tests import ROOT
from tests.lab.hosts import needs
from tests.trials.foreign_python import assert_tests_pass
from tools.debian_system import system

pytestmark = needs("mmdebstrap")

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


@pytest.fixture(scope="module")
def python(tmp_path_factory: pytest.TempPathFactory) -> Path:
    root = system("bookworm", "--architectures=i386", "--variant=extract", f"--include={PACKAGES}")
    if not (root / BUILT / "msgspec/_core.so").exists():
        build_msgspec(root)
    script = tmp_path_factory.mktemp("i386") / "python"
    packages = sysconfig.get_path("purelib")
    script.write_text(PYTHON.format(root=root, checkout=ROOT, built=BUILT, packages=packages))
    script.chmod(0o755)
    subprocess.run([script, "-c", "import sys; assert sys.maxsize < 2**32"], check=True)
    return script


@pytest.mark.parametrize("name", TESTS)
def test_the_guard_works_on_32_bits(python: Path, name: str) -> None:
    assert_tests_pass(ROOT / f"tests/guard/test_{name}.py", python)
