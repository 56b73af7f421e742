"""Reads a project by asking `docker compose config`. The answer has secrets."""

import os
import re
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec
from attrs import field, frozen
from msgspec import Struct

from nefia.base.mask import Mask
from nefia.base.secret_files import text_lines
from nefia.config.compose import command
from nefia.config.compose.command import STAND_INS, ProjectInvalid
from nefia.config.compose.named_files import with_named_files
from nefia.config.schema.compose import ComposeConfig, dot_env, project_files

KEPT_SECONDS = 60.0
"""For how long `recent_project` trusts an answer. Compose itself may be upgraded."""
ERROR_KEPT_SECONDS = 4.0
MAX_MASKED_BYTES = 8 * 1024
"""A larger secret is a key store or a bundle of certificates, which no program prints."""

_ASSIGNMENT = re.compile(r"(?:export\s+)?([A-Za-z_][\w.-]*)\s*[=:]\s*(.*)")
_VALUE = re.compile(r"""'([^']*)'|"((?:\\.|[^"\\])*)"|["']?(.*?)(?:\s+#.*)?$""")
_UNSET = re.compile(r'The \\?"(\w+)\\?" variable is not set')


class Bind(Struct):
    create_host_path: bool = True


class Mount(Struct):
    type: str
    target: str
    source: str = ""
    """A volume's key in the file or a path of the host; "" for an anonymous volume."""
    read_only: bool = False
    bind: Bind = msgspec.field(default_factory=Bind)


class Dependency(Struct):
    condition: str = ""


class Device(Struct):
    source: str = ""
    driver: str = ""


class Amounts(Struct):
    cpus: float | str = 0
    devices: tuple[Device, ...] = ()


class Resources(Struct):
    limits: Amounts = msgspec.field(default_factory=Amounts)
    reservations: Amounts = msgspec.field(default_factory=Amounts)


class RestartPolicy(Struct):
    condition: str = ""


class Deployment(Struct):
    restart_policy: RestartPolicy | None = None
    replicas: int | None = None
    resources: Resources = msgspec.field(default_factory=Resources)


class HealthCheck(Struct):
    """What is empty comes from the image."""

    test: tuple[str, ...] = ()
    disable: bool = False
    interval: str = "0"
    start_period: str = "0"
    start_interval: str = "0"


class Hook(Struct):
    privileged: bool = False


class Logging(Struct):
    driver: str = ""


class Build(Struct):
    context: str = ""
    dockerfile: str = "Dockerfile"
    additional_contexts: dict[str, str] = msgspec.field(default_factory=dict)


class Part(Struct):
    """One service of a Compose file. It is called a *part*, since nefia's service is the whole."""

    image: str = ""
    build: Build | None = None
    container_name: str = ""
    environment: dict[str, str | None] = msgspec.field(default_factory=dict)
    depends_on: dict[str, Dependency] = msgspec.field(default_factory=dict)
    volumes: tuple[Mount, ...] = ()
    tmpfs: tuple[str, ...] | str = ()
    scale: int | None = None
    deploy: Deployment = msgspec.field(default_factory=Deployment)
    restart: str = ""
    stop_grace_period: str = "10s"
    healthcheck: HealthCheck = msgspec.field(default_factory=HealthCheck)

    # What it needs of the machine.
    network_mode: str = ""
    devices: tuple[Device | str, ...] = ()
    logging: Logging = msgspec.field(default_factory=Logging)
    cpus: float | str = 0
    runtime: str = ""

    # What may lead out of the fence.
    cgroup_parent: str = ""
    privileged: bool = False
    use_api_socket: bool = False
    pid: str = ""
    cgroup: str = ""
    cap_add: tuple[str, ...] = ()
    post_start: tuple[Hook, ...] = ()

    @property
    def is_always_restarted(self) -> bool:
        """Whether Docker starts it again after the exit code 0."""
        policy = self.deploy.restart_policy
        return (policy.condition if policy else self.restart) in ("always", "unless-stopped", "any")

    @property
    def replicas(self) -> int:
        counts = (self.scale, self.deploy.replicas)
        return next((count for count in counts if count is not None), 1)


