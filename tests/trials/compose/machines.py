"""Debian 13 machines with Docker under systemd, and images that need no registry."""

import shutil
import subprocess
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from nefia.config.schema.compose import ComposeConfig
from nefia.linux import cgroups
from tests.lab import faults
from tests.lab.machines.base import Kind, Place
from tests.lab.machines.images import (
    cached_layer,
    image_of_checkout,
    package_layer,
    run_in,
    scratch,
)
from tests.lab.machines.nspawn import NspawnMachine, base_image
from tests.lab.procedures import YAML, form_cluster, own_config
from tests.lab.site import Site
from tools.debian_package import NETWORK

DEBIAN = "trixie"
"""Debian 12 has only Compose 1."""
PACKAGES = "busybox-static curl docker.io docker-cli docker-compose iptables podman"
INSTALL = f"""set -ef
printf '#!/bin/sh\\nexit 101' > /usr/sbin/policy-rc.d && chmod +x /usr/sbin/policy-rc.d
apt-get update
apt-get install --yes --no-install-recommends {PACKAGES}
rm /usr/sbin/policy-rc.d
mkdir -p /etc/docker
echo '{{"storage-driver": "vfs"}}' > /etc/docker/daemon.json

cd /var/tmp && mkdir -p image/bin image/tmp image/www image/usr/bin && cd image
cp /usr/bin/busybox bin && chroot . /bin/busybox --install -s /bin
cp /usr/bin/flock bin && cp --parents -L $(ldd /usr/bin/flock | grep -o '/[^ ]*') .
tar -cf /root/busybox.tar .
"""
"""Overlays cannot be stacked without end, hence the storage driver."""
PLUGINS = "usr/local/lib/docker/cli-plugins"
"""Docker prefers a Compose there to Debian's."""


class DockerHost(NspawnMachine):
    """A machine on which Docker can run. All machines of a site have the same /shared."""

    def __init__(self, place: Place, image: Path) -> None:
        super().__init__(place, image)
        self.shared = place.directory.parent / "shared"
        self.shared.mkdir(exist_ok=True)
        self.options = ("--system-call-filter=add_key keyctl bpf", f"--bind={self.shared}:/shared")

    def cgroup_of(self, service: str) -> Path:
        """The cgroup of a unit, or else of a project's containers, as seen from here."""
        if service.endswith(".service"):
            return self.system_slice / service
        return self.system_slice.parent / ComposeConfig(name=service, file="").slice

    def containers(self, *options: str) -> list[str]:
        """Return the names of the containers that run."""
        return sorted(self.run("docker", "ps", "--format={{.Names}}", *options).stdout.split())

    def restart_policies(self) -> set[str]:
        """Return those of all containers."""
        inspect = "docker inspect -f '{{.HostConfig.RestartPolicy.Name}}'"
        return set(self.run("sh", "-c", f"docker ps -aq | xargs -r {inspect}").stdout.split())


def make_image(
    machines: Sequence[DockerHost], name: str, programs: Mapping[str, str], *changes: str
) -> None:
    """Give these machines one image, of busybox and shell scripts. `changes` are a Dockerfile's."""
    first, *others = machines
    first.run("sh", "-c", "rm -rf /added && cp /root/busybox.tar /root/image.tar")
    for program, script in programs.items():
        first.write(f"added/bin/{program}", f"#!/bin/sh\n{script}\n")
    if programs:
        added = (f"./bin/{each}" for each in programs)
        first.run("tar", "-C", "/added", "-rf", "/root/image.tar", *added)
    options = [f"--change={each}" for each in changes]
    first.run("docker", "import", *options, "/root/image.tar", name)
    first.run("docker", "save", "--output=/shared/image.tar", name)
    for machine in others:
        machine.run("docker", "load", "--input=/shared/image.tar")


def with_docker(image: Path, *, newest_compose: bool) -> Kind:
    """Return the machines that boot the layers of `image`, and above them one with Docker."""
    base = base_image(DEBIAN)
    package = package_layer(base)
    docker = cached_layer(package, "docker", INSTALL.encode(), _install, below=base)
    image = Path(f"{docker}:{image}")
    if newest_compose:
        week = time.strftime("%G-%V").encode()
        image = Path(f"{cached_layer(base, 'compose', week, _install_newest_compose)}:{image}")
    return partial(DockerHost, image=image)


def _install_newest_compose(root: Path) -> None:
    (root / PLUGINS).mkdir(parents=True)
    with scratch() as directory:
        prefix = directory / "compose"
        create = ("micromamba", "create", "--yes", "--quiet", f"--prefix={prefix}")
        subprocess.run((*create, "--channel=conda-forge", "docker-compose"), check=True)
        shutil.copy(prefix / "bin/docker-compose", root / PLUGINS)


def _install(root: Path) -> None:
    resolver, *_ = NETWORK
    (root / "etc/resolv.conf").write_text(Path(resolver).read_text())
    run_in(root, INSTALL)


@contextmanager
def docker_cluster(timeouts: dict[str, str], *, newest_compose: bool = False) -> Iterator[Site]:
    """Yield three such machines that run this checkout, as a cluster with mTLS and no services."""
    with scratch() as layers, scratch() as directory:
        kind = with_docker(image_of_checkout(DEBIAN, layers), newest_compose=newest_compose)
        with Site(directory, kind) as site:
            first = site.machines[0]
            first.type("docker compose version")
            first.write(YAML, own_config(first, timeouts))
            form_cluster(*site.machines)
            site.healthy()
            yield site


@contextmanager
def docker_frozen(machine: DockerHost) -> Iterator[None]:
    """dockerd, containerd and their helpers get SIGSTOP. The containers run on."""
    units = ("docker.service", "containerd.service")
    with faults.stopped(
        *(pid for it in units for pid in cgroups.members(machine.system_slice / it))
    ):
        yield
