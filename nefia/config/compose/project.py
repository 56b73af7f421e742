"""Reads a project by asking `docker compose config`. The answer has secrets."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import time
from contextlib import suppress
from pathlib import Path

import msgspec
from attrs import field, frozen
from msgspec import Struct

from nefia.base.mask import Mask
from nefia.base.program_output import cause_of_failure
from nefia.base.secret_files import text_lines
from nefia.config.schema.compose import COMPOSE, ComposeConfig, dot_env, override_files

CONFIG_SECONDS = 8.0
KEPT_SECONDS = 60.0
"""For how long `recent_project` trusts an answer. A file that the project includes may change."""
ERROR_KEPT_SECONDS = 4.0
INHERITED = ("PATH", "LANG", "LC_ALL", "TZ", "HOME", "USER", "LOGNAME")
STAND_INS = {"NEFIA_TERM": "0", "NEFIA_NODE_ID": "node", "NEFIA_CLUSTER_ID": "cluster"}
"""A file may use these variables, whose values only a start knows."""
NEEDS_COMPOSE = "it needs Docker with Compose 2 or later, installed for all users"

_ASSIGNMENT = re.compile(r"(?:export\s+)?([A-Za-z_][\w.-]*)\s*[=:]\s*(.*)")
_VALUE = re.compile(r"""'([^']*)'|"((?:\\.|[^"\\])*)"|["']?(.*?)(?:\s+#.*)?$""")
_UNSET = re.compile(r'The \\?"(\w+)\\?" variable is not set')
_QUOTES_A_LINE = re.compile(
    r"(failed to (?:read|load) .*?line \d+|invalid interpolation format for \S*\w).*", re.DOTALL
)


class ProjectInvalid(Exception):
    """The project cannot run as it is, or Compose cannot read it."""


class Mount(Struct):
    type: str
    target: str
    source: str = ""
    """A volume's key in the file or a path of the host; "" for an anonymous volume."""
    read_only: bool = False


class Dependency(Struct):
    condition: str = ""


class Deployment(Struct):
    replicas: int | None = None


class Part(Struct):
    """One service of a Compose file. It is called a *part*, since nefia's service is the whole."""

    image: str = ""
    build: object = None
    container_name: str = ""
    environment: dict[str, str | None] = msgspec.field(default_factory=dict)
    depends_on: dict[str, Dependency] = msgspec.field(default_factory=dict)
    volumes: tuple[Mount, ...] = ()
    tmpfs: tuple[str, ...] | str = ()
    scale: int | None = None
    deploy: Deployment | None = None
    cgroup_parent: str = ""
    stop_grace_period: str = "10s"

    @property
    def replicas(self) -> int:
        counts = (self.scale, self.deploy.replicas if self.deploy else None)
        return next((count for count in counts if count is not None), 1)


class Volume(Struct):
    name: str = ""
    """Its name in Docker."""
    driver: str = "local"
    driver_opts: dict[str, str] = msgspec.field(default_factory=dict)


class _Content(Struct):
    """A secret or a config, which Compose mounts from a file."""

    file: str = ""


class _Model(Struct):
    name: str
    services: dict[str, Part] = msgspec.field(default_factory=dict)
    volumes: dict[str, Volume] = msgspec.field(default_factory=dict)
    secrets: dict[str, _Content] = msgspec.field(default_factory=dict)
    configs: dict[str, _Content] = msgspec.field(default_factory=dict)

    def paths_read(self) -> tuple[str, ...]:
        mounts = (mount for part in self.services.values() for mount in part.volumes)
        paths = [mount.source for mount in mounts if mount.type == "bind" and mount.read_only]
        paths += [each.file for each in (*self.secrets.values(), *self.configs.values())]
        return tuple(dict.fromkeys(filter(None, paths)))


@frozen
class Project:
    """A project as Compose has resolved it. Parts whose profile is not active are left out."""

    name: str
    files: tuple[str, ...]
    """The Compose file, and its override if it has one."""
    parts: dict[str, Part] = field(repr=False)
    volumes: dict[str, Volume] = field(repr=False)
    dot_env: tuple[tuple[str, str], ...] = field(default=(), repr=False)
    paths_read: tuple[str, ...] = ()
    """The files and directories of the machine that its containers get for reading."""
    unset: tuple[str, ...] = ()
    """The variables that its files use, and that have no value."""

    def image_of(self, part: str) -> str:
        """Compose names an image that it builds after the project and the part."""
        return self.parts[part].image or f"{self.name}-{part}"

    @property
    def images(self) -> list[str]:
        return list(dict.fromkeys(map(self.image_of, self.parts)))

    def may_exit(self, part: str) -> bool:
        """Return whether another part waits for this one to complete, as for a migration."""
        waits = (each.depends_on.get(part) for each in self.parts.values())
        return any(wait and wait.condition == "service_completed_successfully" for wait in waits)

    @property
    def secrets(self) -> list[tuple[str, str]]:
        """The variables to mask. A value that names a part, like DB_HOST=db, is in each line."""
        variables = list(self.dot_env)
        for part in self.parts.values():
            found = part.environment.items()
            variables += [(name, value.replace("$$", "$")) for name, value in found if value]
        public = {self.name, *self.parts}
        return [(name, value) for name, value in dict.fromkeys(variables) if value not in public]

    def command(self, *words: str) -> str:
        """Return the command line by which an operator runs Compose on this project."""
        options = [word for file in self.files for word in ("-f", file)]
        return shlex.join(["docker", "compose", *options, *words])


def read_project(service: ComposeConfig) -> Project:
    """Ask Compose. Raises ProjectInvalid."""
    if not os.path.isfile(service.file):
        raise ProjectInvalid(f"{service.file} does not exist")
    files = (service.file, *[it for it in override_files(service.file) if os.path.exists(it)][:1])
    variables = _variables_in(dot_env(service.file))
    if "COMPOSE_FILE" in dict(variables):
        raise ProjectInvalid(
            f"{dot_env(service.file)} sets COMPOSE_FILE, which nefia does not follow; take that "
            f"line out, and include: the other files in {service.file}"
        )
    answer, warnings = _ask_compose(service, files, Mask([*service.env, *variables]))
    try:
        model = msgspec.json.decode(answer, type=_Model)
    except msgspec.MsgspecError as error:
        raise ProjectInvalid(f"nefia cannot read the answer of docker compose: {error}") from None
    if not model.services:
        raise ProjectInvalid(f"{service.file} has no service to start")
    return Project(
        model.name,
        files,
        model.services,
        model.volumes,
        tuple(variables),
        model.paths_read(),
        tuple(dict.fromkeys(_UNSET.findall(warnings))),
    )


def _ask_compose(service: ComposeConfig, files: tuple[str, ...], mask: Mask) -> tuple[bytes, str]:
    """Return the resolved project, and Compose's warnings. Raises ProjectInvalid."""
    inherited = {name: os.environ[name] for name in INHERITED if name in os.environ}
    options = [f"--file={file}" for file in files]
    try:
        done = subprocess.run(
            [*COMPOSE, *options, "config", "--format=json"],
            env=inherited | STAND_INS | dict(service.env),
            cwd=os.path.dirname(service.file),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=CONFIG_SECONDS,
        )
    except OSError as error:
        raise ProjectInvalid(f"docker cannot be run ({error.strerror}); {NEEDS_COMPOSE}") from None
    except subprocess.TimeoutExpired:
        raise ProjectInvalid(f"docker compose took more than {CONFIG_SECONDS:g} s") from None
    said = done.stderr.decode(errors="replace")
    if done.returncode == 0:
        return done.stdout, said
    if re.search(r"is not a docker command|unknown (command|flag: --ansi)", said):
        raise ProjectInvalid(f"docker has no command compose; {NEEDS_COMPOSE}")
    # Some errors go on to quote a line or a value, which no mask may know.
    cause = cause_of_failure(mask.output(_QUOTES_A_LINE.sub(r"\1", said)))
    if re.search(r"env file \S+ not found", said):
        cause += "; for a push to copy it, list it under the service's files:"
    raise ProjectInvalid(f"docker compose refuses {service.file}: {cause}")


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
    asked = service, [_stamp(path) for path in service.own_files]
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


def _stamp(path: str) -> object:
    with suppress(OSError):
        found = os.stat(path)
        return found.st_ino, found.st_size, found.st_ctime_ns
    return None