class Volume(Struct):
    name: str = ""
    """Its name in Docker."""
    driver: str = "local"
    driver_opts: dict[str, str] = msgspec.field(default_factory=dict)
    external: bool = False
    labels: dict[str, str] = msgspec.field(default_factory=dict)

    @property
    def bound_path(self) -> str:
        """The directory of the machine that it is another name for, or ""."""
        is_bind = {"bind", "rbind"} & {*self.driver_opts.get("o", "").split(",")}
        return self.driver_opts.get("device", "") if is_bind else ""


class Network(Struct):
    name: str = ""
    driver: str = ""
    external: bool = False


class Content(Struct):
    """A secret or a config, which Compose takes from a file or from a variable."""

    name: str = ""
    file: str = ""
    environment: str = ""
    external: bool = False


class _Model(Struct):
    name: str
    services: dict[str, Part] = msgspec.field(default_factory=dict)
    volumes: dict[str, Volume] = msgspec.field(default_factory=dict)
    networks: dict[str, Network] = msgspec.field(default_factory=dict)
    secrets: dict[str, Content] = msgspec.field(default_factory=dict)
    configs: dict[str, Content] = msgspec.field(default_factory=dict)


@frozen
class Project:
    """A project as Compose has resolved it. Parts whose profile is not active are left out."""

    name: str
    files: tuple[str, ...]
    """The Compose file, and its override if it has one."""
    parts: dict[str, Part] = field(repr=False)
    volumes: dict[str, Volume] = field(repr=False)
    networks: dict[str, Network] = field(factory=dict, repr=False)
    contents: tuple[Content, ...] = ()
    """Its secrets and configs."""
    variables: dict[str, str] = field(factory=dict, repr=False)
    """The variables from which `up` takes some of those."""
    hidden: tuple[tuple[str, str], ...] = field(default=(), repr=False)
    """The names and values of the variables in `.env`, and of its secrets."""
    unset: tuple[str, ...] = ()
    """The variables that its files use, and that have no value."""
    model: dict[str, Any] = field(factory=dict, repr=False)
    """The whole answer. It is a Compose file that needs no other, so each $ in it is doubled."""

    def host_path(self, mount: Mount) -> str:
        """Return the path of the machine that a mount shows, or ""."""
        if mount.type == "bind":
            return mount.source
        return self.volumes.get(mount.source, Volume()).bound_path

    @property
    def binds(self) -> list[Mount]:
        return [it for part in self.parts.values() for it in part.volumes if it.type == "bind"]

    @property
    def paths_needed(self) -> list[str]:
        """The files and directories that must exist on the machine before a start."""
        paths = [it.source for it in self.binds if it.read_only or not it.bind.create_host_path]
        paths += [each.bound_path for each in self.volumes.values()]
        paths += [each.file for each in self.contents]
        return list(dict.fromkeys(filter(None, paths)))

    def image_of(self, part: str) -> str:
        """Compose names an image that it builds after the project and the part."""
        return self.parts[part].image or f"{self.name}-{part}"

    @property
    def images(self) -> list[str]:
        return list(dict.fromkeys(map(self.image_of, self.parts)))

    def may_store(self, part: str) -> bool:
        """Return whether a part can write anything that outlasts its container."""
        mounts = self.parts[part].volumes
        return any(each.type in ("bind", "volume") and not each.read_only for each in mounts)

    def may_exit(self, part: str) -> bool:
        """Return whether another part waits for this one to complete, as for a migration."""
        waits = (each.depends_on.get(part) for each in self.parts.values())
        return any(wait and wait.condition == "service_completed_successfully" for wait in waits)

    @property
    def secrets(self) -> list[tuple[str, str]]:
        """The variables to mask. A value that names a part, like DB_HOST=db, is in each line."""
        variables = list(self.hidden)
        for part in self.parts.values():
            variables += [(name, value) for name, value in part.environment.items() if value]
        public = {self.name, *self.parts}
        return [(name, value) for name, value in dict.fromkeys(variables) if value not in public]


