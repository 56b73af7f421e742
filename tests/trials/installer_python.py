"""scripts/install with another Python, on a machine that has no compiler. It needs root.

    python -m tests.trials.installer_python 3.14

The Python must work from a copy of its directory, as those of conda, uv and pyenv do. The machine
has no SELinux either, so stand-ins for its tools note what the script asks of them.
"""

from __future__ import annotations

import argparse
import shutil
import subprocess
import sys
from pathlib import Path

from tests.lab.machines.images import scratch
from tests.lab.machines.nspawn import base_image
from tests.packaged import LOCK
from tests.release_check.not_tested import not_tested
from tests.release_check.other_python import find
from tests.trials.hub import Hub
from tests.trials.installer import CHECKOUT, SCRIPT
from tools.debian_package import ROOT

PYTHON = "opt/python"
SELINUX_TOOLS = ("selinuxenabled", "chcon", "semanage")
STAND_IN = '#!/bin/sh\necho "${0##*/} $*" >>/root/selinux\n'
CONFIG = """cluster: {enabled: true, node_id: a, bind_addr: "10.99.0.1:9700",
  advertise_addr: "10.99.0.1:9700"}
"""


def files(python: Path, root: Path) -> Path:
    """Return a layer with that Python, the checkout, and what pip would download for both."""
    shutil.copytree(python.resolve().parents[1], root / PYTHON, symlinks=True)
    subprocess.run(["chmod", "-R", "go-w", root / PYTHON], check=True)
    download = (python, "-m", "pip", "download", "--quiet", "--dest", root / "root/wheels")
    subprocess.run([*download, "--requirement", LOCK], check=True)
    subprocess.run([*download, "hatchling"], check=True)
    left_out = shutil.ignore_patterns(".*", "__pycache__", "dist", "fixtures")
    shutil.copytree(ROOT, root / CHECKOUT, ignore=left_out)
    (root / "usr/local/bin").mkdir(parents=True)
    for name in SELINUX_TOOLS:
        (root / "usr/local/bin" / name).write_text(STAND_IN)
        (root / "usr/local/bin" / name).chmod(0o755)
    return root


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.trials.installer_python")
    parser.add_argument("version")
    version = parser.parse_args().version
    if not (python := find(version)):
        return not_tested(f"needs python{version}, on the PATH or in pyenv")
    with scratch() as directory:
        image = Path(f"{files(Path(python), directory / 'files')}:{base_image('bookworm')}")
        with Hub(directory, image, has_virtual_ip=False) as hub:
            machine = hub.add("node-1")
            hub.type(machine, "! command -v cc && ! command -v gcc && ! command -v rustc")
            hub.type(machine, f"export PYTHON=/{PYTHON}/bin/python{version} && {SCRIPT}")
            told = hub.type(machine, "/usr/local/lib/nefia/current/bin/python --version")
            assert told.startswith(f"Python {version}.")
            (machine.root / "etc/nefia").mkdir(exist_ok=True)
            (machine.root / "etc/nefia/nefia.yaml").write_text(CONFIG)
            hub.type(machine, "nefia cluster init --tls && systemctl enable --now nefia")
            assert hub.leader() is machine

            programs = hub.type(machine, "realpath /usr/local/lib/nefia/current/bin").strip()
            hub.type(machine, f"{SCRIPT} --uninstall")
            asked = hub.type(machine, "cat /root/selinux").splitlines()
            rule = "/usr/local/lib/nefia/[^/]+/bin(/.*)?"
            assert f"chcon --recursive --no-dereference --type bin_t {programs}" in asked
            assert f"semanage fcontext --add --type bin_t {rule}" in asked
            assert asked[-1] == f"semanage fcontext --delete {rule}"
    print(f"scripts/install has passed with Python {version}, and without a compiler.")
    return 0


if __name__ == "__main__":
    sys.exit(main())
