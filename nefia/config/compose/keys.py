"""Says which keys of a Compose file nefia supports, and which let a container out of the fence.

Each version of Compose adds keys, and some of them run programs outside the project's slice, as
`pre_start` does, or hide local data, as `volumes_from` does. So a key is refused unless it is
listed here. A key may join a list once a trial shows that it works inside the fence.
"""

import os
from collections.abc import Iterator, Mapping
from pathlib import PurePath
from typing import Any

from nefia.config.compose.project import Part, Project
from nefia.config.schema.compose import SOCKET, ComposeConfig


def _words(text: str) -> frozenset[str]:
    return frozenset(text.split())


TOP_KEYS = _words("name version services networks volumes secrets configs")
PART_KEYS = _words(
    """annotations build cap_add cap_drop cgroup cgroup_parent command configs container_name
    cpu_count cpu_percent cpu_period cpu_quota cpu_rt_period cpu_rt_runtime cpu_shares cpus cpuset
    depends_on deploy develop devices dns dns_opt dns_search domainname entrypoint env_file
    environment expose extra_hosts group_add healthcheck hostname image init ipc label_file labels
    links logging mac_address mem_limit mem_reservation mem_swappiness memswap_limit network_mode
    networks oom_score_adj pid pids_limit platform ports post_start privileged profiles pull_policy
    read_only restart scale secrets security_opt shm_size stdin_open stop_grace_period stop_signal
    sysctls tmpfs tty ulimits use_api_socket user volumes working_dir"""
)
"""`cgroup_parent` is refused by a check of its own."""
MOUNT_KEYS = _words("type source target read_only consistency bind volume tmpfs")
MOUNT_TYPES = ("bind", "volume", "tmpfs")
NAMESPACE_KEYS = ("network_mode", "pid", "ipc")
"""With `container:`, they tie a part to a container that nefia neither starts nor checks."""
ENGINE_SOCKETS = (SOCKET, "/run/containerd/containerd.sock", "/run/podman/podman.sock")
ESCAPING_CAPABILITIES = ("SYS_ADMIN", "ALL")


def unsupported(service: ComposeConfig, project: Project) -> Iterator[str]:
    for key in _others(project.model, TOP_KEYS):
        yield _refusal(service, "the top level", key)
    for name, part in project.model.get("services", {}).items():
        for key in dict.fromkeys(_unsupported_in(part)):
            yield _refusal(service, name, key)


def _unsupported_in(part: Mapping[str, Any]) -> Iterator[str]:
    yield from _others(part, PART_KEYS)
    for key in NAMESPACE_KEYS:
        if part.get(key, "").startswith("container:"):
            yield f"{key}: container:NAME"
    for mount in part.get("volumes", ()):
        if mount["type"] in MOUNT_TYPES:
            yield from (f"a mount with {key}" for key in _others(mount, MOUNT_KEYS))
        else:
            yield f"a mount of the type {mount['type']}"


def _refusal(service: ComposeConfig, part: str, key: str) -> str:
    return (
        f"{part} of {service.name} has {key}, which nefia does not support, since it could escape "
        "the fence or the checks; take it out of the Compose file"
    )


def _others(section: Mapping[str, Any], supported: frozenset[str]) -> Iterator[str]:
    for key, value in section.items():
        if key not in supported and not key.startswith("x-") and value not in (None, [], {}):
            yield key


def unfenced(service: ComposeConfig, project: Project) -> Iterator[str]:
    """Yield each right with which a container can start processes outside its slice."""
    for name, part in () if service.accept_unfenced else project.parts.items():
        for right in dict.fromkeys(_escapes(project, part)):
            yield (
                f"{name} of {service.name} has {right}, so it can start processes outside the "
                "fence, which may then run on two nodes; take that out, or give the service "
                "accept_unfenced: true if it starts no such process"
            )


def _escapes(project: Project, part: Part) -> Iterator[str]:
    if part.privileged or any(hook.privileged for hook in part.post_start):
        yield "privileged"
    if part.use_api_socket:
        yield "use_api_socket"
    if part.pid == "host":
        yield "pid: host"
    if part.cgroup == "host":
        yield "cgroup: host"
    for capability in part.cap_add:
        if capability.upper().removeprefix("CAP_") in ESCAPING_CAPABILITIES:
            yield f"the capability {capability}"
    sockets = [PurePath(os.path.realpath(each)) for each in ENGINE_SOCKETS]
    # A mount that is read-only does not limit a socket.
    for path in filter(None, map(project.host_path, part.volumes)):
        if any(each.is_relative_to(os.path.realpath(path)) for each in sockets):
            yield f"a container engine's socket by the mount of {path}"


def is_engine_socket(path: str) -> bool:
    return os.path.realpath(path) in map(os.path.realpath, ENGINE_SOCKETS)
