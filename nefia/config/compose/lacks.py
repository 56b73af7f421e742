"""Compares all that a project names with what this machine has.

Compose looks for most of it only at `up`. A standby that lacks a network would count as ready, and
fail in the failover.
"""

import glob
import os
import shlex
import shutil
from collections.abc import Iterator
from pathlib import PurePath

from nefia.config.compose import engine
from nefia.config.compose.builds import how_to_build
from nefia.config.compose.project import Part, Project
from nefia.config.schema.compose import ComposeConfig
from nefia.config.schema.service_base import HIDDEN_FROM_DAEMON

PLUGIN_DIRECTORIES = ("/run/docker/plugins", "/etc/docker/plugins", "/usr/lib/docker/plugins")
"""Docker finds a plugin that it does not manage by a file there, when it first needs it."""
BUILT_IN_DRIVERS = ("", "default", "local", "none")
BUILT_IN_NETWORKS = ("", "default", "bridge", "host", "none")
NVIDIA_HOOKS = ("nvidia-container-runtime-hook", "nvidia-cdi-hook")


def lacks_of(service: ComposeConfig, project: Project) -> Iterator[str]:
    """Yield a sentence for each thing that is missing. Raises DockerFailed."""
    needs = [*_images(service, project), *_networks(project), *_volumes(project)]
    for part in project.parts.values():
        needs += _hardware(part)
        needs += _driver("Log", part.logging.driver)
    for what, remedy in dict.fromkeys(needs):
        yield f"{service.name} needs {what}, which this machine lacks; {remedy}"
    # Docker would mount an empty directory in place of each, and report no error.
    for path in project.paths_needed:
        is_hidden = any(map(PurePath(path).is_relative_to, HIDDEN_FROM_DAEMON))
        if not is_hidden and not os.path.exists(path):
            yield (
                f"{service.name} mounts {path}, which this machine lacks; put it on each server, "
                "or list it under the service's files:"
            )


def _images(service: ComposeConfig, project: Project) -> Iterator[tuple[str, str]]:
    builders = {project.image_of(name): name for name, part in project.parts.items() if part.build}
    for image in project.images:
        if engine.image(image) is not None:
            continue
        remedy = _run("docker", "pull", image)
        if image in builders:
            remedy = how_to_build(service, project, builders[image])
        # Each build gives another image, and a push refuses servers whose images differ.
        copying = "if another server has built it, copy it with docker save and docker load"
        yield f"the image {image}", f"{copying}; otherwise {remedy}"


def _networks(project: Project) -> Iterator[tuple[str, str]]:
    names = [each.name for each in project.networks.values() if each.external]
    names += [part.network_mode for part in project.parts.values() if ":" not in part.network_mode]
    for name in names:
        if name not in BUILT_IN_NETWORKS and not engine.exists(f"/networks/{name}"):
            yield f"the network {name}", _run("docker", "network", "create", name)
    for network in project.networks.values():
        yield from _driver("Network", network.driver)


def _volumes(project: Project) -> Iterator[tuple[str, str]]:
    for volume in project.volumes.values():
        if volume.external and engine.volume(volume.name) is None:
            # The command would need options that only the operator knows.
            yield f"the external volume {volume.name}", "create it as on the other machines"
        yield from _driver("Volume", volume.driver)


def _driver(kind: str, name: str) -> Iterator[tuple[str, str]]:
    """`kind` is a key of Docker's list of plugins."""
    if name in BUILT_IN_DRIVERS or name in (engine.info().plugins.get(kind) or ()):
        return
    if any(glob.glob(f"{directory}/{glob.escape(name)}*") for directory in PLUGIN_DIRECTORIES):
        return
    plugin = engine.get(engine.Plugin, f"/plugins/{name}/json")
    if not (plugin and plugin.enabled):
        yield f"the {kind.lower()} driver {name}", "install and enable its plugin"


def _hardware(part: Part) -> Iterator[tuple[str, str]]:
    for device in part.devices:
        path = device.partition(":")[0] if isinstance(device, str) else device.source
        if path.startswith("/") and not os.path.exists(path):
            yield f"the device {path}", "attach it, or load its driver"
    info = engine.info()
    resources = part.deploy.resources
    cpus = float(part.cpus or resources.limits.cpus)
    if cpus > info.cpus > 0:  # Docker refuses a limit that is higher.
        yield f"{cpus:g} processors", f"limit its cpus to {info.cpus}"
    if part.runtime and part.runtime not in (info.runtimes or ()):
        yield f"the runtime {part.runtime}", "add it to /etc/docker/daemon.json"
    wants_nvidia = any(each.driver == "nvidia" for each in resources.reservations.devices)
    if wants_nvidia and not any(map(shutil.which, NVIDIA_HOOKS)):
        yield "the device driver nvidia", "install NVIDIA's container toolkit"


def _run(*words: str) -> str:
    """Return a remedy that can be pasted. Its last word is a name, even if it has a dash."""
    *command, name = words
    separator = ["--"] if name.startswith("-") else []
    return f"run {shlex.join([*command, *separator, name])}"
