"""The Debian packages: `nox -s deb`, or `python -m tools.debian_package [RELEASE ...]` as root.

Compiled wheels fit one version of Python, so each release of Debian gets a package of its own,
built in a fresh system of it (mmdebstrap) by packaging/debian/rules.
"""

from __future__ import annotations

import shutil
import subprocess
import sys
import tempfile
from email.utils import formatdate
from pathlib import Path

from tools.debian_system import layer, system

ROOT = Path(__file__).parent.parent
RELEASES = {"bookworm": "deb12", "trixie": "deb13"}
NEEDED = "ca-certificates,debhelper,dpkg-dev,make,python3-venv"
NETWORK = ("/etc/resolv.conf", "/etc/hosts", "/etc/ssl/certs/ca-certificates.crt")
"""Files by which this machine reaches PyPI: a network may have a CA of its own."""
BUILD = """
cd /root/nefia && env -u TMPDIR -u PIP_FIND_LINKS PATH=/usr/sbin:/usr/bin debian/rules binary
"""
"""The variables that it unsets name directories of this machine."""
CHANGELOG = """\
nefia ({version}) {release}; urgency=medium

  * See /usr/share/doc/nefia/CHANGELOG.md.

 -- The nefia authors <nefia@localhost>  {date}
"""


def build(source: Path, release: str, out: Path) -> Path:
    """The package, in `out`, of the git checkout `source`, with its units and locked versions."""
    with tempfile.TemporaryDirectory(prefix="nefia-deb-") as name:
        place = Path(name) / "nefia"
        shutil.copytree(source / "packaging", place / "packaging")
        debian = shutil.copytree(source / "packaging" / "debian", place / "debian")
        shutil.copy(source / "LICENSE", debian / "copyright")
        wheel = (sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", str(place))
        subprocess.run(wheel, cwd=source, check=True, stdout=subprocess.DEVNULL)
        [built] = place.glob("*.whl")
        version = f"{built.name.split('-')[1]}+{commits(source)}~{RELEASES[release]}"
        date = formatdate(localtime=True)
        text = CHANGELOG.format(version=version, release=release, date=date)
        (debian / "changelog").write_text(text)
        _build_in(release, place, out)
    [package] = out.glob(f"nefia_{version}_*.deb")
    return package


def commits(source: Path) -> int:
    """How many there are up to this one: of two packages, the later has the larger version."""
    count = ("git", "rev-list", "--count", "HEAD")
    return int(subprocess.run(count, cwd=source, check=True, capture_output=True).stdout)


def build_system(release: str) -> Path:
    """Return the root directory of a Debian that can build packages, which is made on first use."""
    return system(release, f"--include={NEEDED}")


def _build_in(release: str, source: Path, out: Path) -> None:
    """Raises CalledProcessError, with what failed on stderr."""
    out.mkdir(parents=True, exist_ok=True)
    root = source.with_name("system")
    with layer(build_system(release), root):
        shutil.copytree(source, root / "root/nefia")
        for path in filter(Path.exists, map(Path, NETWORK)):
            shutil.copy(path, root / path.relative_to("/"))
        subprocess.run(["chroot", root, "sh", "-c", BUILD], check=True, stdout=subprocess.DEVNULL)
        [package] = root.glob("root/nefia_*.deb")
        shutil.copy(package, out)


def main() -> None:
    for release in sys.argv[1:] or RELEASES:
        print(build(ROOT, release, ROOT / "dist"))


if __name__ == "__main__":
    main()
