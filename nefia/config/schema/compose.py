"""The keys of `kind: compose`: a Docker Compose project that only the leader runs."""

import os
from collections.abc import Container, Iterable, Iterator
from typing import Any, Self

from attrs import evolve, field, frozen

from nefia.config.schema.data import MAX_PLACES, WithData, data_key, shared_data_key
from nefia.config.schema.grants import keys_key, queues_key
from nefia.config.schema.keys import BOOLEAN, TEXT, Kind, Texts, described, duration, setting
from nefia.config.schema.service_base import (
    COPIED_PATH,
    LONGEST,
    LONGEST_SECONDS,
    SHORTEST,
    finishes_jobs_key,
    kind_of,
)

KIND = "compose"
DEFAULT_NAMES = ("compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml")
OVERRIDE_NAMES = (
    "compose.override.yml",
    "compose.override.yaml",
    "docker-compose.override.yml",
    "docker-compose.override.yaml",
)
"""Beside a file with one of the `DEFAULT_NAMES`, Compose also reads the first of these."""
PLACES = Texts(Kind("volume or path", TEXT.convert), MAX_PLACES)
SLICE_PREFIX = "nefia_"
SOCKET = "/var/run/docker.sock"
DOCKER = ("docker", f"--host=unix://{SOCKET}")
"""Neither $DOCKER_HOST nor a context may lead to containers that cannot be fenced from here."""
COMPOSE = (*DOCKER, "compose", "--ansi=never")


def override_files(file: str) -> list[str]:
    """Return the paths at which Compose looks for the override of a file, in its order."""
    directory, name = os.path.split(file)
    return [os.path.join(directory, each) for each in OVERRIDE_NAMES if name in DEFAULT_NAMES]


def project_files(file: str) -> tuple[str, ...]:
    """Return a file, and its override if the disk has one."""
    return (file, *[each for each in override_files(file) if os.path.exists(each)][:1])


def dot_env(file: str) -> str:
    return os.path.join(os.path.dirname(file), ".env")


def companion_files(file: str) -> tuple[str, ...]:
    """Return the files that Compose reads beside a file, if they exist."""
    return (*override_files(file), dot_env(file))


def sections_of_projects(sections: Iterable[Any]) -> Iterator[dict[str, Any]]:
    """Yield the Compose projects among services that are still plain values, as in a push."""
    for each in sections:
        if isinstance(each, dict) and each.get("kind") == KIND and "file" in each:
            yield each | {"file": os.path.normpath(str(each["file"]))}


@frozen(kw_only=True)
class ComposeConfig(WithData):
    """A Docker Compose project. Its containers can start only on the leader, and are killed when
    the lease ends."""

    kind: str = kind_of(KIND)
    file: str = field(
        metadata=described(
            COPIED_PATH,
            None,
            "The project's Compose file. It counts as one of `files`, and so does [all that "
            "Compose reads](../guides/compose.md#files) with it.",
        )
    )
    named_files: tuple[str, ...] = field(default=(), eq=False)
    """This and `optional_named_files` are no keys. `config.files.named` finds them on the disk."""
    optional_named_files: tuple[str, ...] = field(default=(), eq=False)
    data: tuple[str, ...] | None = data_key(PLACES)
    shared_data: tuple[str, ...] | None = shared_data_key(PLACES)
    accept_local_data: tuple[str, ...] | None = field(
        default=None,
        metadata=described(
            PLACES,
            "",
            "The volumes and writable bind mounts whose [data may stay behind](../start/compose.md"
            "#data-does-not-move) in a failover. `nefia config check` refuses any that is in none "
            "of the three keys, and gives its name. A project needs one of them, if only this one, "
            "empty.",
        ),
    )
    accept_unfenced: bool = setting(
        BOOLEAN,
        False,
        "Allow containers that can [start processes outside the fence](../guides/compose.md"
        "#supported-keys), such as those with Docker's socket.",
    )
    start_timeout: float = setting(
        duration(SHORTEST, LONGEST),
        "2m",
        "The start has failed unless all containers run and are healthy after this long.",
    )
    stop_timeout: float = setting(
        duration(SHORTEST, LONGEST),
        "1m",
        "How long all containers together may take to stop, before the rest are killed. Without "
        "the key, they have more if their `stop_grace_period`s need it, up to 10m. With "
        "`finishes_jobs`, the default is 10m.",
    )
    finishes_jobs: bool = finishes_jobs_key()
    queues: tuple[str, ...] = queues_key()
    keys: tuple[str, ...] = keys_key()

    def with_own_limits(self, written: Container[str]) -> Self:
        return evolve(self, own_stop_seconds=0.0 if "stop_timeout" in written else LONGEST_SECONDS)

    @property
    def is_worker(self) -> bool:
        return self.finishes_jobs

    @property
    def slice(self) -> str:
        """The systemd slice of its containers. A plain dash would make it a part of another."""
        return SLICE_PREFIX + self.name.replace("-", r"\x2d") + ".slice"

    @property
    def fenced_units(self) -> tuple[str, ...]:
        return (self.slice,)

    @property
    def own_files(self) -> tuple[str, ...]:
        return tuple(dict.fromkeys((self.file, *self.optional_files, *self.named_files)))

    @property
    def optional_files(self) -> tuple[str, ...]:
        return (*companion_files(self.file), *self.optional_named_files)
