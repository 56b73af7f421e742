"""What an operator does with the Debian package."""

import os
import shlex
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from subprocess import PIPE, STDOUT, CompletedProcess

from tests.lab.machines.base import Machine
from tests.lab.machines.images import INSTALL, cached_layer, run_in
from tests.lab.machines.nspawn import base_image
from tests.lab.site import Site
from tools.debian_package import ROOT

EXEMPTION = "etc/needrestart/conf.d/nefia-units.conf"


def package_of(commit: str, debian: str, directory: Path) -> Path:
    """Build the package of an earlier commit."""
    source = directory / "earlier"
    subprocess.run(["git", "clone", "--quiet", "--shared", "-n", ROOT, source], check=True)
    subprocess.run(["git", "checkout", "--quiet", "--detach", commit], cwd=source, check=True)
    # Up to 0.10.0, each release of Debian has a package of its own. Later tools ignore its name.
    argv = (sys.executable, "-m", "tools.debian_package", debian)
    return Path(subprocess.check_output(argv, cwd=source, text=True).strip())


def image_of_release(commit: str, debian: str) -> Path:
    """Return the layers of a Debian that has the package of an earlier commit."""

    def add_package(root: Path) -> None:
        with tempfile.TemporaryDirectory() as directory:
            package = package_of(commit, debian, Path(directory))
            shutil.copy(package, root / "var/tmp")
        run_in(root, f"{INSTALL} /var/tmp/{package.name}")

    base = base_image(debian)
    return Path(f"{cached_layer(base, commit, INSTALL.encode(), add_package)}:{base}")


def install(machine: Machine, package: Path) -> None:
    shutil.copy(package, machine.root / "var/tmp")
    machine.type(f"{INSTALL} /var/tmp/{package.name}")


def upgrade(site: Site, package: Path, *options: str, check: bool = True) -> CompletedProcess[str]:
    """Upgrade by the manual's playbook, with an `ssh` that enters the machines.

    Its `stdout` has all that it has printed. With `check`, a failure raises AssertionError.
    """
    cases = (f'{m}) shift; exec {shlex.join(m.prefix)} sh -c "$*";;' for m in site.machines)
    scripts = {
        "ssh": "\n".join(("#!/bin/sh", "case $1 in", *cases, "*) exit 255;;", "esac")),
        "upgrade.sh": (ROOT / "docs/examples/upgrade.sh").read_text(),
    }
    for name, text in scripts.items():
        (site.directory / name).write_text(text)
        (site.directory / name).chmod(0o755)
    names = [machine.node_id for machine in site.machines]
    environment = os.environ | {"PATH": f"{site.directory}:{os.environ['PATH']}"}
    argv = ["upgrade.sh", *options, package, *names]
    done = subprocess.run(argv, env=environment, input="", stdout=PIPE, stderr=STDOUT, text=True)
    print(done.stdout, end="", flush=True)
    assert not (check and done.returncode), done.stdout
    return done


def invocations(site: Site) -> set[str]:
    """Return systemd's invocation ids of all running daemons and guards."""
    show = ("systemctl", "show", "--value", "--property=InvocationID", "nefia", "nefia-guard")
    return {each for machine in site.powered for each in machine.run(*show).stdout.split()}
