"""Debian machines with a real systemd, in containers. It needs root, mmdebstrap and systemd-nspawn.

A base image for each release is built once and kept in the user's cache directory. It holds a bare
server and the archives of nefia's dependencies, so that apt needs no network. Each machine writes
to its own layer above it.

A systemd takes over all cgroups that it sees, and `reboot` reaches whichever init there is. So a
machine sees only a cgroup made for it, and has no capability that changes the kernel or its clock.
No command runs until it is certain to enter the machine.
"""

import os
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

from nefia.api.sockets import SOCKET_NAME
from tests.lab.machines.base import COMMAND_SECONDS, Kind, Machine, Place
from tests.waiting import until
from tools.debian_system import layer, system

BARE = "systemd-sysv,dbus,iproute2,iputils-ping,procps"
LATER = "--no-install-recommends ca-certificates dnsmasq-base python3 wireguard-tools wireguard-go"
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
LANDLOCK = "landlock_create_ruleset landlock_add_rule landlock_restrict_self"
"""A real machine has these system calls, which systemd-nspawn filters out."""
OWN_SYSCTLS = {"SYSTEMD_NSPAWN_API_VFS_WRITABLE": "network"}
"""A gateway turns forwarding on, in the network that its machine has to itself."""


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


class NspawnMachine(Machine):
    """It boots `image`. If that has nefia, the shipped units run it."""

    is_supervised = True
    options: tuple[str, ...] = ()
    """Further options of systemd-nspawn."""

    def __init__(self, place: Place, image: Path) -> None:
        super().__init__(place)
        self.root = place.directory / "root"
        self._console = place.directory / "console.log"
        self._image = image

    def open(self, stack: ExitStack) -> None:
        stack.enter_context(layer(self._image, self.root))
        self.write("etc/hostname", f"{self.node_id}\n")
        super().open(stack)

    def write(self, path: str, text: str) -> Path:
        """Write a file below `root`. A script becomes executable."""
        file = self.root / path
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
        if text.startswith("#!"):
            file.chmod(0o755)
        return file

    # Power.

    def start_system(self, power: ExitStack) -> None:
        """This returns when systemd answers, which may still be starting units."""
        self._group = group = Path(tempfile.mkdtemp(prefix=f"nefia-{self}-", dir=own_group()))
        argv = [*self.host.prefix, "sh", "-ec", CONFINED, str(group), "systemd-nspawn", "--boot"]
        argv += ["--quiet", "--register=no", "--keep-unit", "--console=pipe", "--link-journal=no"]
        argv += [f"--machine={self}", f"--directory={self.root}", *self.options]
        argv += [f"--system-call-filter={LANDLOCK}"]
        argv += ["--capability=CAP_NET_ADMIN,CAP_IPC_LOCK"]  # The network is that of `host`.
        with self._console.open("ab") as log:
            self._container = subprocess.Popen(
                argv,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=os.environ | OWN_SYSCTLS,
                start_new_session=True,
            )
        power.callback(self._container.wait)
        power.callback(end_group, group)
        until(self._answers, f"{self} has booted", COMMAND_SECONDS, LOOK_SECONDS)

    def _answers(self) -> bool:
        assert self._container.poll() is None, self._console.read_text()
        if self._init() is None:
            return False
        state = self.run("systemctl", "is-system-running", check=False).stdout.strip()
        return state in ("starting", "running", "degraded")

    def reboot(self) -> None:
        self.run("systemctl", "reboot", check=False)  # The reboot may kill the command itself.
        self._container.wait(COMMAND_SECONDS)  # With --keep-unit, nspawn does not boot again.
        self.switch_off()
        self.boot()

    # nefia.

    @property
    def socket(self) -> Path:
        return self.root / "var/lib/nefia" / SOCKET_NAME

    @property
    def log_text(self) -> str:
        return self.journal("nefia", "nefia-guard", "nefia-files@*")

    def journal(self, *units: str) -> str:
        """Return what these units have logged in all boots. The machine may be off."""
        argv = ["journalctl", "--quiet", "--all", "--no-hostname", "--output=short-precise"]
        argv += [f"--directory={self.root}/var/log/journal", *(f"--unit={it}" for it in units)]
        return subprocess.check_output(argv, text=True, errors="replace")

    def argv(self, *arguments: str) -> list[str]:
        return [*self.prefix, "nefia", *arguments]

    def start(self) -> None:
        self.run("systemctl", "start", "nefia")

    def stop(self) -> int:
        self.run("systemctl", "stop", "nefia")
        return int(self.show("nefia", "ExecMainStatus"))

    # Units and processes.

    def show(self, unit: str, name: str) -> str:
        """Return one property of a unit."""
        return self.run("systemctl", "show", "--value", f"--property={name}", unit).stdout.strip()

    @property
    def system_slice(self) -> Path:
        """The directory of its units' cgroups, as seen from here."""
        return self._group / "payload/system.slice"

    def _init(self) -> int | None:
        """Return the pid of the machine's systemd, as seen from here."""
        with suppress(OSError):
            pids = (self._group / "payload/init.scope/cgroup.procs").read_text().split()
            return next((pid for pid in map(int, pids) if is_init(pid, self.root)), None)
        return None

    def _pids(self, unit: str = "") -> Iterator[int]:
        """Yield the processes of the machine or of one unit, as seen from here."""
        top = self.system_slice / unit if unit else self._group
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
        inner = self.show(service, "MainPID")
        pids = self._pids(f"{service}.service")
        [pid] = [each for each in pids if inner_pid(each) == int(inner)]
        return pid

    @property
    def prefix(self) -> tuple[str, ...]:
        if (init := self._init()) is None:
            raise AssertionError(f"{self} is off")
        enter = ("nsenter", f"--target={init}", "--all", "--root", "--wd")
        return (*enter, *ENVIRONMENT, "setpriv", f"--bounding-set={WITHHELD}")


def nspawn(image: Path) -> Kind:
    return partial(NspawnMachine, image=image)
