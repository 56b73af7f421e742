"""Debian machines with a real systemd, in containers. It needs root, mmdebstrap and systemd-nspawn.

A base image for each release is built once and kept in the user's cache directory. It holds a bare
server and the archives of nefia's dependencies, so that apt needs no network. Each machine writes
to its own layer above it.

A systemd takes over all cgroups that it sees, and `reboot` reaches whichever init there is. So a
machine sees only a cgroup made for it, and has no capability that changes the kernel or its clock.
No command runs until it is certain to enter the machine.
"""

from __future__ import annotations

import os
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

from tests.lab.hosts import Host, Switch
from tests.opened import Opened
from tests.waiting import until
from tools.debian_system import layer, system

BARE = "systemd-sysv,dbus,iproute2,iputils-ping,procps"
LATER = "--no-install-recommends ca-certificates python3 wireguard-tools wireguard-go"
COMMAND_SECONDS = 180.0
PATH = "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
ENVIRONMENT = ("env", "-i", f"PATH={PATH}", "HOME=/root", "LANG=C.UTF-8")
LOOK_SECONDS = 0.2
CONFINED = """
echo $$ > "$0/cgroup.procs"
exec unshare --cgroup --pid --fork --mount-proc sh -ec '
    umount --recursive /sys/fs/cgroup
    mount -t cgroup2 cgroup2 /sys/fs/cgroup
    exec "$@"' sh "$@"
"""
"""A script for `sh -e` that runs its arguments in the cgroup `$0`, and hides all other cgroups."""
WITHHELD = "-sys_module,-sys_time,-sys_rawio,-sys_boot,-syslog"
"""The capabilities to drop, which a command from outside would otherwise bring along."""


def base_image(release: str) -> Path:
    """Return the root directory of a bare Debian, which is built on first use."""
    later = f'--customize-hook=chroot "$1" apt-get install --yes -qq --download-only {LATER}'
    return system(release, "--skip=cleanup/apt", f"--include={BARE}", later)


def own_group() -> Path:
    """Return the directory of this process's cgroup (version 2)."""
    find = ("findmnt", "--types=cgroup2", "--first-only", "--noheadings", "--output=TARGET")
    mount = subprocess.run(find, check=True, capture_output=True, text=True).stdout.strip()
    return Path(mount + Path("/proc/self/cgroup").read_text().split("0::")[-1].strip())


def end_group(group: Path) -> None:
    """Kill all processes in a cgroup, and remove it with its descendants."""
    (group / "cgroup.kill").write_text("1")
    until(lambda: "populated 0" in (group / "cgroup.events").read_text(), f"{group} is empty")
    for directory, _, _ in os.walk(group, topdown=False):
        os.rmdir(directory)


def inner_pid(pid: int) -> int | None:
    """Return the process's pid in its nested namespace, or None if it has none or is gone."""
    with suppress(OSError):
        status = Path(f"/proc/{pid}/status").read_text()
        _, *inner = status.partition("NSpid:")[2].splitlines()[0].split()
        return int(inner[-1]) if inner else None
    return None


def is_init(pid: int, root: Path) -> bool:
    """Return whether the process is PID 1 of a nested namespace, with `root` as its root."""
    try:
        return inner_pid(pid) == 1 and root.samefile(f"/proc/{pid}/root") and not root.samefile("/")
    except OSError:
        return False


