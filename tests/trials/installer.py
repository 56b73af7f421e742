"""scripts/install on three fresh Debian machines. It needs root, pebble and a package index.

    python -m tests.trials.installer [--release NAME]

The machines form the hub of docs/start/first-hub.md, which goes through a kill, a power cut,
upgrades that fail at each step, one that works, and a removal. They have no way to an index, so pip
finds the locked wheels in a directory.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.lab.machines.images import scratch, with_packages
from tests.lab.machines.nspawn import Machine, base_image
from tests.manual.pages import blocks, commands
from tests.packaged import INSTALLED, LOCK
from tests.trials.company import Company
from tests.trials.first_hub import APT_OPTIONS, follow_page, lose_leader, secrets_of
from tests.trials.package_steps import EXEMPTION, invocations, kill
from tests.waiting import at_leisure
from tools.debian_package import NETWORK, ROOT, build_system
from tools.debian_system import layer

PREREQUISITES, _SCRIPT = (command for command, _ in commands(blocks("docs/start/install.md")[0]))
CHECKOUT = "root/my nefia"
SCRIPT = f"cd '/{CHECKOUT}' && umask 077 && PIP_NO_INDEX=1 PIP_FIND_LINKS=/root/wheels {_SCRIPT}"
DOWNLOAD = """
python3 -m venv /root/tools
for wanted in '-r /root/requirements.txt' hatchling; do
    env -u TMPDIR -u PIP_FIND_LINKS /root/tools/bin/pip download -q -d /root/wheels $wanted
