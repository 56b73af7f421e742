"""Podman on test hosts, without an image registry. It needs root, podman, runc and mmdebstrap.

The image is built into a store in the cache, so a second build repeats only what has changed. Each
host reads that store, and keeps its own containers and volumes apart from the machine's.
"""

import json
import shlex
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import nefia
from tests.lab.machines import python
from tests.lab.machines.base import COMMAND_SECONDS, Place
from tests.lab.machines.container import ContainerMachine
from tests.lab.machines.nspawn import ENVIRONMENT
from tools.debian_package import ROOT
from tools.debian_system import cached, system

IMAGE = f"localhost/nefia:{nefia.__version__}"
COMPOSE = "podman-compose==1.3.0"
"""Debian 13 has this version. That of Debian 12 cannot give a container the host's network."""
CA_BUNDLE = "/etc/ssl/certs/ca-certificates.crt"
"""The build trusts what this machine trusts: a network may have a CA of its own."""
NOT_IN_SLIM = ("dev", "usr/share/doc", "usr/share/info", "usr/share/locale", "usr/share/man")
NOT_IN_BASE = (*NOT_IN_SLIM, "var/cache/apt", "var/lib/apt/lists")
ENGINE = """
[containers]
default_ulimits = ["nofile=4096:4096", "nproc=4096:4096"]
[engine]
runtime = "runc"
cgroup_manager = "cgroupfs"
events_logger = "none"
lock_type = "file"
tmp_dir = "{directory}/tmp"
[network]
network_config_dir = "{directory}/networks"
"""
"""Podman's defaults need systemd, and limits that a sandboxed machine may not grant."""
STORAGE = """
[storage]
driver = "overlay"
graphroot = "{directory}/storage"
runroot = "{directory}/run"
[storage.options]
additionalimagestores = {stores}
"""
DOCKER = """#!/bin/sh
[ "$1" != compose ] || {{ shift; exec {compose} "$@"; }}
exec podman "$@"
"""
"""The manual's commands say `docker`."""


def environment(directory: Path, *stores: Path) -> tuple[str, ...]:
    """Configure a Podman in `directory`, and return the prefix that runs commands with it."""
    directory.mkdir(parents=True, exist_ok=True)
    engine = directory / "containers.conf"
    engine.write_text(ENGINE.format(directory=directory))
    storage = directory / "storage.conf"
    storage.write_text(STORAGE.format(directory=directory, stores=json.dumps([*map(str, stores)])))
    return (*ENVIRONMENT, f"CONTAINERS_CONF={engine}", f"CONTAINERS_STORAGE_CONF={storage}")


def _compose_beside(store: Path) -> Path:
    """Return podman-compose, which is installed on first use."""
    venv = store.with_name(COMPOSE.replace("==", "-"))
    program = venv / "bin/podman-compose"
    if not program.exists():
        subprocess.run((sys.executable, "-m", "venv", venv), check=True)
        subprocess.run((venv / "bin/pip", "install", "--quiet", COMPOSE), check=True)
    return program


def debian_for_images() -> Path:
    """Return the system that stands in for the registry's image of Python, which is a Debian."""
    debian = system("trixie", "--skip=cleanup/apt", "--include=ca-certificates,tzdata")

    def make(root: Path) -> None:
        subprocess.run(["cp", "-a", debian, root], check=True)
        python.add_python(root)

    return cached(f"{debian.name}-{python.installation().name}", make)


def build_image() -> Path:
    """Build the checkout's image as compose.yaml says, and return the store that has it."""
    debian = debian_for_images()
    directory = debian.with_name("podman")
    prefix = ("unshare", "--mount", *environment(directory))
    base = f"localhost/{debian.name}"
    if subprocess.run((*prefix, "podman", "image", "exists", base)).returncode:
        tar = ("tar", "-C", str(debian), *(f"--exclude=./{each}/*" for each in NOT_IN_BASE), "-c")
        importing = f"{shlex.join(tar)} . | podman import --quiet - {base}"
        subprocess.run((*prefix, "bash", "-o", "pipefail", "-c", importing), check=True)
    options = f"--network=host --iidfile={directory}/built --volume={CA_BUNDLE}:{CA_BUNDLE}:ro"
    (directory / "built").unlink(missing_ok=True)
    store = directory / "storage"
    build = (_compose_beside(store), f"--podman-build-args={options}", "build")
    subprocess.run((*prefix, *build, f"--build-arg=BASE={base}"), cwd=ROOT, check=True)
    assert (directory / "built").exists(), "the build has failed"  # podman-compose exits with 0.
    return store


class PodmanMachine(ContainerMachine):
    """It shares the test's files. It has no init, so it cannot return from a power loss."""

    def __init__(self, place: Place, store: Path) -> None:
        super().__init__(place)
        self.disk = self.directory / "storage"
        self._store = store

    def start_system(self, power: ExitStack) -> None:
        assert not self.volume.exists(), "nothing would start its container: use a DockerMachine"
        self.root = Path(f"/proc/{self.host.pid}/root")
        with_podman = environment(self.directory, self._store)
        self.prefix = (*self.host.prefix, *with_podman, "env", "-C", str(ROOT))
        # What the manual's commands write there stays on this host.
        for private in ("/etc/sysctl.d", "/etc/modules-load.d", "/usr/local/bin"):
            self.host.run("mount", "-t", "tmpfs", "tmpfs", private)
        docker = self.root / "usr/local/bin/docker"
        docker.write_text(DOCKER.format(compose=_compose_beside(self._store)))
        docker.chmod(0o755)
        # A new network namespace inherits this from the machine.
        self.host.run("sysctl", "-qw", "net.ipv4.ip_forward=0")
        self.host.run("iptables", "-P", "FORWARD", "DROP")  # Docker does this to its host.
        end = (*self.prefix, "sh", "-c", "podman unpause -a; podman rm -af -t0")
        power.callback(subprocess.run, end, capture_output=True, timeout=COMMAND_SECONDS)

    def log_files(self) -> Iterator[Path]:
        return self.disk.glob("overlay-containers/*/userdata/ctr.log")

    def text_of(self, record: str) -> str:
        _time, _stream, tag, text = record.split(" ", 3)
        is_partial = tag == "P"
        return text if is_partial else f"{text}\n"