def read_project(service: ComposeConfig, start: Mapping[str, str] = STAND_INS) -> Project:
    """Ask Compose, with nefia's variables of a `start`. Raises ProjectInvalid."""
    if not os.path.isfile(service.file):
        raise ProjectInvalid(f"{service.file} does not exist")
    files = project_files(service.file)
    hidden = _variables_in(dot_env(service.file))
    if "COMPOSE_FILE" in dict(hidden):
        raise ProjectInvalid(
            f"{dot_env(service.file)} sets COMPOSE_FILE, which nefia does not follow; take that "
            f"line out, and include: the other files in {service.file}"
        )
    options = [f"--file={file}" for file in files]
    environment = command.environment_of(service, start)
    answer, warnings = command.resolve(service, options, environment, Mask([*service.env, *hidden]))
    try:
        model = msgspec.json.decode(answer.replace(b"$$", b"$"), type=_Model)
    except msgspec.MsgspecError as error:
        raise ProjectInvalid(f"nefia cannot read the answer of docker compose: {error}") from None
    if not model.services:
        raise ProjectInvalid(f"{service.file} has no service to start")
    contents = (*model.secrets.values(), *model.configs.values())
    variables, further_warnings = _variables_of(service, contents)
    return Project(
        model.name,
        files,
        model.services,
        model.volumes,
        networks=model.networks,
        contents=contents,
        variables=variables,
        hidden=(*hidden, *_values_of(model.secrets, variables)),
        unset=tuple(dict.fromkeys(_UNSET.findall(warnings + further_warnings))),
        model=msgspec.json.decode(answer),
    )


def _variables_of(
    service: ComposeConfig, contents: Iterable[Content]
) -> tuple[dict[str, str], str]:
    """Return the variables that secrets and configs name, and Compose's warnings.

    Its answer has only their names. Raises ProjectInvalid.
    """
    names = [each.environment for each in contents if each.environment]
    if not names:
        return {}, ""
    texts = [f"${{{name}}}" for name in names]
    values, warnings = command.interpolate(service, texts, [dot_env(service.file)])
    return dict(zip(names, values, strict=True)), warnings


def _values_of(secrets: dict[str, Content], variables: dict[str, str]) -> Iterator[tuple[str, str]]:
    """Yield each secret that is text, after its name."""
    for name, secret in secrets.items():
        if secret.environment:
            yield name, variables[secret.environment]
        with suppress(OSError, UnicodeDecodeError):
            if os.path.isfile(secret.file) and os.path.getsize(secret.file) <= MAX_MASKED_BYTES:
                yield name, Path(secret.file).read_bytes().decode().strip()


def _variables_in(path: str) -> list[tuple[str, str]]:
    """Return what looks like the variables of `.env`. They are only masked, and never used."""
    try:
        lines = text_lines(Path(path).read_bytes())
    except OSError:
        return []
    assignments = filter(None, map(_ASSIGNMENT.fullmatch, lines))
    return [(found[1], _unquoted(found[2])) for found in assignments]


def _unquoted(text: str) -> str:
    value = _VALUE.match(text)
    return "".join(filter(None, value.groups())) if value else text


@frozen
class _Kept:
    asked: tuple[ComposeConfig, list[object]]
    """The service, and the stamps that its files had."""
    until: float
    found: Project | str
    """The project, or why it is invalid."""


_kept: dict[str, _Kept] = {}


def recent_project(service: ComposeConfig) -> Project:
    """Like `read_project`, for the checks that repeat every few seconds. Raises ProjectInvalid."""
    asked = service, [*map(command.stamp, with_named_files(service).own_files)]
    now = time.monotonic()
    kept = _kept.get(service.name)
    if kept is None or kept.asked != asked or now > kept.until:
        try:
            kept = _Kept(asked, now + KEPT_SECONDS, read_project(service))
        except ProjectInvalid as error:
            kept = _Kept(asked, now + ERROR_KEPT_SECONDS, str(error))
        _kept[service.name] = kept
    if isinstance(kept.found, str):
        raise ProjectInvalid(kept.found)
    return kept.found
