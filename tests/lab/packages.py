"""Debian's programs that must not be installed, since that would start a server or a firewall."""

import fcntl
import os
import re
import subprocess
import tempfile
from pathlib import Path

from tests.lab.hosts import Host

CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "nefia" / "unpacked"


def unpacked(package: str) -> Path:
    """Return a directory with the files of the package, and of its missing dependencies."""
    root = CACHE / package
    CACHE.mkdir(parents=True, exist_ok=True)
    with root.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not root.exists():
            with tempfile.TemporaryDirectory(dir=CACHE) as name:
                _unpack(package, Path(name))
                Path(name, "root").rename(root)
    return root


def _unpack(package: str, directory: Path) -> None:
    def run(*argv: str) -> str:
        return subprocess.check_output(argv, cwd=directory, text=True)

    plan = run("apt-get", "install", "--simulate", "--no-install-recommends", package)
    run("apt-get", "download", package, *re.findall(r"(?m)^Inst (\S+)", plan))
    for archive in directory.glob("*.deb"):
        run("dpkg-deb", "--extract", archive.name, "root")


def provide_ufw(host: Host) -> None:
    """Give this host alone a ufw that is not enabled, in an /etc and a /usr of its own."""
    root = unpacked("ufw")
    host.shell(
        "mkdir -p /run/ufw-files && cd /run/ufw-files && mkdir -p etc usr/lib work",
        f"cp -a {root}/etc {root}/usr . && cp -a {root}/lib/ufw usr/lib 2>/dev/null || true",
        "cp usr/share/ufw/ufw.conf usr/share/ufw/iptables/*.rules etc/ufw",
        "mount -t overlay -o lowerdir=/etc,upperdir=$PWD/etc,workdir=$PWD/work overlay /etc",
        "mount -t overlay -o lowerdir=$PWD/usr:/usr overlay /usr",
    )


def command_of(package: str, program: str) -> tuple[str, ...]:
    """Return the words that run one of the package's programs in /usr/sbin."""
    root = unpacked(package)
    libraries = os.pathsep.join(map(str, root.glob("**/lib/*-linux-gnu*")))
    return "env", f"LD_LIBRARY_PATH={libraries}", str(root / "usr/sbin" / program)
