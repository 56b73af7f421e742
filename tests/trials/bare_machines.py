"""Debian machines with nothing but systemd, git and a clone of nefia. They have no Python."""

import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from attrs import frozen

from tests.lab.machines.images import scratch
from tests.lab.machines.nspawn import NspawnMachine
from tests.lab.site import Site
from tests.trials.package_proxy import PackageProxy
from tools.debian_package import ROOT
from tools.debian_system import system

CLONE = "srv/nefia"
LONG_SECONDS = 3000
"""It only ends a hang. On busy cores, the package's build takes a quarter of an hour."""
OWN_CAS = Path("/usr/local/share/ca-certificates")


def add_own_cas(root: Path) -> None:
    """This machine's network may have a CA of its own, which the system below `root` needs too."""
    if OWN_CAS.exists():
        shutil.copytree(OWN_CAS, root / OWN_CAS.relative_to("/"))


@contextmanager
def bare_image(debian: str) -> Iterator[Path]:
    """Yield the layers for `nspawn`. The clone has the files of the working tree."""
    with scratch() as directory:
        files = directory / "files"
        clone = files / CLONE
        subprocess.run(["git", "clone", "-q", "--depth=1", ROOT.as_uri(), clone], check=True)
        listing = ("git", "ls-files", "-z", "--cached", "--others", "--exclude-standard")
        for name in subprocess.check_output(listing, cwd=ROOT, text=True).split("\0"):
            if (ROOT / name).is_file():
                (clone / name).parent.mkdir(parents=True, exist_ok=True)
                shutil.copy(ROOT / name, clone / name)
        add_own_cas(files)
        yield Path(f"{files}:{system(debian, '--include=systemd-sysv,dbus,git')}")


@frozen
class BareMachine:
    """A machine of `bare_image`, with its way to the registries."""

    machine: NspawnMachine
    proxy: PackageProxy

    @classmethod
    def at(cls, site: Site) -> BareMachine:
        machine = site.add_machine()
        return cls(machine, site.add(PackageProxy(machine)))

    def in_clone(self, command: str) -> str:
        return f"{self.proxy.export} && cd /{CLONE} && {command}"

    def type(self, command: str, *, fails: bool = False) -> str:
        """As `Machine.type`, in the clone, and with time for a download or a build."""
        print(f"{time.strftime('%T')} {self.machine}# {command}", flush=True)
        line = f"exec 2>&1; {self.in_clone(command)}"
        done = self.machine.run("sh", "-c", line, check=not fails, seconds=LONG_SECONDS)
        print(done.stdout, end="", flush=True)
        assert bool(done.returncode) == fails, f"{self.machine}: {command} should have failed"
        return done.stdout