class Machine(Opened):
    """One machine, with `eth0` on a switch. `root` is its file system as seen from here."""

    def __init__(
        self, image: Path, directory: Path, name: str, switch: Switch, address: str
    ) -> None:
        self.name, self.address = name, address
        self.root = directory / name / "root"
        self._image, self._switch = image, switch
        self._power = ExitStack()

    def open(self, stack: ExitStack) -> None:
        stack.enter_context(layer(self._image, self.root))
        self.host = stack.enter_context(Host())
        self._switch.plug_in(self.host, f"{self.address}/24")
        stack.callback(self._power.close)
        (self.root / "etc/hostname").write_text(f"{self.name}\n")
        self.boot()

    def boot(self) -> None:
        """Boot the machine. This returns when its systemd answers, which may still be starting
        units."""
        self._group = group = Path(tempfile.mkdtemp(prefix=f"nefia-{self.name}-", dir=own_group()))
        argv = [*self.host.prefix, "sh", "-ec", CONFINED, str(group), "systemd-nspawn", "--boot"]
        argv += ["--quiet", "--register=no", "--keep-unit", "--console=pipe", "--link-journal=no"]
        argv += [f"--machine={self.name}", f"--directory={self.root}"]
        argv += ["--capability=CAP_NET_ADMIN,CAP_IPC_LOCK"]  # The network is that of `host`.
        with (self.root.parent / "console.log").open("ab") as log:
            self._container = subprocess.Popen(
                argv, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
            )
        self._power.callback(self._container.wait)
        self._power.callback(end_group, group)
        until(self._answers, f"{self.name} has booted", COMMAND_SECONDS)

    def _answers(self) -> bool:
        time.sleep(LOOK_SECONDS)
        assert self._container.poll() is None, (self.root.parent / "console.log").read_text()
        if self._init() is None:
            return False
        state = self.run("systemctl", "is-system-running", check=False).stdout.strip()
        return state in ("starting", "running", "degraded")

    def await_shutdown(self) -> None:
        """Wait for the shutdown. With --keep-unit, nspawn does not boot again even after a
        reboot.
        """
        self._container.wait(COMMAND_SECONDS)
        self._power.close()

    def cut_power(self) -> None:
        """Kill all processes at once, without a packet on the network, not even a reset."""
        self.host.run("ip", "link", "set", "eth0", "down")
        self._power.close()
        self.host.run("ip", "address", "flush", "dev", "eth0")
        self.host.run("nft", "flush", "ruleset")

    def connect(self) -> None:
        """Restore the machine's own address after `cut_power`."""
        self.host.run("ip", "link", "set", "eth0", "up")
        self.host.run("ip", "address", "add", f"{self.address}/24", "dev", "eth0")

    def _init(self) -> int | None:
        """Return the pid of the machine's systemd, as seen from here."""
        with suppress(OSError):
            pids = (self._group / "payload/init.scope/cgroup.procs").read_text().split()
            return next((pid for pid in map(int, pids) if is_init(pid, self.root)), None)
        return None

    def _pids(self, unit: str = "") -> Iterator[int]:
        """Yield the processes of the machine or of one unit, as seen from here."""
        top = self._group / "payload/system.slice" / unit if unit else self._group
        for directory, _, _ in os.walk(top):
            with suppress(OSError):
                yield from map(int, Path(directory, "cgroup.procs").read_text().split())

    def command_lines(self) -> set[bytes]:
        """Return the content of /proc/PID/cmdline of each process. This starts nothing there."""
        found = set()
        for pid in self._pids():
            with suppress(OSError):
                found.add(Path(f"/proc/{pid}/cmdline").read_bytes())
        return found

    def main_pid(self, service: str) -> int:
        """Return the pid of a service's main process, as seen from here."""
        inner = self.run("systemctl", "show", "--value", "--property=MainPID", service).stdout
        pids = self._pids(f"{service}.service")
        [pid] = [each for each in pids if inner_pid(each) == int(inner)]
        return pid

    @property
    def prefix(self) -> tuple[str, ...]:
        """The prefix that runs a command there as root, until the next boot. Raises AssertionError
        if the machine is off."""
        if (init := self._init()) is None:
            raise AssertionError(f"{self.name} is off")
        enter = ("nsenter", f"--target={init}", "--all", "--root", "--wd")
        return (*enter, *ENVIRONMENT, "setpriv", f"--bounding-set={WITHHELD}")

    def run(self, *argv: str, check: bool = True) -> subprocess.CompletedProcess[str]:
        """Run a command there as root. With `check`, a failure raises AssertionError."""
        done = subprocess.run(
            (*self.prefix, *argv), input="", capture_output=True, text=True, timeout=COMMAND_SECONDS
        )
        if check and done.returncode:
            told = f"{self.name}: {' '.join(argv)}: {done.returncode}\n{done.stdout}{done.stderr}"
            raise AssertionError(told)
        return done
