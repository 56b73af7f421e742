"""A fleet of hosts, each with an sshd, an address, a home and a boot id of its own."""

import shutil
import signal
import subprocess
import uuid
from contextlib import ExitStack
from pathlib import Path

from tests.lab.hosts import Host, Switch
from tests.lab.network import OFFICE
from tests.lab.ssh import SSHD_PROGRAM
from tests.opened import Opened
from tests.waiting import until

SHELLS = ("bash", "dash", "busybox")
FIRST_NUMBER = 100
SSHD = """
HostKey {key}
AuthorizedKeysFile {key}.pub
StrictModes no
PidFile none
SetEnv PATH={path}
"""
SSH = """
Host *
    User root
    HostKeyAlias fleet
    IdentityFile {key}
    UserKnownHostsFile {directory}/known_hosts
    UpdateHostKeys no
    BatchMode yes
"""


class SshHost:
    """Its login shell and its `sh` are `shell`. With busybox, it has no other programs."""

    def __init__(self, fleet: SshHosts, host: Host, number: int, shell: str) -> None:
        self.name = f"{shell}-{number}"
        self.host = host
        [address] = OFFICE.addresses(FIRST_NUMBER + number)
        self.ip = address.partition("/")[0]
        self._switch = fleet.switch
        self._port = fleet.switch.plug_in(host, address)
        self._directory = fleet.directory / self.name
        self.home = self._directory / "home"
        self.home.mkdir(parents=True)
        self.var_tmp = self._directory / "var-tmp"
        self.var_tmp.mkdir()
        programs = fleet.directory / shell
        path = programs if shell == "busybox" else f"{programs}:/usr/bin:/bin"
        (self._directory / "sshd_config").write_text(SSHD.format(key=fleet.key, path=path))
        (self._directory / "passwd").write_text(
            f"root:x:0:0::{self.home}:{programs}/{'bash' if shell == 'bash' else 'sh'}\n"
            "sshd:x:100:65534::/run/sshd:/usr/sbin/nologin\n"
        )
        (self._directory / "boot_id").touch()
        host.shell(
            "mkdir /run/sshd",
            f"mount --bind {self.var_tmp} /var/tmp",
            f"mount --bind {self._directory}/passwd /etc/passwd",
            f"mount --bind {self._directory}/boot_id /proc/sys/kernel/random/boot_id",
        )
        self.boot()

    def boot(self) -> None:
        (self._directory / "boot_id").write_text(f"{uuid.uuid4()}\n")
        self.host.keep(SSHD_PROGRAM, "-D", "-f", str(self._directory / "sshd_config"))
        until(lambda: self.host.run("ss", "-Hltn", "sport = :22"), "sshd listens")
        self.plug()

    def switch_off(self) -> None:
        """As in a power loss, no process sees another one end."""
        self.unplug()
        self.host.signal_all(signal.SIGSTOP)
        self.host.signal_all(signal.SIGKILL)

    def unplug(self) -> None:
        self._switch.set_port(self._port, "down")

    def plug(self) -> None:
        self._switch.set_port(self._port, "up")


class SshHosts(Opened):
    """`count` hosts on `switch`, which take turns with the shells. `config` is for `ssh -F`."""

    def __init__(self, directory: Path, switch: Switch, count: int, ssh_settings: str = "") -> None:
        self.directory = directory
        self.switch = switch
        self.key = directory / "key"
        self.config = directory / "fleet.conf"
        self._count = count
        self._ssh_settings = ssh_settings

    def open(self, stack: ExitStack) -> None:
        self.directory.mkdir()
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", self.key], check=True)
        known = f"fleet {self.key.with_suffix('.pub').read_text()}"
        (self.directory / "known_hosts").write_text(known)
        for shell in SHELLS:
            self._install(shell)
        self.hosts = [
            SshHost(self, stack.enter_context(Host()), number, SHELLS[number % len(SHELLS)])
            for number in range(self._count)
        ]
        names = "".join(f"Host {each.name}\n    HostName {each.ip}\n" for each in self.hosts)
        shared = SSH.format(key=self.key, directory=self.directory)
        self.config.write_text(names + shared + self._ssh_settings)

    def _install(self, shell: str) -> None:
        programs = self.directory / shell
        programs.mkdir()
        program = shutil.which(shell)
        assert program, f"needs {shell}"
        if shell == "busybox":
            subprocess.run([program, "--install", "-s", programs], check=True)
        else:
            (programs / "sh").symlink_to(program)
            (programs / shell).symlink_to(program)
