"""Debian machines with a real systemd, in containers: mmdebstrap and systemd-nspawn, as root.

A base image for each release is made once and kept in the user's cache directory. It has what a
bare server has, and the archives of the packages that nefia depends on, so that apt needs no
network. Each machine writes into a layer of its own above it.

A systemd takes all control groups that it sees for its own, and `reboot` reaches whichever init
there is. So a machine sees only a group made for it, has no capability that changes the kernel or
its clock, and no command runs before it is certain that it enters the machine.
"""

from __future__ import annotations

import os
import subprocess
import tempfile
import time
from contextlib import ExitStack, suppress
from pathlib import Path

from tests.hosts import Host, Switch
from tests.opened import Opened
from tests.waiting import until
from tools.debian_system import layer, system

BARE = "systemd-sysv,dbus,iproute2,iputils-ping,procps"
LATER = "--no-install-recommends python3 wireguard-tools wireguard-go"
COMMAND_SECONDS = 180.0
ENVIRONMENT = ("env", "-i", "PATH=/usr/sbin:/usr/bin:/sbin:/bin", "HOME=/root", "LANG=C.UTF-8")
LOOK_SECONDS = 0.2
CONFINED = """
echo $$ > "$0/cgroup.procs"
exec unshare --cgroup --pid --fork --mount-proc sh -ec '
    umount --recursive /sys/fs/cgroup
    mount -t cgroup2 cgroup2 /sys/fs/cgroup
    exec "$@"' sh "$@"
"""
"""For `sh -e`: runs its arguments in the control group `$0`, which is all that they see."""
WITHHELD = "-sys_module,-sys_time,-sys_rawio,-sys_boot,-syslog"
"""Capabilities that a command from outside would bring along."""


def base_image(release: str) -> Path:
    """The root directory of a bare Debian, made if there is none yet."""
    later = f'--customize-hook=chroot "$1" apt-get install --yes -qq --download-only {LATER}'
    return system(release, "--skip=cleanup/apt", f"--include={BARE}", later)


def own_group() -> Path:
    """The directory of this process's control group, of version 2."""
    find = ("findmnt", "--types=cgroup2", "--first-only", "--noheadings", "--output=TARGET")
    mount = subprocess.run(find, check=True, capture_output=True, text=True).stdout.strip()
    return Path(mount + Path("/proc/self/cgroup").read_text().split("0::")[-1].strip())


def end_group(group: Path) -> None:
    """Kill all that runs in a control group, and remove it with those below it."""
    (group / "cgroup.kill").write_text("1")
    until(lambda: "populated 0" in (group / "cgroup.events").read_text(), f"{group} is empty")
    for directory, _, _ in os.walk(group, topdown=False):
        os.rmdir(directory)


def is_init(pid: int, root: Path) -> bool:
    """Whether the process is the first of a pid namespace below ours, with `root` as its own."""
    try:
        status = Path(f"/proc/{pid}/status").read_text()
        _, *inner = status.partition("NSpid:")[2].splitlines()[0].split()
        return inner[-1:] == ["1"] and root.samefile(f"/proc/{pid}/root") and not root.samefile("/")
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
        """Switch it on. Returns when its systemd answers, which may still be starting units."""
        self._group = group = Path(tempfile.mkdtemp(prefix=f"nefia-{self.name}-", dir=own_group()))
        argv = [*self.host.prefix, "sh", "-ec", CONFINED, str(group), "systemd-nspawn", "--boot"]
        argv += ["--quiet", "--register=no", "--keep-unit", "--console=pipe", "--link-journal=no"]
        argv += [f"--machine={self.name}", f"--directory={self.root}"]
        argv += ["--capability=CAP_NET_ADMIN,CAP_IPC_LOCK"]  # the network is that of `host`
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
        """After `systemctl reboot` too: with --keep-unit, nspawn leaves the new start to us."""
        self._container.wait(COMMAND_SECONDS)
        self._power.close()

    def cut_power(self) -> None:
        """All processes end at once, and the network hears nothing of it, not even a reset."""
        self.host.run("ip", "link", "set", "eth0", "down")
        self._power.close()
        self.host.run("ip", "address", "flush", "dev", "eth0")
        self.host.run("nft", "flush", "ruleset")

    def connect(self) -> None:
        """The machine's own address, after `cut_power`."""
        self.host.run("ip", "link", "set", "eth0", "up")
        self.host.run("ip", "address", "add", f"{self.address}/24", "dev", "eth0")

    def _init(self) -> int | None:
        """The pid of the machine's systemd, as seen from here."""
        with suppress(OSError):
            pids = (self._group / "payload/init.scope/cgroup.procs").read_text().split()
            return next((pid for pid in map(int, pids) if is_init(pid, self.root)), None)
        return None

    @property
    def prefix(self) -> tuple[str, ...]:
        """What runs a command there as root, until its next boot. Raises AssertionError if off."""
        if (init := self._init()) is None:
            raise AssertionError(f"{self.name} is off")
        enter = ("nsenter", f"--target={init}", "--all", "--root", "--wd")
        return (*enter, *ENVIRONMENT, "setpriv", f"--bounding-set={WITHHELD}")

    def run(self, *argv: str, check: bool = True) -> subprocess.CompletedProcess[str]:
        """What root runs on the machine. Raises AssertionError with what it said if it fails."""
        done = subprocess.run(
            (*self.prefix, *argv), input="", capture_output=True, text=True, timeout=COMMAND_SECONDS
        )
        if check and done.returncode:
            told = f"{self.name}: {' '.join(argv)}: {done.returncode}\n{done.stdout}{done.stderr}"
            raise AssertionError(told)
        return done
