"""Installs what the gates need, beyond the tools of `scripts/setup-system`.

A test that lacks something fails, or is skipped with its reason. Neither passes a stage.
"""

import os
import subprocess
import sys
from pathlib import Path

from tests import ROOT

NODE_MODULES = ROOT / ".nox" / "npm" / "node_modules"
NPM_PACKAGES = ("@modelcontextprotocol/inspector@2.19.0", "oidc-provider@9")

# nginx comes first, since LemonLDAP::NG would otherwise bring another web server.
FOR_NODES = """
acl bind9-dnsutils chromium groff-base openssh-client openssh-server pebble sqlite3 systemd
spin gcc libc6-dev
etcd-server patroni postgresql python3-etcd
golang-go gunicorn python3-celery ruby
nginx liblemonldap-ng-portal-perl libdbd-sqlite3-perl libio-string-perl
libgd-securityimage-perl libimage-magick-perl libstring-random-perl
"""
FOR_MACHINES = """
bind9-dnsutils openssh-client openssh-server pebble rsync sqlite3 tinyproxy-bin
podman runc
qemu-system-x86 e2fsprogs
qemu-user-static gcc-aarch64-linux-gnu libc6-dev-arm64-cross
"""


def install_for_nodes() -> None:
    _install_from_debian(FOR_NODES)
    options = (f"--prefix={NODE_MODULES.parent}", "--no-package-lock", "--ignore-scripts")
    _run("npm", "install", "--prefer-offline", *options, *NPM_PACKAGES)


def install_for_machines() -> None:
    _install_from_debian(FOR_MACHINES)


def environment() -> dict[str, str]:
    """Return the variables of a stage's command, with which it finds what is installed."""
    path = (Path(sys.executable).parent, os.environ["PATH"], NODE_MODULES / ".bin")
    # With CI, Hypothesis repeats its examples. PYTEST_ADDOPTS could deselect tests, and
    # PYTHONOPTIMIZE would remove the trials' assertions.
    unwanted = ("CI", "PYTEST_ADDOPTS", "PYTHONOPTIMIZE", "PYTHONDONTWRITEBYTECODE")
    return {name: value for name, value in os.environ.items() if name not in unwanted} | {
        "PATH": os.pathsep.join(map(str, path)),
        "NODE_PATH": str(NODE_MODULES),
        "PYTHONUNBUFFERED": "1",
    }


def _install_from_debian(packages: str) -> None:
    missing = [each for each in packages.split() if not _is_installed(each)]
    if missing:
        options = ("--yes", "-qq", "--no-install-recommends", "-oDPkg::Lock::Timeout=300")
        _run("apt-get", "update", "-qq")
        # One at a time, so that a package which this system lacks costs only its own tests.
        for package in missing:
            _run("apt-get", "install", *options, package)


def _is_installed(package: str) -> bool:
    query = ("dpkg-query", "--show", "--showformat=${db:Status-Status}", package)
    return subprocess.run(query, capture_output=True, text=True).stdout == "installed"


def _run(*argv: str) -> None:
    print(*argv, flush=True)
    command = ("env", "DEBIAN_FRONTEND=noninteractive", *argv)
    done = subprocess.run(command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL)
    if done.returncode:
        print(f"{argv[0]} has failed, so some tests will lack their tools.", flush=True)
