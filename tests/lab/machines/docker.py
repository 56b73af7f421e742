"""Debian 13 machines with Docker and Compose, and no registry. It needs root and mmdebstrap.

Each machine runs its own dockerd, in namespaces of its own for the network, mounts, PIDs and
cgroups. So Docker makes its own firewall rules there, and no other Docker is ever asked.

A machine has no systemd. Booting makes a new network namespace, applies /etc/sysctl.d and then
starts dockerd, which is the order of a real boot.
"""

import fcntl
import json
import re
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

from tests.lab.machines.base import COMMAND_SECONDS, Place
from tests.lab.machines.container import ContainerMachine
from tests.lab.machines.images import cached_layer, run_in
from tests.lab.machines.nspawn import (
    CONFINED,
    ENVIRONMENT,
    WITHHELD,
    end_group,
    inner_pid,
    own_group,
)
from tests.lab.machines.podman import CA_BUNDLE, NOT_IN_BASE, debian_for_images
from tests.packaged import BUILD_TOOL
from tests.waiting import at_leisure
from tools.debian_system import layer, system

PACKAGES = (
    "docker.io,docker-cli,docker-compose,docker-buildx,ca-certificates,iproute2,iptables,nftables,"
    "procps,wireguard-tools,wireguard-go,iputils-ping,curl,tini"
)
ADD_SSH = "apt-get update && apt-get install --yes --no-install-recommends openssh-client"
CHECKOUT = "/root/nefia"
"""Commands on a machine run in this directory."""
BUILD_SECONDS = 1200.0
BOOT = """
root=$0 disk=$1
mount --rbind "$root" "$root"
mount --bind "$disk" "$root/var/lib/docker"
mount -t proc proc "$root/proc"
mount -t sysfs -o ro sysfs "$root/sys"
mount -t cgroup2 cgroup2 "$root/sys/fs/cgroup"
mount -t tmpfs -o mode=755 tmpfs "$root/run"
mount -t tmpfs -o mode=755 tmpfs "$root/dev"
mkdir "$root/dev/net" "$root/dev/pts" "$root/dev/shm" "$root/run/old"
for device in null zero full random urandom tty net/tun; do
    cp -a "/dev/$device" "$root/dev/$device"
done
mount -t devpts -o newinstance,ptmxmode=666 devpts "$root/dev/pts"
ln -s pts/ptmx "$root/dev/ptmx"
ln -s /proc/self/fd "$root/dev/fd"
ln -s fd/0 "$root/dev/stdin"
# Only the network's settings are the machine's own.
mount --bind "$root/proc/sys/net" "$root/proc/sys/net"
mount --rbind "$root/proc/sys" "$root/proc/sys"
mount -o remount,bind,ro "$root/proc/sys"
cd "$root"
pivot_root . run/old
umount --lazy /run/old
mount --make-rshared /
hostname "$(cat /etc/hostname)"
sysctl -qw net.ipv4.ip_forward=0  # A new network namespace inherits the value of the first.
for file in /etc/sysctl.d/*.conf; do [ ! -f "$file" ] || sysctl -qp "$file"; done
mkdir /sys/fs/cgroup/init
echo $$ > /sys/fs/cgroup/init/cgroup.procs
ulimit -Sn 1024
shift
exec tini -- "$@"
"""
DOCKERD = ("dockerd", "--default-ulimit=nofile=1024:8192")
"""Like Docker 29, it gives a container 1,024 open files, and lets it take more."""


