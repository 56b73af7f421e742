"""The Debian package: `nox -s deb`, or `python -m tools.debian_package` as root.

It carries its own Python, so one package fits every release of Debian from 12 on. It is built for
this machine's architecture, in a fresh Debian 12 (mmdebstrap), by packaging/debian/rules.
"""

import shutil
import subprocess
import sys
import tempfile
from email.utils import formatdate
from pathlib import Path

from tools import conda_python
from tools.debian_system import layer, system

ROOT = Path(__file__).parent.parent
OLDEST_DEBIAN = "bookworm"
PREFIX = "/usr/lib/nefia"
NEEDED = "ca-certificates,debhelper,dpkg-dev,make"
NETWORK = ("/etc/resolv.conf", "/etc/hosts", "/etc/ssl/certs/ca-certificates.crt")
"""Files by which this machine reaches PyPI: a network may have a CA of its own."""
BUILD = """
cd /root/nefia && env -u TMPDIR -u PIP_FIND_LINKS PATH=/usr/sbin:/usr/bin debian/rules binary
"""
"""The variables that it unsets name directories of this machine."""
CHANGELOG = """\
nefia ({version}) stable; urgency=medium

  * See /usr/share/doc/nefia/CHANGELOG.md.

 -- The nefia authors <nefia@localhost>  {date}
"""


def build(source: Path, out: Path) -> Path:
    """The package, in `out`, of the git checkout `source`, with its units and locked versions."""
    with tempfile.TemporaryDirectory(prefix="nefia-deb-") as name:
        place = Path(name) / "nefia"
        shutil.copytree(source / "packaging", place / "packaging")
        debian = shutil.copytree(source / "packaging" / "debian", place / "debian")
        shutil.copy(source / "LICENSE", debian / "copyright")
        wheel = (sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", str(place))
        subprocess.run(wheel, cwd=source, check=True, stdout=subprocess.DEVNULL)
        [built] = place.glob("*.whl")
        version = f"{built.name.split('-')[1]}+{commits(source)}"
        date = formatdate(localtime=True)
        text = CHANGELOG.format(version=version, date=date)
        (debian / "changelog").write_text(text)
        _build_in_debian(place, out)
    [package] = out.glob(f"nefia_{version}_*.deb")
    return package


def commits(source: Path) -> int:
    """How many there are up to this one: of two packages, the later has the larger version."""
    count = ("git", "rev-list", "--count", "HEAD")
    return int(subprocess.run(count, cwd=source, check=True, capture_output=True).stdout)


def build_system() -> Path:
    """Return the root directory of a Debian that can build packages, which is made on first use."""
    return system(OLDEST_DEBIAN, f"--include={NEEDED}")


def _build_in_debian(source: Path, out: Path) -> None:
    """Raises CalledProcessError, with what failed on stderr."""
    out.mkdir(parents=True, exist_ok=True)
    root = source.with_name("system")
    with layer(build_system(), root):
        python = conda_python.installation(PREFIX)
        shutil.copytree(python, root / PREFIX.lstrip("/"), symlinks=True)
        shutil.copytree(source, root / "root/nefia")
        for path in filter(Path.exists, map(Path, NETWORK)):
            shutil.copy(path, root / path.relative_to("/"))
        subprocess.run(["chroot", root, "sh", "-c", BUILD], check=True, stdout=subprocess.DEVNULL)
        [package] = root.glob("root/nefia_*.deb")
        shutil.copy(package, out)


if __name__ == "__main__":
    print(build(ROOT, ROOT / "dist"))
