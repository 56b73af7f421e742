"""What a stage needs of the machine, and how to install it."""

import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterable
from pathlib import Path

from attrs import frozen

from tests import ROOT
from tests.releases import RELEASES

NODE_MODULES = ROOT / ".nox" / "npm" / "node_modules"
INSTALL_SECONDS = 1200


@frozen
class Need:
    name: str
    is_met: Callable[[], object]
    install: tuple[str, ...] = ()
    """The command that may meet it."""


def first_unmet(needs: Iterable[Need]) -> Need | None:
    """Install what is missing, in order, and return the first need that this does not meet."""
    for need in needs:
        if not need.is_met() and need.install and shutil.which(need.install[0]):
            print(f"Installing {need.name}.", flush=True)
            argv = ("timeout", "--foreground", str(INSTALL_SECONDS), *need.install)
            subprocess.run(argv, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL)
        if not need.is_met():
            return need
    return None


def environment() -> dict[str, str]:
    """Return the variables of a stage's commands, with which they find what is installed."""
    path = (Path(sys.executable).parent, os.environ["PATH"], NODE_MODULES / ".bin")
    # With CI, Hypothesis repeats its examples. PYTEST_ADDOPTS could deselect tests, and
    # PYTHONOPTIMIZE would remove the trials' assertions.
    unwanted = ("CI", "PYTEST_ADDOPTS", "PYTHONOPTIMIZE", "PYTHONDONTWRITEBYTECODE")
    return {name: value for name, value in os.environ.items() if name not in unwanted} | {
        "PATH": os.pathsep.join(map(str, path)),
        "NODE_PATH": str(NODE_MODULES),
        "PYTHONUNBUFFERED": "1",
    }


def debian(package: str, program: str = "") -> Need:
    """Return the need for a program, which by default has the name of its Debian package."""
    options = ("--yes", "-qq", "--no-install-recommends", "-oDPkg::Lock::Timeout=300")
    name = f"{program} (Debian's {package})" if program else package
    install = ("apt-get", "install", *options, package)
    return Need(name, lambda: shutil.which(program or package), install)


def library(package: str) -> Need:
    """Return the need for a Debian package that has no program."""
    return Need(package, Path("/usr/share/doc", package).exists, debian(package).install)


def npm(package: str, version: str) -> tuple[Need, ...]:
    options = (f"--prefix={NODE_MODULES.parent}", "--no-package-lock", "--ignore-scripts")
    install = ("npm", "install", *options, f"{package}@{version}")
    listing = NODE_MODULES.with_name("package.json")

    def is_installed() -> bool:
        # An interrupted installation leaves the package's directory, but does not list it.
        return listing.exists() and f'"{package}"' in listing.read_text()

    return debian("npm"), Need(f"npm's {package}", is_installed, install)


def _has_recent_node() -> bool:
    script = "process.exit(parseInt(process.versions.node) >= 26 ? 0 : 1)"
    return not subprocess.run(["env", "node", "-e", script]).returncode


def _has_freezer() -> bool:
    from tests.lab.freezer import has_freezer  # It needs Trio, which nox's own Python may lack.

    return has_freezer()


def _has_releases() -> bool:
    return not subprocess.run(["git", "cat-file", "-e", RELEASES[0]], cwd=ROOT).returncode


AS_ROOT = (Need("root", lambda: os.geteuid() == 0),)
HISTORY = (Need("the releases' commits (git fetch --unshallow)", _has_releases),)
MICROMAMBA = (Need("micromamba, to install from conda-forge", lambda: shutil.which("micromamba")),)
FREEZER = (Need("the freezer of cgroup v1", _has_freezer),)
NETWORK = (
    *AS_ROOT,
    Need("/dev/net/tun", Path("/dev/net/tun").exists),
    Need("cgroup v2", lambda: " cgroup2 " in Path("/proc/self/mounts").read_text()),
    debian("iproute2", "ip"),
    debian("nftables", "nft"),
    debian("iputils-ping", "ping"),
    debian("wireguard-tools", "wg-quick"),
    debian("wireguard-go"),
    debian("strace"),
    debian("dnsmasq-base", "dnsmasq"),
    debian("bind9-dnsutils", "dig"),
)
# Ubuntu has mmdebstrap, but not the keys with which it checks Debian's packages.
IMAGES = (*AS_ROOT, debian("mmdebstrap"), library("debian-archive-keyring"))
CONTAINERS = (*NETWORK, *IMAGES, debian("systemd-container", "systemd-nspawn"))
GUEST = (*IMAGES, debian("qemu-system-x86", "qemu-system-x86_64"), debian("e2fsprogs", "mke2fs"))
LEMONLDAP = (
    debian("nginx"),  # It comes first, or the next would bring another web server.
    *map(library, ("liblemonldap-ng-portal-perl", "libdbd-sqlite3-perl", "libio-string-perl")),
    *map(library, ("libgd-securityimage-perl", "libimage-magick-perl", "libstring-random-perl")),
)
NODE = Need("Node.js 26, which Debian lacks", _has_recent_node)
OIDC_PROVIDER = (*npm("oidc-provider", "9"), NODE)
SPIN = (debian("spin"), debian("gcc"), library("libc6-dev"))
SUITE = (
    *NETWORK,
    *SPIN,
    debian("iptables"),
    debian("openssh-server", "sshd"),
    debian("chromium"),
    debian("groff-base", "groff"),
    debian("pebble"),
    *npm("@modelcontextprotocol/inspector", "2.19.0"),
    NODE,
)
"""scripts/setup-system installs the other tools of pytest's tests, whose skips name them."""