class DockerMachine(ContainerMachine):
    """`disk` is its /var/lib/docker."""

    def __init__(self, place: Place, disk: Path | None = None) -> None:
        super().__init__(place)
        self.root = self.directory / "root"
        self.checkout = self.root / CHECKOUT.lstrip("/")
        self.disk = disk or self.directory / "docker"

    def open(self, stack: ExitStack) -> None:
        base = system("trixie", f"--include={PACKAGES}")
        ssh = cached_layer(base, "ssh", ADD_SSH.encode(), lambda root: run_in(root, ADD_SSH))
        stack.enter_context(layer(Path(f"{ssh}:{base}"), self.root))
        for each in (self.disk, self.root / "var/lib/docker", self.checkout):
            each.mkdir(parents=True, exist_ok=True)
        (self.root / "etc/hostname").write_text(f"{self}\n")
        (self.root / "etc/resolv.conf").write_text("nameserver 127.0.0.1\n")
        super().open(stack)

    def start_system(self, power: ExitStack) -> None:
        group = Path(tempfile.mkdtemp(prefix=f"nefia-{self}-", dir=own_group()))
        argv = [*self.host.prefix, *ENVIRONMENT, "sh", "-ec", CONFINED, str(group)]
        argv += ["unshare", "--uts", "--ipc", "setpriv", f"--bounding-set={WITHHELD}"]
        argv += ["sh", "-ec", BOOT, str(self.root), str(self.disk), *DOCKERD]
        console = self.root.with_name("console.log")
        with console.open("ab") as log:
            process = subprocess.Popen(
                argv, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
            )
        power.callback(process.wait)
        power.callback(end_group, group)

        def find_init() -> int | None:
            assert process.poll() is None, console.read_text()
            # Only the machine's init makes this cgroup, once it has changed its root.
            with suppress(OSError):
                pids = map(int, (group / "init/cgroup.procs").read_text().split())
                return next((pid for pid in pids if inner_pid(pid) == 1), None)
            return None

        init = at_leisure(find_init, f"{self} has booted", COMMAND_SECONDS)
        enter = ("nsenter", f"--target={init}", "--all", "--root", "--wd", *ENVIRONMENT)
        self.prefix = (*enter, "setpriv", f"--bounding-set={WITHHELD}", "env", "-C", CHECKOUT)
        at_leisure(
            lambda: find_init() and self.succeeds("docker version"),
            f"dockerd answers on {self}",
            COMMAND_SECONDS,
        )

    def log_files(self) -> Iterator[Path]:
        for file in self.disk.glob("containers/*/*-json.log"):
            with suppress(FileNotFoundError):  # Another container is being removed.
                if json.loads(file.with_name("config.v2.json").read_text())["Name"] == "/nefia":
                    yield file

    def text_of(self, record: str) -> str:
        return json.loads(record)["log"]

    def check_out(self, source: Path) -> None:
        """Make the machine's checkout a copy of `source`, without the tests."""
        ignored = shutil.ignore_patterns(".git", ".venv", ".nox", "*cache*", "tests", "fixtures")
        shutil.rmtree(self.checkout)
        shutil.copytree(source, self.checkout, ignore=ignored)


def build_image(source: Path, directory: Path) -> Path:
    """Build a checkout's image with Compose, and return the file of `docker save`.

    The machine that builds keeps its disk in the cache, so a second build repeats only what has
    changed.
    """
    disk = debian_for_images().with_name("docker")
    with disk.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        with DockerMachine(Place("builder", directory / "builder"), disk) as builder:
            builder.check_out(source)
            _import_base(builder)
            image = builder.run("docker", "compose", "config", "--images").stdout.strip()
            # As for an operator with a checkout, the start builds an image that is missing.
            builder.run("docker", "image", "rm", "--force", image, check=False)
            builder.run("docker", "compose", "up", "--no-start", seconds=BUILD_SECONDS)
            builder.run("docker", "compose", "down", "--volumes")
            builder.run("docker", "save", "--output=/root/image.tar", image)
            builder.run("docker", "image", "prune", "--force")
            return shutil.move(builder.root / "root/image.tar", directory / "image.tar")


def _import_base(builder: DockerMachine) -> None:
    """Give the builder a base image that has all that the Containerfile downloads."""
    recipe = (builder.checkout / "Containerfile").read_text().replace("\\\n", "")
    packages = " ".join(re.findall(r"--no-install-recommends ([^&\n]+)", recipe)).split()
    locked = (builder.checkout / "packaging/requirements.txt").read_bytes()

    def install(root: Path) -> None:
        run_in(root, f"apt-get install --yes --no-install-recommends {' '.join(packages)}")

    def download(root: Path) -> None:
        (root / "tmp/locked.txt").write_bytes(locked)
        shutil.copy(CA_BUNDLE, root / "tmp/ca.pem")
        pip = "/tmp/venv/bin/pip download --no-cache-dir --cert /tmp/ca.pem --dest /wheels"
        downloads = f"{pip} --no-deps -r /tmp/locked.txt && {pip} {BUILD_TOOL}"
        run_in(root, f"python3 -m venv /tmp/venv && {downloads}")

    debian = debian_for_images()
    installed = cached_layer(debian, "image", " ".join(packages).encode(), install)
    wheels = cached_layer(installed, "wheels", locked + BUILD_TOOL.encode(), download, below=debian)
    name = f"localhost/{wheels.name}"
    if not builder.succeeds(f"docker image inspect {name}"):
        merged = builder.root.with_name("base")
        with layer(Path(f"{wheels}:{installed}:{debian}"), merged):
            left_out = [f"--exclude=./{each}/*" for each in (*NOT_IN_BASE, "tmp")]
            archive = builder.root / "root/base.tar"
            subprocess.run(("tar", "-C", merged, *left_out, "-cf", archive, "."), check=True)
        offline = "--change=ENV PIP_NO_INDEX=1 PIP_FIND_LINKS=/wheels"
        builder.run("docker", "import", offline, "/root/base.tar", name)
    [base] = re.findall(r"(?m)^ARG BASE=(.*)", recipe)
    builder.run("docker", "tag", name, base)