done
"""
FAULTS = (
    # The file, the line that breaks it, and whether the old version must run without a pause.
    ("packaging/requirements.txt", "attrs==0", True),
    ("nefia/config/loader.py", "raise SystemExit(2)", True),
    ("nefia/daemon/main.py", "raise SystemExit(1)", False),
)
READ_ONLY = (
    # The directory, and whether the old version must run without a pause.
    ("/usr/local/share/zsh", True),
    ("/usr/local/lib/systemd", False),
)
STAND_IN = "Package: nefia\nVersion: 0\nArchitecture: all\nMaintainer: none\nDescription: empty\n"


def image(release: str, directory: Path) -> Path:
    """Return the layers of a bare Debian with a checkout, and with archives for apt and pip."""
    home, system = directory / "files/root", directory / "system"
    with layer(build_system(release), system):
        for path in filter(Path.exists, map(Path, NETWORK)):
            shutil.copy(path, system / path.relative_to("/"))
        shutil.copy(LOCK, system / "root")
        subprocess.run(["chroot", system, "sh", "-ec", DOWNLOAD], check=True)
        shutil.copytree(system / "root/wheels", home / "wheels")
    left_out = shutil.ignore_patterns(".*", "__pycache__", "dist", "fixtures")
    shutil.copytree(ROOT, home.parent / CHECKOUT, ignore=left_out)
    archives = with_packages(release, "venv", f"{PREREQUISITES} --download-only {APT_OPTIONS}")
    return Path(f"{home.parent}:{archives}:{base_image(release)}")


def installed(machine: Machine) -> set[Path]:
    """Return the files and links below /usr/local, but for the bytecode."""
    found = (machine.root / "usr/local").rglob("*")
    return {it for it in found if it.is_symlink() or (it.is_file() and it.suffix != ".pyc")}


def running_build(machine: Machine) -> str:
    def reported() -> str | None:
        told = json.loads(machine.run("nefia", "cluster", "members", "-o", "json").stdout)
        return next(each["build"] for each in told["members"] if each["id"] == machine.name)

    return at_leisure(reported, f"the build of {machine.name} is known")


def refusals(company: Company, machine: Machine) -> None:
    before = installed(machine)
    told = company.type(machine, SCRIPT, fails=True)
    assert all(each in told for each in ("Python 3.11", "wireguard-tools"))
    bracketed = f"cd && ln -s '/{CHECKOUT}' 'nefia[1]' && 'nefia[1]'/{_SCRIPT}"
    assert "Rename the checkout" in company.type(machine, bracketed, fails=True)
    (control := machine.root / "root/package/DEBIAN").mkdir(parents=True)
    (control / "control").write_text(STAND_IN)
    company.type(machine, "cd && dpkg-deb --build package && dpkg -i package.deb", shows=False)
    assert "Debian package" in company.type(machine, SCRIPT, fails=True)
    company.type(machine, "dpkg --remove nefia", shows=False)
    assert installed(machine) == before


def killed_install(company: Company, machine: Machine) -> None:
    """`--uninstall` removes what is left of it."""
    company.type(machine, f"{PREREQUISITES} {APT_OPTIONS}", shows=False)
    before = installed(machine)
    begun = "until [ -e /usr/local/lib/nefia/*/pyvenv.cfg ]; do sleep 0.1; done"
    ended = "flock /run/nefia-install.lock true"
    machine.run("bash", "-c", f"set -m; ({SCRIPT}) & {begun}; kill -KILL %1; {ended}")
    assert installed(machine) != before
    company.type(machine, f"{SCRIPT} --uninstall")
    assert installed(machine) == before


def install(company: Company, machine: Machine) -> None:
    company.type(machine, f"{PREREQUISITES} {APT_OPTIONS}", shows=False)
    company.type(machine, SCRIPT)
    for name in (*INSTALLED, "share/doc/nefia/docs/start/install.md", "bin/nefia"):
        is_unit = name.endswith((".service", ".socket"))
        path = f"lib/systemd/system/{Path(name).name}" if is_unit else name
        machine.run("runuser", "-u", "nefia-portal", "--", "test", "-r", f"/usr/local/{path}")
    assert os.listdir(machine.root / "usr/local/share/man/man1") == ["nefia.1"]
    machine.run("grep", "override_rc", f"/{EXEMPTION}")


def failed_upgrade(company: Company, machine: Machine, is_undisturbed: bool) -> None:
    before, started = (installed(machine), running_build(machine)), invocations(company)
    assert "This machine keeps nefia" in company.type(machine, SCRIPT, fails=True)
    company.settled()
    assert (installed(machine), running_build(machine)) == before
    assert (invocations(company) == started) == is_undisturbed


def failed_upgrades(company: Company, machine: Machine) -> None:
    for name, line, is_undisturbed in FAULTS:
        file = machine.root / CHECKOUT / name
        file.write_text(f"{(good := file.read_text())}{line}\n")
        failed_upgrade(company, machine, is_undisturbed)
        file.write_text(good)
    for directory, is_undisturbed in READ_ONLY:
        machine.run("mount", "--bind", "--read-only", directory, directory)
        failed_upgrade(company, machine, is_undisturbed)
        machine.run("umount", directory)


def upgrade(company: Company) -> None:
    started, leader = invocations(company), company.settled()
    for machine in sorted(company.machines, key=lambda each: each is leader):
        before = running_build(machine)
        (machine.root / CHECKOUT / "nefia/later.py").touch()
        company.type(machine, SCRIPT)
        company.settled()
        assert running_build(machine) != before
        assert len([*machine.root.glob("usr/local/lib/nefia/version-*")]) == 1
    assert not started & invocations(company)


def copied_unit(company: Company, machine: Machine) -> None:
    """It is named before the build, which a missing Python cuts short."""
    copy = "/etc/systemd/system/nefia.service"
    machine.run("cp", "/usr/local/lib/systemd/system/nefia.service", copy)
    told = company.type(machine, f"export PYTHON=missing && {SCRIPT}", fails=True)
    assert f"warning: systemd prefers {copy}" in told
    machine.run("rm", copy)


def uninstall(company: Company, machine: Machine, bare: set[Path]) -> None:
    """Nothing is left but data and keys, with which the node comes back."""
    before = secrets_of(machine)
    company.type(machine, f"{SCRIPT} --uninstall")
    assert (installed(machine), secrets_of(machine)) == (bare, before)
    assert not [*machine.root.glob("etc/systemd/system/**/nefia*")]
    assert not (machine.root / "etc/needrestart").exists()
    assert not any(b"/lib/nefia/" in each for each in machine.command_lines())
    start = "systemctl enable --now nefia"
    assert start in company.type(machine, SCRIPT)
    company.type(machine, start)
    company.settled()


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.trials.installer")
    parser.add_argument("--release", default="bookworm", help="Debian's (default bookworm)")
    release = parser.parse_args().release
    with scratch() as directory, Company(directory, image(release, directory)) as company:
        first, *_ = [company.add(f"node-{n}") for n in (1, 2, 3)]
        bare = installed(first)
        refusals(company, first)
        killed_install(company, first)
        with ThreadPoolExecutor(2) as pool:
            list(pool.map(lambda machine: install(company, machine), company.machines))
        follow_page(company)
        kill(company, company.settled())
        lose_leader(company)
        failed_upgrades(company, company.settled())
        upgrade(company)
        copied_unit(company, first)
        uninstall(company, first, bare)
    print(f"scripts/install has passed on {release}.")


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("told to end"))  # Clean up on SIGTERM.
    main()
