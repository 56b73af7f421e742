"""The Python that the Debian package carries, since Debian has no 3.15: conda-forge's build.

`packaging/python.txt` locks it and its libraries. `python -m tools.conda_python`, which
`nox -s lock -- --upgrade` runs, renews that file.
"""

import asyncio
import hashlib
import platform
import shutil
import tempfile
from pathlib import Path
from typing import NamedTuple

import rattler

from tools.debian_system import cached

ROOT = Path(__file__).parent.parent
LOCK = ROOT / "packaging/python.txt"
VERSION = (ROOT / ".python-version").read_text().strip()
CHANNEL = "conda-forge"
ARCHITECTURES = {"x86_64": "linux-64", "aarch64": "linux-aarch64"}
"""conda's name for each architecture."""
OLDEST_MACHINE = {"__unix": "0", "__glibc": "2.36"}
"""Debian 12, in conda's terms."""
MACHINES_OWN = {
    "ssl/cert.pem": "/etc/ssl/certs/ca-certificates.crt",
    "ssl/certs": "/etc/ssl/certs",
    "share/zoneinfo": "/usr/share/zoneinfo",
}
"""conda's own lists would lack a company's CA, and would miss Debian's updates."""
HEADER = "# Written by nox -s lock: architecture, name, version, build and SHA-256.\n"


class Pin(NamedTuple):
    """A line of the lock."""

    architecture: str
    name: str
    version: str
    build: str
    sha256: str


def pins(architecture: str) -> list[Pin]:
    lines = LOCK.read_text().removeprefix(HEADER).splitlines()
    return [pin for line in lines if (pin := Pin(*line.split())).architecture == architecture]


def installation(prefix: str, architecture: str = platform.machine()) -> Path:
    """Return a directory with the locked Python and pip, for a copy at `prefix` on a Debian.

    It is made on first use. The licences of its parts are below `share/licenses`.
    """
    locked = pins(architecture)
    recipe = hashlib.sha256(repr((prefix, locked, MACHINES_OWN)).encode()).hexdigest()
    return cached(f"python-{recipe[:8]}", lambda target: _install(locked, prefix, target))


def _install(locked: list[Pin], prefix: str, target: Path) -> None:
    architecture = locked[0].architecture
    specs = [f"{it.name}=={it.version}[build={it.build},sha256={it.sha256}]" for it in locked]
    with tempfile.TemporaryDirectory(dir=target.parent) as name:
        packages = Path(name)
        installing = rattler.install(
            _solve(specs, architecture),
            target,
            cache_dir=packages,
            platform=rattler.Subdir(ARCHITECTURES[architecture]),
            alternative_target_prefix=prefix,
            show_progress=False,
        )
        asyncio.run(installing)
        for licenses in packages.glob("*/info/licenses"):
            shutil.copytree(licenses, target / "share/licenses" / licenses.parts[-3])
    for place, original in MACHINES_OWN.items():
        link = target / place
        if link.is_dir():
            shutil.rmtree(link)
        link.unlink(missing_ok=True)
        link.symlink_to(original)
    # Root's daemon refuses a program that another user can change.
    for path in (target, *target.rglob("*")):
        if not path.is_symlink():
            path.chmod(path.stat().st_mode & 0o755)


def _solve(specs: list[str], architecture: str) -> list[rattler.RepoDataRecord]:
    machine = [
        rattler.GenericVirtualPackage(
            rattler.PackageName(name), rattler.Version(version), rattler.BuildString("0")
        )
        for name, version in OLDEST_MACHINE.items()
    ]
    platforms = [rattler.Subdir(ARCHITECTURES[architecture]), rattler.Subdir("noarch")]
    solving = rattler.solve([CHANNEL], specs, platforms=platforms, virtual_packages=machine)
    return asyncio.run(solving)


def main() -> None:
    # The build without the global interpreter lock has the same version, and few wheels.
    wanted = [f"python {VERSION}.* *_cp{VERSION.replace('.', '')}", "pip"]
    found = [
        Pin(architecture, it.name.normalized, str(it.version), str(it.build), it.sha256.hex())
        for architecture in ARCHITECTURES
        for it in _solve(wanted, architecture)
        if it.sha256
    ]
    LOCK.write_text(HEADER + "".join(" ".join(pin) + "\n" for pin in sorted(found)))


if __name__ == "__main__":
    main()
