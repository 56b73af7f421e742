"""The Python that nefia brings along where the machine has no 3.15: conda-forge's build.

`packaging/python.txt` locks it and its libraries. The Debian package carries it, and the scripts
fetch it:

    python -m tools.conda_python fetch DIRECTORY SCRATCH    # scripts/python.sh runs this
    python -m tools.conda_python lock                       # nox -s lock -- --upgrade runs this

`fetch` runs on the machine's own Python, so this file has to work on Python 3.10.
"""

import argparse
import asyncio
import hashlib
import os
import platform
import shutil
import signal
import sys
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

import rattler
from rattler.exceptions import GatewayError, InstallerError, SolverError

from tools.debian_system import cached

ROOT = Path(__file__).parent.parent
LOCK = ROOT / "packaging/python.txt"
VERSION = "3.15"
OPENSSL = "3.5"
"""The series with long-term support. The solver would take a newer one, which has 13 months."""
CHANNEL = "conda-forge"
ARCHITECTURES = {"x86_64": "linux-64", "aarch64": "linux-aarch64"}
"""conda's name for each architecture."""
OLDEST_MACHINE = {"__unix": "0", "__glibc": "2.36"}
"""Debian 12, in conda's terms."""
MACHINES_OWN = {
    "ssl/cert.pem": (
        "/etc/ssl/certs/ca-certificates.crt",
        "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
        "/etc/ssl/ca-bundle.pem",
    ),
    "ssl/certs": ("/etc/ssl/certs",),
    "share/zoneinfo": ("/usr/share/zoneinfo",),
}
"""Paths that become links to the machine's CAs and time zones, at Debian's place or another's.

conda's own lists would lack a company's CA, and would miss the machine's updates.
"""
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
    links = {place: originals[0] for place, originals in MACHINES_OWN.items()}

    def make(target: Path) -> None:
        with tempfile.TemporaryDirectory(dir=target.parent) as scratch:
            _install(locked, prefix, target, Path(scratch))
        _link(target, links)

    recipe = hashlib.sha256(repr((prefix, locked, links)).encode()).hexdigest()
    return cached(f"python-{recipe[:8]}", make)


def fetch(target: Path, scratch: Path) -> int:
    """Install the locked Python and pip in `target` on this machine, and return the exit code."""
    locked = pins(platform.machine())
    if not locked:
        print(f"error: nefia has no Python for {platform.machine()}.", file=sys.stderr)
        return 1
    try:
        _install(locked, str(target), target, scratch)
    except (GatewayError, InstallerError, SolverError) as error:
        print(f"error: {error}", file=sys.stderr)
        return 1
    links = {}
    for place, originals in MACHINES_OWN.items():
        if found := [each for each in originals if Path(each).exists()]:
            links[place] = found[0]
    _link(target, links)
    return 0


def _install(locked: list[Pin], prefix: str, target: Path, scratch: Path) -> None:
    architecture = locked[0].architecture
    specs = [f"{it.name}=={it.version}[build={it.build},sha256={it.sha256}]" for it in locked]
    packages = scratch / "packages"
    installing = rattler.install(
        solve(specs, architecture, scratch),
        target,
        cache_dir=packages,
        platform=rattler.Subdir(ARCHITECTURES[architecture]),
        alternative_target_prefix=prefix,
        show_progress=False,
    )
    asyncio.run(installing)
    for licenses in packages.glob("*/info/licenses"):
        shutil.copytree(licenses, target / "share/licenses" / licenses.parts[-3])
    # Root's daemon refuses a program that another user can change.
    for path in (target, *target.rglob("*")):
        if not path.is_symlink():
            path.chmod(path.stat().st_mode & 0o755)


def _link(target: Path, links: Mapping[str, str]) -> None:
    for place, original in links.items():
        link = target / place
        if link.is_dir():
            shutil.rmtree(link)
        link.unlink(missing_ok=True)
        link.symlink_to(original)


def solve(specs: list[str], architecture: str, scratch: Path) -> list[rattler.RepoDataRecord]:
    """Return conda-forge's packages that satisfy `specs`. Its index is kept below `scratch`."""
    machine = [
        rattler.GenericVirtualPackage(
            rattler.PackageName(name), rattler.Version(version), rattler.BuildString("0")
        )
        for name, version in OLDEST_MACHINE.items()
    ]
    solving = rattler.solve(
        [CHANNEL],
        specs,
        gateway=rattler.Gateway(cache_dir=scratch / "index"),
        platforms=[rattler.Subdir(ARCHITECTURES[architecture]), rattler.Subdir("noarch")],
        virtual_packages=machine,
    )
    return asyncio.run(solving)


def _newest(architecture: str) -> list[Pin]:
    # The build without the global interpreter lock has the same version, and few wheels.
    python = f"python {VERSION}.* *_cp{VERSION.replace('.', '')}"
    with tempfile.TemporaryDirectory() as scratch:
        found = solve([python, f"openssl {OPENSSL}.*", "pip"], architecture, Path(scratch))
    return [
        Pin(architecture, it.name.normalized, str(it.version), str(it.build), it.sha256.hex())
        for it in found
        if it.sha256
    ]


def lock() -> None:
    """Renew the lock. An architecture without a solution keeps its lines, and fails the command."""
    locked = []
    failures = []
    for architecture in ARCHITECTURES:
        try:
            locked += _newest(architecture)
        except SolverError as error:  # noqa: PERF203
            locked += pins(architecture)
            failures.append(f"error: {architecture} keeps its old versions. {error}")
    LOCK.write_text(HEADER + "".join(" ".join(pin) + "\n" for pin in sorted(locked)))
    if failures:
        sys.exit("\n".join(failures))


def main() -> None:
    parser = argparse.ArgumentParser()
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("lock")
    fetching = commands.add_parser("fetch")
    fetching.add_argument("directory", type=Path)
    fetching.add_argument("scratch", type=Path)
    arguments = parser.parse_args()
    if arguments.command == "lock":
        lock()
    else:
        signal.signal(signal.SIGINT, signal.SIG_DFL)  # The script that runs this cleans up.
        # rattler's threads can abort an older Python while it cleans up, so this skips that.
        os._exit(fetch(arguments.directory.absolute(), arguments.scratch.absolute()))


if __name__ == "__main__":
    main()
